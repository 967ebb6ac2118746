// One attempt of a session: calls the handler, renews the lease meanwhile, and sends the verdict.

import { Later, Park, RitornelloError } from "./errors.js";
import * as isolation from "./isolation.js";
import { type Ask, type Nodes, pause } from "./nodes.js";
import type { SessionView } from "./types.js";
import { hasBigInt, jsonOf } from "./values.js";

const CANCEL = "ritornello.cancel";
const LOST = ["lease_lost", "session_not_found"];
const UNANSWERED = ["deadline_exceeded", "sequence_expired", "incarnation_superseded"];
const SUSPECT_PAUSE_MS = 250; // the time in which jobs that arrive together are handed back
const VERDICT_PAUSE_MS = 1_000;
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

const FAILED: Verdict = { op: "store", cause: "failed", reason: "Error" };

/** Never throws. If the verdict does not arrive, the session is redelivered after its lease. */
export async function attempt<Payload>(
  nodes: Nodes,
  view: SessionView,
  handler: Handler<Payload>,
  { keep, stopping }: { keep?: number; stopping: AbortSignal },
): Promise<void> {
  const lease = new Lease(nodes, view);
  if (stopping.aborted) return lease.handBack(`${isolation.UNSTARTED}: its worker is stopping`);
  if (!isolation.enter(view)) {
    return lease.handBack(isolation.ISOLATED, isolation.returnAfterS(view));
  }
  if (isolation.isSuspect(view)) await pause(SUSPECT_PAUSE_MS);

  if (isolation.isLastAttempt(view) && !(await lease.confirm())) {
    // The confirmation may have arrived, so a failure could park the session.
    const reason = `${isolation.UNSTARTED}: its worker could not confirm the last attempt`;
    await lease.handBack(reason, 1);
  } else {
    // Even reading what a handler has thrown can fail.
    await lease.end(await callHandler(lease, view, handler, keep).catch(() => FAILED));
  }
  isolation.leave(view);
}

async function callHandler<Payload>(
  lease: Lease,
  view: SessionView,
  handler: Handler<Payload>,
  keep?: number,
): Promise<Verdict> {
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

  try {
    const returned = await handler(session, payloadOf(view) as Payload);
    // A handler that could see the abort may have returned early.
    if (knowsSignal) lease.signal.throwIfAborted();
    if (returned instanceof Error) throw returned;
    return verdictForResult(view, returned, keep);
  } catch (error) {
    const isExpected = error instanceof Later || lease.isCancelled;
    if (!isExpected) console.error(`ritornello: session ${id} has failed:`, error);
    return verdictForError(error);
  }
}

function payloadOf(view: SessionView): unknown {
  const { chunks = [], messages, payload } = view;
  if (messages?.length) throw new Park("it has messages, which this worker cannot receive");
  if (chunks.length > 1) {
    throw new Park("unread payload: a second one was appended, which this worker cannot read");
  }
  if (chunks.length && payload === undefined) {
    throw new Park("invalid payload: it is not JSON in UTF-8");
  }
  if (hasBigInt(payload)) {
    throw new Park("invalid payload: JavaScript rounds integers from 2^53 on; send them as text");
  }
  return payload;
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
  const hasName = error instanceof Error && typeof error.name === "string";
  return hasName ? { ...FAILED, reason: shortened(error.name) } : FAILED;
}

function shortened(text: string): string {
  const reason = text.toWellFormed(); // the server refuses half an emoji
  const start = [...reason].slice(0, REASON_CHARS_MAX).join("");
  // The server masks credentials, but could miss them in a part of a URL.
  return start === reason ? reason : start.replace(/\S*\/\S*$/, "…");
}

function hasCode(error: unknown, codes: string[]): boolean {
  return error instanceof RitornelloError && codes.includes(error.code);
}

/** Holds a session until `end`. */
class Lease {
  isCancelled = false;
  readonly #interruption = new AbortController();
  readonly #renewals = new AbortController();
  readonly signal = this.#interruption.signal;
  readonly #leaseMs: number;
  #hasVerdict = false;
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

  handBack(reason: string, afterS?: number): Promise<void> {
    return this.end({ op: "store", cause: "shutdown", reason, repeat_after: afterS });
  }

  /** Send the verdict, and repeat it for as long as the lease holds. Renewals go on meanwhile. */
  async end(verdict: Verdict): Promise<void> {
    this.#hasVerdict = true;
    for (;;) {
      try {
        await this.#applyOrPark(verdict);
        break;
      } catch (error) {
        const isLost = hasCode(error, LOST) || this.#renewals.signal.aborted;
        if (isLost && this.signal.aborted) break; // the handler was told
        const state = isLost ? "may be delivered again" : "still waits for its verdict";
        console.error(`ritornello: session ${this.view.id} ${state}:`, error);
        if (isLost) break;
        await pause(VERDICT_PAUSE_MS);
      }
    }
    this.#renewals.abort();
    clearTimeout(this.#expiry);
  }

  /** If the cluster accepts `park` but not the verdict, a retry of the job would fail again. */
  async #applyOrPark(verdict: Verdict): Promise<void> {
    try {
      await this.#apply(verdict);
    } catch (error) {
      if (!(error instanceof RitornelloError)) throw error;
      if (hasCode(error, LOST) || hasCode(error, UNANSWERED)) throw error;
      const reason = shortened(`its verdict was refused: ${error.message}`);
      await this.#apply({ op: "park", reason });
      console.error(`ritornello: the verdict of session ${this.view.id} was refused:`, error);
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
        if (!this.#hasVerdict) await this.#lookForCancel(signal);
      } catch (error) {
        // After other errors, try again until the lease expires.
        if (hasCode(error, LOST)) this.#lose();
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
    const leftMs = Math.max(fromMs + this.#leaseMs - performance.now(), 0);
    this.#expiry = setTimeout(() => this.#lose(), leftMs);
  }

  #lose(): void {
    this.#renewals.abort();
    if (this.#hasVerdict) return; // the verdict itself may have ended the lease
    this.#interruption.abort(new Error("the lease is lost, or the job was removed"));
  }

  #call<Result>(path: string, ask: Ask): Promise<Result> {
    const silenceMs = this.#leaseMs / 3; // leaves time to ask another node
    const target = `/v1/sessions/${this.view.id}${path}`;
    return this.nodes.call(target, { ...ask, silenceMs, isKeyless: true });
  }
}
