// Converts values to and from JSON. None changes silently on its way.

/** A `Date`, a `Temporal.Instant` or a `Temporal.ZonedDateTime`. */
export type Moment = Date | { readonly epochMilliseconds: number };
/** A `Temporal.Duration`. */
export type Duration = { total(unit: "seconds"): number };

/** Turn Temporal's times into a `Date`, and its durations into seconds. */
export function withoutTemporal<Other>(value: Other | Moment | Duration): Other | Date | number {
  const time = Object(value);
  if ("epochMilliseconds" in time) return new Date(time.epochMilliseconds);
  return "total" in time ? time.total("seconds") : (value as Other | Date);
}

/** Like `JSON.parse`, but an integer that a `number` cannot hold safely becomes a `bigint`. */
export function parse(text: string): any {
  const mayRound = /\d{16}/.test(text); // a reviver is slow
  return JSON.parse(text, mayRound ? keepDigits : undefined);
}

function keepDigits(_name: string, value: unknown, { source = "" } = {}): unknown {
  return /^-?\d+$/.test(source) && !Number.isSafeInteger(value) ? BigInt(source) : value;
}

export function hasBigInt(value: unknown): boolean {
  if (typeof value !== "object" || value === null) return typeof value === "bigint";
  return Object.values(value).some(hasBigInt);
}

/** Throws a `TypeError` if JSON would lose a part of the value. */
export function jsonOf(value: unknown): string {
  return JSON.stringify(value, refuseLosses);
}

function refuseLosses(this: Record<string, unknown>, name: string, value: unknown): unknown {
  const given = this[name]; // `value` is what its `toJSON` has returned
  const isLost =
    (value === undefined && (given !== undefined || Array.isArray(this))) ||
    (value === null && given instanceof Date) ||
    ArrayBuffer.isView(given) ||
    lacksJson(value) ||
    lacksJson(name);
  if (!isLost) return value;
  const shown = typeof given === "object" ? `this ${given?.constructor?.name}` : String(given);
  throw new TypeError(`JSON cannot hold ${shown.slice(0, 40)} (at "${name}")`);
}

function lacksJson(value: unknown): boolean {
  if (typeof value === "number") return !Number.isFinite(value);
  if (typeof value === "string") return !value.isWellFormed(); // UTF-8 has no lone surrogates
  if (typeof value !== "object") return typeof value === "function" || typeof value === "symbol";
  if (value === null || Array.isArray(value)) return false;
  // Collections, and built-in objects such as a Blob, keep their content in hidden fields.
  const isBuiltIn = Object.prototype.toString.call(value) !== "[object Object]";
  if (value instanceof Error || Symbol.iterator in value) return true;
  return isBuiltIn && Object.keys(value).length === 0;
}
