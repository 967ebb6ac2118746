// Tasks of Celery. Only their headers are read: the body may be a pickle, or have secrets that the
// sender has left out of `argsrepr` and `kwargsrepr`.

import { html } from "../vendor/preact.js";
import { find, path } from "../app/api.js";
import { decoded, joined } from "../app/data.js";
import { useLive } from "../app/live.js";
import { themeOf } from "../app/words.js";

const LISTED_BYTES = 100_000; // a list does not load larger tasks
const NO_ARGUMENTS = ["()", "[]", "{}"];

// A queue's theme has a prefix, and a task's group is its name.
/** @param {Api.SessionView} session */
export const mayBeTask = (session) => Boolean(session.group) && themeOf(session).includes(".");

// A large task has a line with its size before its JSON. Undefined for other data.
/** @param {string[]} chunks */
function envelopeOf(chunks) {
  try {
    const text = new TextDecoder().decode(joined(chunks.map(decoded)));
    return JSON.parse(text.slice(text.indexOf("\n") + 1));
  } catch {
    return undefined;
  }
}

// The name and the arguments of a task. Undefined for any other session.
/** @param {Api.SessionView | null} session */
export function callOf(session) {
  if (!session?.chunks?.length || !mayBeTask(session)) return undefined;
  const { headers, properties } = envelopeOf(session.chunks) ?? {};
  if (typeof headers?.task !== "string" || !properties?.delivery_info) return undefined;
  const parts = [headers.task, headers.argsrepr, headers.kwargsrepr];
  return parts.filter((one) => typeof one === "string" && !NO_ARGUMENTS.includes(one)).join(" ");
}

// Lists have no data, so each row loads its own.
/** @param {{ session: Api.SessionView }} props */
export function ListedCall({ session: { id, group, size_bytes } }) {
  const load = async () => size_bytes <= LISTED_BYTES && callOf(await find(path`v1/sessions/${id}`));
  const call = useLive(load, [id], 0).value || group;
  return html`<div class="note short-call" title=${call}>${call}</div>`;
}
