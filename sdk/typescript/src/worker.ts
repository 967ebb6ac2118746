// Acquires the sessions of one theme, and keeps the worker's registration alive.

import { attempt, type Handler } from "./attempt.js";
import { RitornelloError } from "./errors.js";
import { type Nodes, pause, randomKey } from "./nodes.js";
import type { Answer, Policy } from "./types.js";

const MAX_ATTEMPTS = 20; // as for handlers in Python; a theme itself has no limit
const ACQUIRE_MAX = 1024; // sessions in one request
const POLL_MS = 2_000; // short, because a stopping worker waits for the response
const OUTAGE_PAUSE_MS = 1_000;
const LEAVE_MS = 3_000;
const KEEP_MAX_S = 10 * 365 * 86_400;

/** The other options are defaults for the theme's policy. */
export interface WorkOptions extends Policy {
  /** How many handlers run at once. 1 by default. */
  concurrency?: number;
  /** How many seconds each job stays, with its key and result. */
  keep?: number;
  /** Stops the worker, once its running handlers have ended. */
  signal?: AbortSignal;
}

export async function work<Payload>(
  nodes: Nodes,
  theme: string,
  handler: Handler<Payload>,
  { concurrency = 1, keep, signal, max_attempts = MAX_ATTEMPTS, ...policy }: WorkOptions,
): Promise<void> {
  check(handler, concurrency, keep);
  const failure = new AbortController();
  const stopping = AbortSignal.any([failure.signal, ...(signal ? [signal] : [])]);
  const stopOnError = (error: unknown) => {
    if (!stopping.aborted) failure.abort(error);
  };
  const running = new Set<Promise<unknown>>();
  const fields = { themes: [theme], defaults: { [theme]: { max_attempts, ...policy } } };
  const registration = new Registration(nodes, fields, concurrency, stopping);

  async function acquireForever() {
    for (;;) {
      if (running.size >= concurrency) await Promise.race(running);
      const count = Math.min(concurrency - running.size, ACQUIRE_MAX);
      const body = { themes: [theme], count, wait: POLL_MS / 1000 };
      // With one name, each request would renew the leases of sessions that were lost on their way.
      const consumer = `${randomKey()}.confirms`;
      const waiting = { waitMs: POLL_MS, signal: stopping, needsAnswer: true };
      const ask = { ...waiting, body, consumer, isKeyless: true };
      const acquire = () => nodes.call<Answer<"sessions_acquire"> | undefined>("/v1/acquire", ask);
      for (const view of (await outlast(acquire, stopping))?.sessions ?? []) {
        const attempted = attempt(nodes, view, handler, { keep, stopping });
        const ended = attempted.finally(() => running.delete(ended));
        running.add(ended);
      }
    }
  }

  // The policy must apply to the first session already.
  await registration.declare().catch(stopOnError);
  await Promise.all([
    acquireForever().catch(stopOnError),
    registration.renewForever(running).catch(stopOnError),
  ]);
  await Promise.all(running);
  await registration.leave();
  failure.signal.throwIfAborted();
}

function check(handler: unknown, concurrency: number, keep?: number): void {
  if (typeof handler !== "function") throw new TypeError("the handler must be a function");
  if (!Number.isInteger(concurrency) || concurrency < 1) {
    throw new RangeError(`concurrency is ${concurrency}; it must be a whole number above 0`);
  }
  // The server would refuse it only after a handler has done its work.
  if (keep !== undefined && !(typeof keep === "number" && keep >= 0 && keep <= KEEP_MAX_S)) {
    throw new RangeError(`keep is ${keep}; it must be a number of seconds, up to 10 years`);
  }
}

/** The cluster's record of this worker, with the policy defaults that it relies on. */
class Registration {
  readonly #path = `/v1/workers/${randomKey()}`;
  #renewMs = 0;

  constructor(
    private readonly nodes: Nodes,
    private readonly fields: object,
    private readonly slots: number,
    private readonly signal: AbortSignal,
  ) {}

  async declare(): Promise<void> {
    await this.#send("PUT", this.#path, { name: "TypeScript", slots: this.slots });
  }

  async renewForever(running: Set<unknown>): Promise<never> {
    for (;;) {
      await pause(this.#renewMs, this.signal);
      await this.#send("POST", `${this.#path}/renew`, { active: running.size }).catch((error) => {
        if (error?.code !== "worker_not_found") throw error;
        return this.declare(); // the record has expired, as after a suspend
      });
    }
  }

  /** Errors do not matter, because the record also expires. */
  async leave(): Promise<void> {
    const ask = { signal: AbortSignal.timeout(LEAVE_MS), isKeyless: true };
    await this.nodes.call(this.#path, { ...ask, method: "DELETE" }).catch(() => {});
  }

  async #send(method: "PUT" | "POST", path: string, more: object): Promise<void> {
    const ask = { method, body: { ...this.fields, ...more }, signal: this.signal, isKeyless: true };
    const send = () => this.nodes.call<{ renew_ms: number }>(path, ask);
    this.#renewMs = (await outlast(send, this.signal)).renew_ms;
  }
}

/** Repeat a request for as long as no node answers. */
async function outlast<Result>(send: () => Promise<Result>, signal: AbortSignal): Promise<Result> {
  for (;;) {
    try {
      return await send();
    } catch (error) {
      if (!(error instanceof RitornelloError) || error.code !== "deadline_exceeded") throw error;
      console.warn(`ritornello: the worker waits for the cluster: ${error.problem.detail}`);
      await pause(OUTAGE_PAUSE_MS, signal);
    }
  }
}
