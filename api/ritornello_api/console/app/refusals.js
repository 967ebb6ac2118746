// The server's refusals in the words of a form: which field is wrong, and why.

import { duration } from "./time.js";
import { number, sentence } from "./words.js";

const FIELD_BY_LIMIT = new Map([
  ["key_bytes", "key"],
  ["name_chars", "name"],
  ["chunk_bytes", "text"],
  ["repeat_after_ms", "repeat_after"],
]);
const UNITS = { bytes: "bytes", chars: "characters" };

const TOO_LONG = /^Expected `str` of length <= (\d+) - at `(\w+)`$/;
const HELD = /the session is held\./;
const QUOTED = /^'([^']+)' /;
const ABOUT_A_FIELD = /^(\w+) (?:is|has|must) /;

// A problem's `detail` as a sentence, and the `field` that it is about, or the text that it has `quoted`.
/** @returns {{ detail: string, field?: string, quoted?: string }} */
export function explained(problem) {
  const { code, detail, limit } = problem;
  if ((problem.cause?.code ?? code) === "revision_mismatch" || HELD.test(detail)) {
    return { detail: "It has changed meanwhile, so nothing was done. Check its page, and start again." };
  }
  if (code === "limit_exceeded" && FIELD_BY_LIMIT.has(limit)) {
    const amount = (value) => amountOf(limit, value);
    return {
      field: FIELD_BY_LIMIT.get(limit),
      detail: `Too long: ${amount(problem.value)}. The limit is ${amount(problem.bound)}.`,
    };
  }
  if (code === "out_of_range") {
    const amount = (value) => amountOf(problem.setting, value);
    return { field: problem.setting, detail: `Write a value from ${amount(problem.minimum)} to ${amount(problem.maximum)}.` };
  }

  const [, most, field] = TOO_LONG.exec(detail) ?? [];
  if (field) return { field, detail: `Too long. The limit is ${most} characters.` };
  const named = code === "bad_request" ? ABOUT_A_FIELD.exec(detail) : null;
  return { field: named?.[1], quoted: QUOTED.exec(detail)?.[1], detail: sentence(detail) };
}

// A value in the unit with which its name ends.
function amountOf(name, value) {
  const unit = name.split("_").at(-1);
  if (unit === "ms") return duration(value);
  if (unit === "permille") return `${value / 10}%`;
  return `${number(value)} ${UNITS[unit] ?? ""}`.trim();
}
