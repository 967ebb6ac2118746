// The public HTTP interface of the server, as docs/http.md and /openapi.json describe it.

import { explained } from "./refusals.js";
import { remember, remembered, store } from "./store.js";
import { learnTime } from "./time.js";
import { isInternal } from "./words.js";

// The root of the server's paths. A proxy may serve them under a prefix.
export const ROOT = new URL("../../", import.meta.url);

const TIMEOUT_MS = 15_000;
const PATIENCE_MS = 30_000; // how long to retry changes, because the node may be restarting
const PAUSE_MS = 500;

// When the node stopped answering, by the browser's clock; 0 while it answers.
export const lostSince = store(0);

// The error after which a change of the current group is being retried. Undefined if there is no such change.
export const retryCause = store(/** @type {Api.Problem | undefined} */ (undefined));

// The answer of /v1/me: name and scope of the token. Undefined until it arrives.
export const me = store(/** @type {Partial<Api.MeAnswer> | undefined} */ (undefined));

// Whether all work is that of functions. Then the console does not speak of sessions and themes.
export const hasOnlyFunctions = store(remembered("work") === "functions");
hasOnlyFunctions.subscribe(() => remember("work", hasOnlyFunctions.value ? "functions" : "sessions"));

// Whether no function is declared. Then the console does not speak of functions and runs.
export const hasNoFunctions = store(remembered("functions") === "none");
hasNoFunctions.subscribe(() => remember("functions", hasNoFunctions.value ? "none" : "some"));

const THEMES = 100;
const SCOPES = ["read", "call", "operate", "admin"];

// A failed request, with the fields of the server's problem document.
export class Problem extends Error {
  constructor(fields) {
    super(fields.detail);
    Object.assign(this, fields, explained(fields));
  }
}

// A template tag for paths. It escapes the values.
export function path(words, ...values) {
  return words.reduce((found, word, at) => found + encodeURIComponent(values[at - 1]) + word);
}

/** @typedef {{ query?: object, json?: unknown, body?: BodyInit, headers?: HeadersInit, signal?: AbortSignal, isStream?: boolean }} Given */

/** @type {(method: string, where: string, given?: Given) => Promise<any>} */
async function request(method, where, given) {
  const response = await responseTo(method, where, given);
  return response.status === 204 ? null : response.json();
}

/** @type {(method: string, where: string, given?: Given) => Promise<Response>} */
async function responseTo(method, where, { query, json, body, headers, signal, isStream } = {}) {
  const url = new URL(where, ROOT);
  for (const [name, value] of Object.entries(query ?? {})) {
    if (value !== undefined && value !== null && value !== "") url.searchParams.set(name, value);
  }
  const given = { Accept: "application/json", ...headers };
  if (json !== undefined) given["Content-Type"] = "application/json";
  const signals = [signal, !isStream && AbortSignal.timeout(TIMEOUT_MS)].filter((one) => one instanceof AbortSignal);
  const sentMs = Date.now();
  let response;
  try {
    response = await fetch(url, {
      method,
      headers: given,
      body: json === undefined ? body : JSON.stringify(json),
      signal: AbortSignal.any(signals),
    });
  } catch (error) {
    if (signal?.aborted) throw error;
    lostSince.set(lostSince.value || sentMs);
    throw new Problem({
      status: 0,
      code: "no_answer",
      detail: "The node does not answer. If it is restarting, it will be back in a moment.",
      retryable: true,
    });
  }
  lostSince.set(0);
  learnTime(response.headers.get("Date"), sentMs);
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  if (response.status === 401 && me.value?.is_person) renewLogin();
  else if (response.status === 401) me.set({ wants_token: true, scope: null });
  throw new Problem({
    code: `http_${response.status}`,
    detail: `The server, or a proxy in front of it, answered with status ${response.status}.`,
    retryable: response.status >= 502,
    ...problem,
    status: response.status,
  });
}

let isRenewing = false;

/** Only the proxy can renew an expired login. A second reload would abort the first one. */
function renewLogin() {
  if (!isRenewing) location.reload();
  isRenewing = true;
}

/** @type {<Path extends string>(where: Path, query?: object) => Promise<Api.Answer<Path>>} */
export const get = (where, query) => request("GET", where, { query });

// Ask what a change would do. Unlike `change`, it is not retried.
export const dryRun = (where, query, json) => request("POST", where, { query, json: { ...json, dry_run: true } });

export const getText = async (where, query) => (await responseTo("GET", where, { query })).text();

// Like `get`, but null if there is no such thing.
export const find = (where, query) =>
  get(where, query).catch((error) => {
    if (error.status === 404) return null;
    throw error;
  });

