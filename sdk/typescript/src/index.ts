// Calls durable functions, which run on Python workers, and handles jobs.

import type { Handler, Session } from "./attempt.js";
import { NoResultError, RitornelloError } from "./errors.js";
import type { Ask, CallOptions, ChangeOptions, ClientOptions } from "./nodes.js";
import { Nodes, pause } from "./nodes.js";
import type * as types from "./types.js";
import type { Answer } from "./types.js";
import { withoutTemporal } from "./values.js";
import { work, type WorkOptions } from "./worker.js";

export { Later, NoResultError, Park, type Problem, RitornelloError } from "./errors.js";
export type * from "./types.js";
export type { CallOptions, ChangeOptions, ClientOptions, Handler, Session, WorkOptions };

const FIRST_POLL_MS = 3_000; // short, to report a missing worker early
const POLL_MS = 10_000;
const OUTAGE_PAUSE_MS = 1_000;
const ACTION_PAGE = 200;

const warned = new Set<string>();

export interface ListOptions extends CallOptions {
  /** Called with the periods for which the node lacks ended runs. Default: a logged warning. */
  onGaps?: (gaps: types.Gap[]) => void;
  /** Called at the end with the runs not searched for `argument`. Default: a warning. */
  onUnsearched?: (unsearched: types.Unsearched[]) => void;
}

export interface ActionOptions extends CallOptions {
  /** Rate limit: change at most this many runs per second. */
  perSecond?: number;
  /** Called with the running totals after each page. */
  onProgress?: (sums: types.RunChanges) => void;
}

export class Client {
  readonly #nodes: Nodes;

  constructor(options: ClientOptions) {
    this.#nodes = new Nodes(options);
  }

  /**
   * Start a run. If one of the function's runs has the deduplication `key`, return that one.
   * If it is parked, or its arguments are not known to be equal, throw `key_conflict`, unless
   * `on_conflict` is "return_existing".
   */
  async start<Result = unknown>(
    name: string,
    fields: types.StartFields = {},
    options: ChangeOptions = {},
  ): Promise<
    Run<Result> & { created: boolean; declared: boolean; note?: string }
  > {
    const path = `/v1/functions/${segment(name)}/runs`;
    const time = withoutTemporal<number | string | undefined>(fields.after);
    // The server refuses a date with an idempotency key. Seconds stay the same in our retries, but
    // not in the caller's own.
    const after = options.idempotencyKey === undefined ? fromNow(time) : time;
    const ask = { ...options, body: { ...fields, args: withoutDefaults(fields.args), after } };
    const found = await this.#nodes.call<Answer<"runs_start">>(path, ask);
    const { id, created, declared, note } = found;
    if (note) warnOnce(note);
    return Object.assign(this.run<Result>(id), { created, declared, note });
  }

  /** Start the planned run of a function's schedule now. */
  runNow(name: string, options: ChangeOptions = {}): Promise<types.RunStatus> {
    return this.#nodes.call(`/v1/functions/${segment(name)}/run_now`, { ...options, body: {} });
  }

