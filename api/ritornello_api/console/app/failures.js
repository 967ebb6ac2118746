// Why a session has failed, and how often. Sessions are counted and selected by the same `errorOf`.

import { find, get, path } from "./api.js";
import { decoded } from "./data.js";
import { TROUBLE, isByHand, lastEnd, reasonOf } from "./words.js";

const CANDIDATES = 100; // the oldest sessions with an error. A worker stores their tracebacks
const TRIES = 3; // for each way to guess which candidate has a traceback

/** @param {Api.CauseView} cause */
export const isFailure = (cause) => TROUBLE.has(cause.cause) && !isByHand(cause);

// The entry of the history that says why a session is stuck. Parking it by hand hides no failure,
// as in `shown_length`, which the server's filters use.
/** @param {Api.SessionView} session */
export function troubleOf(session) {
  const attempt = lastEnd({ ...session, history: session.history.filter((one) => !isByHand(one)) });
  return attempt && isFailure(attempt) ? attempt : lastEnd(session);
}

// The name of a session's error. Errors that differ only in numbers have the same name, but two
// lines of a file, or two statuses, are two causes.
/** @param {Api.SessionView} session */
export const errorOf = (session) =>
  reasonOf(troubleOf(session)).replace(/\.py:\d+|\((?:HTTP|errno) -?\d+\)|(\d+)/g, (kept, digits) => (digits ? "…" : kept));

// The number of failures since the last success.
/** @param {Api.SessionView} session */
export function failuresOf({ history }) {
  const latest = history.slice(history.findLastIndex((one) => one.cause === "requested") + 1);
  return latest.filter(isFailure).reduce((sum, one) => sum + one.times, 0);
}

/** @typedef {{ session: Api.SessionView, traceback: string, worker: string, attempt: number | false, reason: string }} StoredError */

// The traceback that a failing handler has published, or null. Not every failure stores one.
/** @type {(session: Api.SessionView) => Promise<StoredError | null>} */
export async function readStoredError(session) {
  const values = (await find(path`v1/sessions/${session.id}/values`))?.values;
  const text = (value) => (typeof value === "string" ? value : "");
  try {
    // Any holder can publish this value, so it may have any form.
    const { traceback, worker, attempt, reason } = JSON.parse(new TextDecoder().decode(decoded(values["ritornello.error"])));
    if (!text(traceback)) return null;
    return { session, traceback, worker: text(worker), attempt: Number.isInteger(attempt) && attempt > 0 && attempt, reason: text(reason) };
  } catch {
    return null;
  }
}

// Whether a stored error is the one of this reason, and not that of an earlier attempt.
/** @type {(error: StoredError, reason: string) => boolean} */
export const isErrorOf = (error, reason) => Boolean(error.reason) && reason.endsWith(error.reason);

// The traceback of some session of the theme that has failed with this reason, or null.
/** @type {(theme: string, reason: string) => Promise<StoredError | null>} */
export async function findExample(theme, reason) {
  if (!reason) return null;
  const { sessions } = await get(path`v1/themes/${theme}/sessions`, { reason, limit: CANDIDATES });
  // Lists do not say which sessions have a traceback, but it adds to their size.
  const largest = sessions.toSorted((a, b) => b.size_bytes - a.size_bytes);
  for (const session of new Set([...largest.slice(0, TRIES), ...sessions.slice(0, TRIES)])) {
    const error = await readStoredError(session);
    if (error && isErrorOf(error, reason)) return error;
  }
  return null;
}
