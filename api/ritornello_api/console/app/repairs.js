// What a rewind does to the steps that it drops.

import { now } from "./time.js";
import { number, some } from "./words.js";

const HOUR_MS = 3_600_000; // how long the cluster remembers the keys of sent messages
const STARTS = /\.start(_many)?$/;
// Steps that only read, so repeating them is harmless.
const ASKS = /\.(get|result|value)$|^(as_completed|app\.results)$/;

export const OTHER_ARGUMENTS =
  "If their arguments change, for example with a new app.uuid(), steps get a different key, and starts and messages are repeated.";

/** @param {Api.Step[]} dropped */
export function consequences(dropped) {
  const steps = dropped.filter((one) => one.kind === "step" && !ASKS.test(one.name ?? ""));
  const repeated = steps.filter((one) => !isOnce(one));
  const starts = steps.filter((one) => isOnce(one) && STARTS.test(one.name ?? ""));
  const waits = dropped.filter((one) => one.kind === "message" && one.is_over && !one.question);
  const received = waits.filter((one) => one.message !== undefined);
  const missed = waits.filter((one) => one.message === undefined);
  const sleeps = dropped.filter((one) => one.kind === "sleep").length;
  return [
    repeated.length && `Executed again: ${namesOf(repeated)}. Their side effects must be idempotent.`,
    starts.length &&
      "Runs that it has started continue. None is started twice while its result is kept.",
    steps.length && OTHER_ARGUMENTS,
    received.length && `Received again: ${namesOf(received)}.`,
    missed.length && `Awaited again: ${namesOf(missed)}.`,
    sleeps && `${sleeps === 1 ? "A sleep restarts" : `${number(sleeps)} sleeps restart`}.`,
  ].filter(Boolean);
}

// Whether a start or a send is not done again, because the cluster still knows its key. Runs of
// earlier releases, whose steps have no time, used no keys.
/** @param {Api.Step} step */
const isOnce = ({ name = "", begun_ms }) =>
  begun_ms && (STARTS.test(name) || (name.endsWith(".send") && begun_ms > now() - HOUR_MS));

/** @param {Api.Step[]} steps */
const namesOf = (steps) => some([...new Set(steps.map((one) => one.label ?? one.name))]);