// Read server-sent events until the stream ends, or `signal` aborts it. `tell` gets the fields of
// each frame. An `EventSource` would not tell the place of the stream while no event arrives.
export async function follow(where, query, signal, tell) {
  const headers = { Accept: "text/event-stream, application/json" };
  const response = await responseTo("GET", where, { query, headers, signal, isStream: true });
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done || signal.aborted) return;
    const frames = (rest + value).split("\n\n");
    rest = frames.pop() ?? "";
    for (const frame of frames) {
      tell(Object.fromEntries(frame.split("\n").map((line) => line.split(/: ?(.*)/s, 2))));
    }
  }
}

// Read pages of a list until there are `goal` sessions, or `pagesMax` pages are read. With a filter,
// a page may be empty although more pages follow.
/**
 * @param {(cursor?: string | null) => Promise<Api.SessionListAnswer>} list
 * @param {string | null | undefined} cursor
 * @param {number} goal
 * @param {number} pagesMax
 */
export async function gather(list, cursor, goal, pagesMax) {
  const sessions = [];
  let pages = 0;
  do {
    const page = await list(cursor);
    sessions.push(...page.sessions);
    cursor = page.cursor;
  } while (cursor && sessions.length < goal && ++pages < pagesMax);
  return { sessions, cursor };
}

let changes = new AbortController();

// Begin a group of changes that `stopChanges` stops together, such as those of a dialog.
export function beginChanges() {
  changes = new AbortController();
  retryCause.set(undefined);
}

// Give up the unanswered changes of the group. Nothing more of them is sent.
export function stopChanges() {
  changes.abort();
  beginChanges();
}

// Make a change exactly once: if the node does not answer, the request is repeated with the same
// idempotency key. If it is given up, the error says whether it may have been applied.
/** @type {(method: string, where: string, given?: Given) => Promise<any>} */
export async function change(method, where, given = {}) {
  const bytes = crypto.getRandomValues(new Uint8Array(16));
  const key = Array.from(bytes, (one) => one.toString(16).padStart(2, "0")).join("");
  const headers = { "Idempotency-Key": key, ...given.headers };
  const { signal } = changes;
  const endMs = Date.now() + PATIENCE_MS;

  let cause;
  let mayBeApplied = false;
  try {
    while (!signal.aborted && Date.now() < endMs) {
      try {
        return await request(method, where, { ...given, headers, signal });
      } catch (error) {
        if (!signal.aborted && !error.retryable) throw error;
        mayBeApplied ||= error.outcome !== "not_applied";
        if (signal.aborted) break;
        cause = error;
        if (signal === changes.signal) retryCause.set(cause);
        await pause(error.retry_after_ms ?? PAUSE_MS, signal);
      }
    }
  } finally {
    if (retryCause.value === cause) retryCause.set(undefined);
  }

  const outcome = mayBeApplied
    ? "It is unknown whether the change was made: check before you repeat it."
    : "The change was not made.";
  throw new Problem({ status: 0, code: "given_up", detail: `${signal.aborted ? "Stopped." : cause.detail} ${outcome}` });
}

// Wait for a time, or until `signal` is aborted.
/** @type {(ms: number, signal?: AbortSignal) => Promise<unknown>} */
export const pause = (ms, signal) =>
  new Promise((resolve) => {
    setTimeout(resolve, ms);
    signal?.addEventListener("abort", resolve);
  });

// Read the name and scope of the token, and renew the cookie, so that regular users stay signed in.
export async function learnWho() {
  const found = await get("v1/me");
  me.set(found);
  if (found.wants_token && found.scope && !found.is_person) await keepCookie();
}

// The first themes, without those for the values of steps, and the broker's own.
export async function readThemes() {
  const page = await get("v1/themes", { limit: THEMES });
  const themes = page.themes.filter((one) => !isInternal(one));
  hasOnlyFunctions.set(themes.length > 0 && themes.every((one) => one.is_function));
  // The theme of a function may be empty, or on a later page.
  const hasFunctions = themes.some((one) => one.is_function) || (await find("v1/functions", { limit: 1 }))?.functions.length;
  hasNoFunctions.set(!hasFunctions);
  return { themes, isAll: !page.cursor };
}

// Get a new cookie for the token in `headers`, or for the current cookie.
const keepCookie = (headers) => request("POST", "v1/ticket", { json: { cookie: true }, headers });

// Whether the user's token includes this scope.
export function may(scope) {
  return SCOPES.indexOf(me.value?.scope ?? "read") >= SCOPES.indexOf(scope);
}

export async function signIn(token) {
  await keepCookie({ Authorization: `Bearer ${token}` });
  me.set(await get("v1/me"));
}

export async function signOut() {
  await request("DELETE", "v1/ticket");
  me.set({ wants_token: true, scope: null });
}
