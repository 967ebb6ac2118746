// One attempt of a session: calls the handler, renews the lease meanwhile, and sends the verdict.

import { Later, Park, RitornelloError } from "./errors.js";
import { type Ask, type Nodes, pause } from "./nodes.js";
import type { SessionView } from "./types.js";
import { jsonOf } from "./values.js";

const CANCEL = "ritornello.cancel";
const UNCONFIRMED = "handed back unstarted: unless its worker confirms the last attempt";
const LOST = ["lease_lost", "session_not_found"];
const RENEWALS_PER_LEASE = 5;
const RENEWAL_MAX_MS = 5_000; // so that a job with a long lease also learns of a cancel soon
const REASON_CHARS_MAX = 256;

/** A job, as its handler sees it. */
export interface Session {
  readonly id: string;
  readonly key?: string;
  readonly group?: string;
  /** The number of this attempt, from 1. */
  readonly attempts: number;
  /** Aborts if the job is cancelled, or its lease is lost. The handler should then stop. */
  readonly signal: AbortSignal;
}

/** Returning means done, and a value is the result. `Payload` is not validated. */
export type Handler<Payload = unknown> = (session: Session, payload: Payload) => unknown;

type Verdict = { op: "remove" | "finish" | "store" | "park"; [field: string]: unknown };

/** Never throws. If the verdict does not arrive, the session is redelivered after its lease. */
export async function attempt<Payload>(
  nodes: Nodes,
  view: SessionView,
  handler: Handler<Payload>,
  keep?: number,
): Promise<void> {
  const lease = new Lease(nodes, view);
  if (view.history.at(-1)?.reason === UNCONFIRMED && !(await lease.confirm())) {
    // The confirmation may have arrived, so a failure could park the session.
    const reason = "its worker could not confirm the last attempt";
    return lease.end({ op: "store", cause: "shutdown", reason });
  }

  const { id, attempts, group } = view;
  let knowsSignal = false;
  const session = {
    id,
    key: view.key ?? undefined,
    group,
    attempts,
    get signal() {
      knowsSignal = true;
      return lease.signal;
    },
  };

  let verdict: Verdict;
  try {
    const returned = await handler(session, payloadOf(view) as Payload);
    // A handler that could see the abort may have returned early.
    if (knowsSignal) lease.signal.throwIfAborted();
    if (returned instanceof Error) throw returned;
    verdict = verdictForResult(view, returned, keep);
  } catch (error) {
    verdict = verdictForError(error);
    const isExpected = error instanceof Later || lease.isCancelled;
    if (!isExpected) console.error(`ritornello: session ${id} has failed:`, error);
  }
  await lease.end(verdict);
}

function payloadOf(view: SessionView): unknown {
  if (view.messages?.length) throw new Park("it has messages, which this worker cannot receive");
  if (view.chunks?.length && view.payload === undefined) {
    throw new Park("its payload is not JSON, or the server is older than this client");
  }
  return view.payload;
}

function verdictForResult(view: SessionView, result: unknown, keep?: number): Verdict {
  const hasResult = result !== undefined && result !== null;
  // Nobody can ask for such a job, and an event log would fill the memory with them.
  if (!hasResult && view.key === null && keep === undefined) return { op: "remove" };
  try {
    return { op: "finish", text: jsonOf(result ?? null), keep };
  } catch (cause) {
    throw new Park("its result is not JSON", { cause }); // a retry would repeat the work
  }
}

function verdictForError(error: unknown): Verdict {
  if (error instanceof Park) return { op: "park", reason: shortened(error.message) };
  if (error instanceof Later) {
    const reason = shortened(error.message);
    return { op: "store", cause: "shutdown", repeat_after: error.seconds, reason };
  }
  // The message may contain data, so only the log has it.
  const reason = error instanceof Error ? error.name : "Error";
  return { op: "store", cause: "failed", reason: shortened(reason) };
}

function shortened(reason: string): string {
  const start = [...reason].slice(0, REASON_CHARS_MAX).join("");
  // The server masks credentials, but could miss them in a part of a URL.
  return start === reason ? reason : start.replace(/\S*\/\S*$/, "…");
}

/** Holds a session until `end`. */
class Lease {
  isCancelled = false;
  readonly #interruption = new AbortController();
  readonly #renewals = new AbortController();
  readonly signal = this.#interruption.signal;
  readonly #leaseMs: number;
  #expiry?: ReturnType<typeof setTimeout>;

  constructor(
    private readonly nodes: Nodes,
    private readonly view: SessionView,
  ) {
    this.#leaseMs = view.lease_ms ?? 0;
    this.#extend(performance.now());
    void this.#renewUntilEnd();
  }

  /** Let a last attempt count. Returns whether it may begin. */
  confirm(): Promise<boolean> {
    return this.#call("/append", { body: { epoch: this.view.epoch }, signal: this.signal }).then(
      () => !this.signal.aborted,
      () => false,
    );
  }

  async end(verdict: Verdict): Promise<void> {
    this.#renewals.abort();
    clearTimeout(this.#expiry);
    try {
      await this.#apply(verdict).catch((error) => {
        if (error?.outcome !== "not_applied" || error.problem.retryable) throw error;
        if (LOST.includes(error.code)) throw error;
        // For example, the result is too large. A retry would repeat the work, and fail again.
        console.error(`ritornello: the verdict of session ${this.view.id} was refused:`, error);
        return this.#apply({ op: "park", reason: `its verdict was refused: ${error.code}` });
      });
    } catch (error) {
      if (this.signal.aborted) return;
      console.error(`ritornello: session ${this.view.id} may be delivered again:`, error);
    }
  }

  /** A verdict needs no idempotency key: it ends the epoch, so a second copy is refused. */
  #apply({ op, ...fields }: Verdict): Promise<unknown> {
    const body = { ...fields, epoch: this.view.epoch };
    if (op === "remove") return this.#call("", { body, method: "DELETE" });
    return this.#call(`/${op}`, { body });
  }

  async #renewUntilEnd(): Promise<void> {
    const { signal } = this.#renewals;
    while (!signal.aborted) {
      try {
        await pause(Math.min(this.#leaseMs / RENEWALS_PER_LEASE, RENEWAL_MAX_MS), signal);
        const sentMs = performance.now();
        await this.#call("/touch", { body: { epoch: this.view.epoch }, signal });
        signal.throwIfAborted();
        this.#extend(sentMs);
        await this.#lookForCancel(signal);
      } catch (error) {
        // After other errors, try again until the lease expires.
        if (error instanceof RitornelloError && LOST.includes(error.code)) this.#lose();
      }
    }
  }

  async #lookForCancel(signal: AbortSignal): Promise<void> {
    const { messages } = await this.#call<SessionView>("", { query: { messages_from: 0 }, signal });
    this.isCancelled = Boolean(messages?.some((message) => message.name === CANCEL));
    if (this.isCancelled) this.#interruption.abort(new Error("the job is cancelled"));
  }

  #extend(fromMs: number): void {
    clearTimeout(this.#expiry);
    this.#expiry = setTimeout(() => this.#lose(), fromMs + this.#leaseMs - performance.now());
  }

  #lose(): void {
    this.#renewals.abort();
    this.#interruption.abort(new Error("the lease is lost, or the job was removed"));
  }

  #call<Result>(path: string, ask: Ask): Promise<Result> {
    const silenceMs = this.#leaseMs / 3; // leaves time to ask another node
    const target = `/v1/sessions/${this.view.id}${path}`;
    return this.nodes.call(target, { ...ask, silenceMs, isKeyless: true });
  }
}
