// Repairs of a run: rewind it to a step of its timeline, or make it forget a message.

import { Problem, change } from "./api.js";
import { now } from "./time.js";
import { listed, number } from "./words.js";

const HOUR_MS = 3_600_000; // how long the cluster remembers the keys of sent messages
const SHOWN = 5; // maximum number of names in a sentence
const CHANGED = new Set([404, 409, 412]);
const STARTS = /\.start(_many)?$/;
// Steps that only read, so repeating them is harmless.
const ASKS = /\.(get|result|value)$|^(as_completed|app\.results)$/;

// Add records to the journal of a run, and make it due now, even if a worker holds it.
/** @type {(session: Api.SessionView, records: object[]) => Promise<Api.TxnAnswer>} */
export async function repair({ id, phase, epoch, revision }, records) {
  // An active run changes often, but only by its worker, so compare the epoch, not the revision.
  const seen = phase === "active" ? { epoch } : { if_revision: revision };
  const release =
    phase === "parked"
      ? { op: "unpark" }
      : { op: "store", repeat_after: 0, reason: "repaired by hand" };
  const added = records.map((one) => ({ op: "append", id, text: JSON.stringify(one) }));
  try {
    const operations = [{ ...release, ...seen, id }, ...added];
    return await change("POST", "v1/txn", { json: { operations } });
  } catch (error) {
    if (!CHANGED.has(error.status)) throw error;
    const detail = "The run has changed meanwhile, so nothing was done. Check it again";
    throw new Problem({ ...error, detail });
  }
}

// The number of records to keep in a rewind to before the run received a message.
export function endBefore(entries, received) {
  const before = entries[received.number - 2]?.end ?? 0;
  // Keep the record of the wait, since entries of other tasks may follow it. But if the timeout of
  // the wait has passed, drop this record too, because the run would otherwise time out at once.
  return received.until < now() ? Math.min(before, received.begin - 1) : before;
}

// Sentences about what happens to the entries after `end`.
export function consequences(entries, end) {
  const dropped = entries.filter((one) => one.end > end);
  const steps = dropped.filter((one) => one.step !== undefined && !ASKS.test(one.step));
  const repeated = steps.filter((one) => !isOnce(one));
  const starts = steps.filter((one) => isOnce(one) && STARTS.test(one.step));
  const received = dropped.filter((one) => typeof one.message === "number");
  const missed = dropped.filter((one) => one.message === null);
  const sleeps = dropped.filter((one) => one.sleep !== undefined).length;
  return [
    repeated.length &&
      `Done again: ${namesOf(repeated, "step")}. Their effects must be safe to repeat.`,
    starts.length &&
      "Runs that it has started continue. None is started twice while its result is kept.",
    received.length && `Received again: ${namesOf(received, "receive")}.`,
    missed.length && `Awaited again: ${namesOf(missed, "receive")}.`,
    sleeps && `${sleeps === 1 ? "A sleep begins" : `${number(sleeps)} sleeps begin`} anew.`,
  ].filter(Boolean);
}

// Whether a start or a send is not done again, because the cluster still knows its key. Runs of
// earlier releases, whose records have no time, used no keys.
const isOnce = ({ step, at }) =>
  at && (STARTS.test(step) || (step.endsWith(".send") && at > now() - HOUR_MS));

function namesOf(entries, kind) {
  const names = [...new Set(entries.map((one) => one.name ?? one[kind]))];
  const more = names.length - SHOWN;
  return listed(more > 1 ? [...names.slice(0, SHOWN), `${number(more)} others`] : names);
}
