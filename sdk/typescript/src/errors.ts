import type { RunStatus } from "./types.js";
import { type Duration, type Moment, withoutTemporal } from "./values.js";

// The three forms of RFC 9110. The oldest does not name its zone.
const HTTP_DATE = /^([A-Z][a-z]+,? .* \d\d:\d\d:\d\d(?: \d{4})?)(?: GMT)?$/;

/** The fields that all of the server's problem documents have. */
export interface Problem {
  code: string;
  detail: string;
  outcome: "not_applied" | "unknown";
  retryable: boolean;
  retry_after_ms?: number;
  [field: string]: unknown;
}

/** The server rejected a request, or no node responded in time. */
export class RitornelloError extends Error {
  override name = "RitornelloError";
  /** A server's code, `deadline_exceeded`, `server_too_old`, `clusters_mixed` or `bad_answer`. */
  readonly code: string;
  /** With `unknown`, the request may have been applied. */
  readonly outcome: Problem["outcome"];

  constructor(readonly problem: Problem) {
    super(`${problem.code}: ${problem.detail}`);
    this.code = problem.code;
    this.outcome = problem.outcome;
  }
}

/** A run has no result to return. For example, it is parked or cancelled: see `status.phase`. */
export class NoResultError extends Error {
  override name = "NoResultError";

  constructor(readonly status: RunStatus) {
    super(`run ${status.id} of ${status.function}: ${whyNoResult(status)}`);
  }
}

/** Throw this in a handler to try again later, without counting an attempt. */
export class Later extends Error {
  override name = "Later";
  readonly seconds: number;

  /** `after` is seconds, a time, or a `Retry-After` header. The delay is at least a second. */
  constructor(after: number | string | Moment | Duration, reason = "") {
    super(reason ? `it continues later: ${reason}` : "it continues later");
    const seconds = secondsOf(withoutTemporal<number | string>(after));
    if (!Number.isFinite(seconds)) throw new TypeError(`${after} is neither seconds nor a date`);
    this.seconds = Math.max(seconds, 1);
  }
}

/** Throw this in a handler to park (dead-letter) its job. The message is stored as the reason. */
export class Park extends Error {
  override name = "Park";
}

function secondsOf(after: number | string | Date): number {
  if (after instanceof Date) return (after.getTime() - Date.now()) / 1000;
  if (typeof after !== "string") return Number(after ?? NaN); // a missing header is null
  const date = HTTP_DATE.exec(after)?.[1];
  if (date) return secondsOf(new Date(`${date} GMT`));
  if (!after.trim()) return NaN;
  return Math.max(...after.split(", ").map(Number)); // a header may be repeated
}

function whyNoResult(status: RunStatus): string {
  if (status.result_reference?.startsWith("ritornello:sealed:")) return "its result is sealed";
  if (status.result_reference) return "its result is a large value: see status.result_reference";
  return status.phase === "returned" ? "its result is no longer kept" : status.summary;
}
