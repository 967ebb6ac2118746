// Sends a request to one node after another, until one answers.

import { type Problem, RitornelloError } from "./errors.js";
import { jsonOf, parse, withoutTemporal } from "./values.js";

const TIMEOUT_MS = 30_000;
const SILENCE_MS = 8_000; // then a node counts as dead, and the next one is asked
const IDENTIFY_MS = 1_000; // how long a node that hangs may delay the first request
const PAUSE_MS = 25; // after the first failure; it doubles with each further one
const PAUSE_MAX_MS = 1_000;
const TIMER_MAX_MS = 2 ** 31 - 1; // a longer timer would fire at once
const NO_ROUTE = ["not_found", "method_not_allowed"];

export interface ClientOptions {
  /** The node URLs, as an array or a comma-separated string. */
  urls: string | readonly string[];
  /** The API token. Pass a function to rotate it: it is called for each request. */
  token?: string | (() => string | Promise<string>);
  /** The timeout for each request, including retries. 30 seconds by default. */
  timeoutMs?: number;
}

export interface CallOptions {
  /** Aborts the call, which then throws the signal's reason. A change may still be applied. */
  signal?: AbortSignal;
}

export interface ChangeOptions extends CallOptions {
  /** Calls with the same key are applied only once. By default, each call has a random key. */
  idempotencyKey?: string;
}

export interface Ask extends ChangeOptions {
  query?: Record<string, unknown>;
  /** With a body, the request is a POST by default. */
  body?: unknown;
  /** The name under which to hold the acquired sessions. */
  consumer?: string;
  method?: "DELETE" | "POST" | "PUT";
  /** Send no idempotency key, because the request is safe to repeat without one. */
  isKeyless?: boolean;
  /** `signal` stops only the retries, because the response to a request must not get lost. */
  needsAnswer?: boolean;
  /** Ask the next node after this time, if that is sooner than usual. */
  silenceMs?: number;
  /** How long the server may hold the request. */
  waitMs?: number;
}

export class Nodes {
  readonly #urls: string[];
  readonly #token: ClientOptions["token"];
  readonly #timeoutMs: number;
  #current: number;
  #isChecked: boolean;
  #check?: Promise<void>;