  /** The run with this id. Sends no request. */
  run<Result = unknown>(id: string): Run<Result> {
    return new Run(this.#nodes, id);
  }

  /** The newest run of a function with this key. */
  async find<Result = unknown>(name: string, key: string, options: CallOptions = {}) {
    const path = `/v1/functions/${segment(name)}/keys/${segment(key)}`;
    return this.run<Result>((await this.#nodes.call<types.RunStatus>(path, options)).id);
  }

  /** List open runs, or ended ones with `ended: true`, newest first. `limit` is the page size. */
  async *runs(filter: types.RunFilter = {}, options: ListOptions = {}) {
    const { onGaps = warn, onUnsearched = warnUnsearched, signal } = options;
    const unsearched: types.Unsearched[] = [];
    let told = "[]";
    const ask = { query: filter, signal };
    for await (const page of pages<Answer<"runs_show_all">>(this.#nodes, "/v1/runs", ask)) {
      const gaps = page.gaps ?? [];
      if (gaps.length && JSON.stringify(gaps) !== told) onGaps(gaps);
      told = JSON.stringify(gaps);
      for (const one of page.unsearched ?? []) addUnsearched(unsearched, one);
      if (!page.cursor && unsearched.length) onUnsearched(unsearched);
      yield* page.runs;
    }
  }

  /** Count the open runs, or with `ended: true` the ended ones, by cause or by group. */
  countRuns(filter: types.RunFilter & { by?: "cause" | "group" } = {}, options: CallOptions = {}) {
    const query = { ...filter, limit: undefined };
    return this.#nodes.call<types.RunCounts>("/v1/run_counts", { ...options, query });
  }

  /**
   * Apply an action to all runs that match a filter. A `dry_run` only reports what would happen.
   * With the `id` from its response, you can retry after an interruption: no run changes twice.
   * A filter that is `undefined`, `null` or empty throws a `TypeError`: leave it out instead.
   */
  async changeRuns(
    filter: Omit<types.RunFilter, "argument">,
    fields: types.ActionFields,
    { perSecond = Infinity, onProgress, signal }: ActionOptions = {},
  ): Promise<types.RunChanges> {
    if (!(perSecond > 0)) throw new TypeError(`perSecond is ${perSecond}, but must be above 0`);
    if ("argument" in filter) {
      throw new TypeError("an action cannot select by argument: change each run by its id");
    }
    for (const [name, value] of Object.entries(filter)) {
      if (String(value ?? "").trim() === "") {
        throw new TypeError(`${name} is empty: give it a value, or leave this filter out`);
      }
    }
    const rate = fields.dry_run ? Infinity : perSecond;
    const query = { ...filter, limit: Math.max(Math.floor(Math.min(rate, ACTION_PAGE)), 1) };
    const [path, dry] = ["/v1/run_actions", { query, signal, body: { ...fields, dry_run: true } }];
    const id = fields.id ?? (await this.#nodes.call<types.RunChanges>(path, dry)).id;
    const sums = { id, found: 0, count: 0, skipped: {}, effects: {} } as types.RunChanges;
    const ask = { query, signal, body: { ...fields, id } };
    for await (const page of pages<types.RunChanges>(this.#nodes, path, ask)) {
      const [found, count] = [sums.found + page.found, sums.count + page.count];
      Object.assign(sums, { found, count, gaps: page.gaps, cursor: page.cursor });
      sums.skipped = added(sums.skipped, page.skipped);
      for (const [what, counts] of Object.entries(page.effects)) {
        sums.effects[what] = added(sums.effects[what] ?? {}, counts);
      }
      onProgress?.(sums);
      if (page.cursor) await pause((1000 * page.count) / rate, signal);
    }
    return sums;
  }

  /** The functions that workers have declared. */
  async *functions(options: CallOptions = {}): AsyncGenerator<types.FunctionStatus> {
    const found = pages<Answer<"functions_show_all">>(this.#nodes, "/v1/functions", options);
    for await (const page of found) yield* page.functions;
  }

  /** Answer a run's question. Only the first answer counts. */
  async answer(question: string, choice: string, options: CallOptions = {}): Promise<void> {
    const path = `/v1/questions/${segment(question)}/answer`;
    await this.#nodes.call(path, { ...options, body: { choice } });
  }

  /**
   * Handle the jobs of a theme until `signal` aborts, even through an outage.
   * Throws if the cluster rejects the worker, for example for its token or its options.
   */
  work<Payload = unknown>(theme: string, handler: Handler<Payload>, options: WorkOptions = {}) {
    return work(this.#nodes, theme, handler, options);
  }
}

/** A run of a function. `Result` is the expected result type; it is not validated. */
class Run<Result = unknown> {
  readonly #nodes: Nodes;
  readonly #path: string;

  constructor(
    nodes: Nodes,
    readonly id: string,
  ) {
    this.#nodes = nodes;
    this.#path = `/v1/runs/${segment(id)}`;
  }

  /** The run's current status, or its outcome. */
  status(options: CallOptions = {}): Promise<types.RunStatus> {
    return this.#nodes.call(this.#path, options);
  }

  /** Wait until the run returns. Throws `NoResultError` if it is parked or cancelled instead. */
  async result(options: CallOptions = {}): Promise<Result> {
    for (let waitMs = FIRST_POLL_MS; ; waitMs = POLL_MS) {
      const ask = { ...options, query: { wait: waitMs / 1000 }, waitMs };
      const asked = this.#nodes.call<types.RunStatus>(this.#path, ask);
      const status = await asked.catch((error) => sitOut(error, options.signal));
      if (!status) continue;
      if (status.result !== undefined) return status.result as Result;
      if (status.ended_ms !== undefined || status.phase === "parked") {
        throw new NoResultError(status);
      }
      if (status.summary === "it waits for its group") {
        warnOnce(`a run of ${status.function} waits for its group`);
      } else if (status.held_back) {
        warnOnce(`a run of ${status.function} waits: ${status.summary}`);
      } else if (status.phase === "ready") {
        warnOnce(`a run of ${status.function} still waits for a worker: is one running?`);
      }
    }
  }

  /** Send a message, for `app.receive(name)`. */
  async send(name: string, value: unknown = true, options: ChangeOptions = {}): Promise<void> {
    await this.#nodes.call(`${this.#path}/messages/${segment(name)}`, { ...options, body: value });
  }

  /** Cancel the run. `undoes` is true if it is still open, because it cleans up first. */
  async cancel(fields: types.CancelFields = {}, options: ChangeOptions = {}) {
    const ask = { ...options, body: fields };
    return this.#nodes.call<Answer<"runs_cancel">>(`${this.#path}/cancel`, ask);
  }

  /** Resume a parked (dead-lettered) run. */
  unpark(options: ChangeOptions = {}): Promise<types.RunStatus> {
    return this.#nodes.call(`${this.#path}/unpark`, { ...options, body: {} });
  }

  /** Make a planned, failing or sleeping run due now. */
  bringForward(options: ChangeOptions = {}): Promise<types.RunStatus> {
    return this.#nodes.call(`${this.#path}/bring_forward`, { ...options, body: {} });
  }

  /** Keep the first `to` entries of `steps`, or those before the named step, and resume. */
  rewind(to: number | string, options: ChangeOptions = {}): Promise<types.RunStatus> {
    const body = typeof to === "string" ? { step: to } : { to };
    return this.#nodes.call(`${this.#path}/rewind`, { ...options, body });
  }

  /** Delete a run that has ended, with its result, its steps and its history. */
  async delete(options: CallOptions = {}): Promise<void> {
    await this.#nodes.call(this.#path, { ...options, method: "DELETE" });
  }

  /** Erase the run with all its descendants. Open runs end immediately, without their cleanup. */
  erase(options: CallOptions = {}): Promise<types.RunChanges> {
    return this.#nodes.call(`${this.#path}/erase`, { ...options, body: {} });
  }

  /** The steps, sleeps and messages so far. */
  async *steps(options: CallOptions = {}): AsyncGenerator<types.Step> {
    const found = pages<Answer<"runs_steps">>(this.#nodes, `${this.#path}/steps`, options);
    for await (const page of found) yield* page.steps;
  }

  /** The run's unanswered questions. */
  async *questions(options: CallOptions = {}): AsyncGenerator<types.Question> {
    const ask = { ...options, query: { session: this.id } };
    const found = pages<Answer<"questions_show_all">>(this.#nodes, "/v1/questions", ask);
    for await (const page of found) yield* page.questions;
  }

  /** A ticket with which a web page can read this run's live output and questions, for an hour. */
  async ticket(options: CallOptions = {}): Promise<string> {
    const ask = { ...options, body: { run: this.id } };
    return (await this.#nodes.call<{ ticket: string }>("/v1/ticket", ask)).ticket;
  }
}

export type { Run };

type Paged = { cursor?: string | null };

async function* pages<Page extends Paged>(nodes: Nodes, path: string, ask: Ask) {
  let cursor: Page["cursor"];
  do {
    const page: Page = await nodes.call(path, { ...ask, query: { ...ask.query, cursor } });
    yield page;
    cursor = page.cursor;
  } while (cursor);
}

function added(first: Record<string, number>, second: Record<string, number>) {
  const sums = new Map(Object.entries(first));
  for (const [name, count] of Object.entries(second)) sums.set(name, (sums.get(name) ?? 0) + count);
  return Object.fromEntries(sums);
}

/** As in a call in JavaScript, `undefined` at the end of the arguments means the default. */
function withoutDefaults(args: types.StartFields["args"]) {
  if (!Array.isArray(args)) return args;
  let count = args.length;
  while (count > 0 && args[count - 1] === undefined) count--;
  return args.slice(0, count);
}

/** Convert a date to seconds from now. The server refuses a date without a time zone. */
function fromNow(after?: number | string | Date) {
  const parts = /^(\d{4})-(\d+)-(\d+).*:.*(Z|[+-][\d:]+)$/.exec(String(after));
  if (!parts && !(after instanceof Date)) return after;
  const ms = new Date(after ?? 0).getTime();
  // `Date` would read 30 February as 2 March. Day 0 of the next month is the last of this one.
  const [, year = 0, month = 0, day = 0] = parts?.map(Number) ?? [];
  if (Number.isNaN(ms) || day > new Date(year, month, 0).getDate()) {
    throw new TypeError(`after is ${after}, which is not a valid date`);
  }
  // The server lets only whole seconds end early, so always send a fraction.
  return Math.max(ms - Date.now() + 0.1, 0) / 1000;
}

/** Pause after a request that no node has answered in time. Throws all other errors. */
async function sitOut(error: unknown, signal?: AbortSignal): Promise<undefined> {
  if (!(error instanceof RitornelloError) || error.code !== "deadline_exceeded") throw error;
  warnOnce(`still waiting for a result: ${error.problem.detail}`);
  await pause(OUTAGE_PAUSE_MS, signal);
}

function segment(text: string): string {
  // A URL cannot have "." or ".." as a segment, even if it is encoded.
  if (typeof text !== "string" || /^\.{0,2}$/.test(text)) {
    throw new TypeError(`${JSON.stringify(text)} cannot be an id, a name or a key in a URL`);
  }
  return encodeURIComponent(text);
}

function warn(gaps: types.Gap[]): void {
  console.warn("ritornello: the node's history lacks runs that ended at these times:", gaps);
}

function warnUnsearched(unsearched: types.Unsearched[]): void {
  console.warn("ritornello: the arguments of these runs could not be searched:", unsearched);
}

/** Pages go back in time, so the first `until_ms` is the newest. */
function addUnsearched(sums: types.Unsearched[], more: types.Unsearched): void {
  const sum = sums.find((one) => one.function === more.function && one.reason === more.reason);
  if (sum) sum.count += more.count;
  else sums.push(more);
}

function warnOnce(text: string): void {
  if (!warned.has(text)) console.warn(`ritornello: ${text}`);
  warned.add(text);
}