  constructor({ urls, token, timeoutMs = TIMEOUT_MS }: ClientOptions) {
    const given = typeof urls === "string" ? urls.split(",") : (urls ?? []);
    this.#urls = given.filter((one) => one.trim()).map(nodeUrl);
    if (!this.#urls.length) throw new TypeError("urls needs a node, such as http://127.0.0.1:7601");
    if (!(timeoutMs > 0)) throw new RangeError(`timeoutMs is ${timeoutMs}; it must be above 0`);
    this.#token = token;
    this.#timeoutMs = timeoutMs;
    this.#current = Math.floor(Math.random() * this.#urls.length);
    this.#isChecked = this.#urls.length === 1;
  }

  async call<Result>(path: string, ask: Ask = {}): Promise<Result> {
    const { signal, waitMs = 0 } = ask;
    const silenceMs = Math.min(ask.silenceMs ?? SILENCE_MS, SILENCE_MS);
    const endMs = performance.now() + this.#timeoutMs + waitMs;
    const token = await this.#tokenInTime(signal);
    const request = requestOf(ask, token);
    const target = path + queryOf(ask.query ?? {});
    if (!this.#isChecked) {
      const check = (this.#check ??= this.#refuseTwoClusters(token));
      if (await pause(this.#timeoutMs, signal, check)) await check;
    }

    const tooOld = new Set<number>();
    let outcome: Problem["outcome"] = "not_applied";
    for (let failures = 0; ; failures++) {
      signal?.throwIfAborted();
      const node = this.#current;
      const limitMs = Math.min(silenceMs + waitMs, Math.max(endMs - performance.now(), 0));
      const interruption = ask.needsAnswer ? undefined : signal;
      const found = await attempt(this.#urls[node] + target, request, limitMs, interruption);
      if ("answer" in found) return found.answer as Result;
      const { problem } = found;
      if (request.method !== "GET" && problem.outcome === "unknown") outcome = "unknown";
      if (NO_ROUTE.includes(problem.code)) {
        // The node lacks the route. During an upgrade, another node may have it.
        if (tooOld.add(node).size === this.#urls.length) {
          const detail = `this may need a newer server: ${problem.detail}`;
          throw new RitornelloError({ ...problem, code: "server_too_old", detail, outcome });
        }
      } else if (!problem.retryable) {
        throw new RitornelloError({ ...problem, outcome });
      }
      this.#current = (node + 1) % this.#urls.length;
      const backoffMs = Math.min(PAUSE_MS * 2 ** failures, PAUSE_MAX_MS) * Math.random();
      const pauseMs = backoffMs + (problem.retry_after_ms ?? 0);
      if (performance.now() + pauseMs >= endMs) {
        const last = `${problem.code}: ${problem.detail}`;
        throw tooLate(`no answer in time; the last error was ${last}`, outcome);
      }
      await pause(pauseMs, signal);
    }
  }

  /** Ask all nodes for their cluster. If none answers, the next call asks again. */
  async #refuseTwoClusters(token?: string): Promise<void> {
    const limitMs = Math.min(IDENTIFY_MS, this.#timeoutMs / 2); // leave time for the request
    const clusters = new Map<string, string>();
    const identify = async (url: string) => {
      const found = await attempt(`${url}/v1/cluster`, requestOf({}, token), limitMs);
      const id = "answer" in found && (found.answer as { id?: string } | undefined)?.id;
      if (id) clusters.set(id, url);
      return "answer" in found || !found.problem.retryable; // as for a token that may not read
    };
    const answered = await Promise.all(this.#urls.map(identify));
    this.#check = undefined;
    this.#isChecked = answered.includes(true) && clusters.size <= 1;
    if (clusters.size <= 1) return;

    const places = [...clusters].map(([id, url]) => `${url} for ${id}`).join(", ");
    throw new RitornelloError({
      code: "clusters_mixed",
      detail: `the addresses belong to different clusters: ${places}; list the nodes of only one`,
      outcome: "not_applied",
      retryable: false,
    });
  }

  async #tokenInTime(signal?: AbortSignal): Promise<string | undefined> {
    if (typeof this.#token !== "function") return this.#token;
    const token = Promise.resolve(this.#token());
    if (await pause(this.#timeoutMs, signal, token)) return token;
    throw tooLate("the token function has not returned in time", "not_applied");
  }
}

function tooLate(detail: string, outcome: Problem["outcome"]): RitornelloError {
  return new RitornelloError({ code: "deadline_exceeded", detail, outcome, retryable: true });
}

function requestOf(ask: Ask, given?: string): RequestInit {
  const { body, consumer, method, idempotencyKey, isKeyless } = ask;
  const headers = new Headers({ Accept: "application/json" });
  const token = given?.trim();
  // The error of `Headers` would show the token.
  if (token && !/^[!-~]+$/.test(token)) throw new TypeError("the token has invalid characters");
  if (token) headers.set("Authorization", `Bearer ${token}`);
  if (consumer) headers.set("Ritornello-Consumer", consumer);
  if (body === undefined && !method) return { method: "GET", headers };
  headers.set("Content-Type", "application/json");
  if (!isKeyless) headers.set("Idempotency-Key", headerOf(idempotencyKey ?? randomKey()));
  return { method: method ?? "POST", headers, body: jsonOf(body) };
}

/** The bytes that curl would send. Only what no header can hold is escaped. */
function headerOf(text: string): string {
  const escaped = text.replace(/[\0-\x1f\x7f]|^ | $/g, encodeURIComponent);
  return String.fromCharCode(...new TextEncoder().encode(escaped));
}

async function attempt(
  url: string,
  request: RequestInit,
  limitMs: number,
  signal?: AbortSignal,
): Promise<{ answer: unknown } | { problem: Problem }> {
  const controller = new AbortController();
  const abort = () => controller.abort(new Error("it does not answer"));
  const timer = setTimeout(abort, limitMs);
  signal?.addEventListener("abort", abort);
  const { origin } = new URL(url);
  let response: Response;
  let text: string;
  try {
    // A redirect can turn a POST into a GET.
    response = await fetch(url, { ...request, redirect: "manual", signal: controller.signal });
    text = await response.text();
  } catch (error) {
    signal?.throwIfAborted();
    const { cause, message } = error as { cause?: Record<string, string>; message: string };
    const detail = `${origin}: ${cause?.message || cause?.code || message}`;
    const outcome = cause?.code === "ECONNREFUSED" ? "not_applied" : "unknown";
    return { problem: { code: "not_connected", detail, outcome, retryable: true } };
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
  }
  if (response.status === 204) return { answer: undefined };
  try {
    const answer = parse(text);
    if (response.ok) return { answer };
    if (answer.code && answer.outcome) return { problem: answer };
  } catch {
    // not from a node, but from a proxy, for example
  }
  const location = response.headers.get("Location")?.split("?")[0];
  if (location && response.status >= 300) {
    const detail = `${origin} redirects to ${location}: put the node's own address into urls`;
    return { problem: { code: "bad_answer", detail, outcome: "not_applied", retryable: false } };
  }
  const detail = `${origin} answered with status ${response.status}, but not as a node does`;
  const retryable = response.status === 429 || response.status >= 500;
  return { problem: { code: "bad_answer", detail, outcome: "unknown", retryable } };
}

/** Wait for `ms`. Returns true as soon as `work` is over, and throws if the signal aborts. */
export function pause(ms: number, signal?: AbortSignal, work?: Promise<unknown>) {
  return new Promise<boolean>((resolve, reject) => {
    const end = (isEarly: boolean) => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", interrupt);
      return signal?.aborted ? reject(signal.reason) : resolve(isEarly);
    };
    const interrupt = () => end(true);
    const timer = setTimeout(end, signal?.aborted ? 0 : Math.min(ms, TIMER_MAX_MS), false);
    signal?.addEventListener("abort", interrupt);
    work?.then(interrupt, interrupt);
  });
}

function nodeUrl(text: string): string {
  const url = new URL(text.includes("://") ? text.trim() : `http://${text.trim()}`);
  if (!/^https?:$/.test(url.protocol) || url.username || url.search || url.hash) {
    throw new TypeError("write the address of a node like http://127.0.0.1:7601");
  }
  return url.href.replace(/\/+$/, "");
}

function queryOf(fields: Record<string, unknown>): string {
  const given = Object.entries(fields).filter(([, value]) => value !== undefined && value !== null);
  const textOf = (value: unknown) => (value instanceof Date ? value.toISOString() : String(value));
  const pairs = given.map(([name, value]) => [name, textOf(withoutTemporal(value))]);
  const query = new URLSearchParams(pairs).toString();
  return query && `?${query}`;
}

/** Unlike `crypto.randomUUID`, this also works on pages without TLS. */
export function randomKey(): string {
  return crypto.getRandomValues(new Uint32Array(4)).join("-");
}
