// Format and parse times and durations.

import { remember, remembered, store } from "./store.js";

const SECOND = 1000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;
const UNITS = { ms: 1, s: SECOND, m: MINUTE, h: HOUR, d: DAY, w: 7 * DAY };

// Server time minus browser time. The server's `Date` header is only exact to the second.
let offsetMs = 0;

export function learnTime(date, sentMs) {
  const told = Date.parse(date ?? "");
  if (Number.isNaN(told)) return;
  const found = told + SECOND / 2 - (sentMs + Date.now()) / 2;
  offsetMs = Math.abs(found) > 2 * SECOND ? found : 0;
}

export const now = () => Date.now() + offsetMs;

// Changes every second while the page is visible.
export const clock = store(0);
setInterval(() => document.hidden || clock.set(clock.value + 1), SECOND);

// Whether to show times with date and time of day, not as "3 min ago".
export const showsExact = store(remembered("times") === "exact");
showsExact.subscribe(() => remember("times", showsExact.value ? "exact" : "relative"));

const exactly = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long" });
const shortly = new Intl.DateTimeFormat(undefined, { dateStyle: "short", timeStyle: "medium" });

const daily = new Intl.DateTimeFormat(undefined, { timeStyle: "medium" });

export const timeOfDay = (ms) => daily.format(ms);
// A run can wait for longer than dates go.
export const dateOf = (ms) => new Date(Math.min(ms, 8.64e15));
export const exact = (ms) => exactly.format(dateOf(ms));
export const exactShort = (ms) => shortly.format(dateOf(ms));

// Format a duration: "12 s", "3 min", "1 h 30 min", "2 days"
export function duration(ms) {
  if (ms < SECOND) return `${ms < 10 ? Math.round(ms * 10) / 10 : Math.round(ms)} ms`;
  const seconds = ms / SECOND;
  if (seconds < 10 && ms % SECOND) return `${seconds.toFixed(1)} s`;
  if (ms < 2 * MINUTE && (ms < MINUTE || Math.round(seconds) % 60)) {
    return `${Math.round(seconds)} s`;
  }
  if (ms < HOUR) return `${Math.round(ms / MINUTE)} min`;
  if (ms < DAY) {
    const minutes = Math.round(ms / MINUTE);
    const rest = minutes % 60;
    return `${Math.floor(minutes / 60)} h${rest ? ` ${rest} min` : ""}`;
  }
  const hours = Math.round(ms / HOUR);
  const rest = hours % 24;
  const days = Math.floor(hours / 24);
  return `${days} day${days === 1 ? "" : "s"}${rest && days < 7 ? ` ${rest} h` : ""}`;
}

/** @type {[ms: number, unit: string, most: number][]} */
const ROUGH = [
  [SECOND, "s", 60],
  [MINUTE, "min", 60],
  [HOUR, "h", 48],
];

// Format a time relative to now, with one unit: "3 min ago", "in 2 h"
export function relative(ms) {
  const gone = now() - ms;
  const far = Math.abs(gone);
  if (far < 1.5 * SECOND) return "now";
  // Rounded, because a wait of three days is a moment shorter when it is first shown.
  const [size, unit] = ROUGH.find(([size, , most]) => Math.round(far / size) < most) ?? [DAY, "days"];
  const text = `${Math.round(far / size)} ${unit}`;
  return gone > 0 ? `${text} ago` : `in ${text}`;
}

const NUMBER = String.raw`(\d+(?:\.\d+)?|\.\d+)`;
const UNIT = "(ms|s(?:ec(?:ond)?s?)?|m(?:in(?:ute)?s?)?|h(?:ours?)?|d(?:ays?)?|w(?:eeks?)?)";
const PLAIN = new RegExp(`^${NUMBER}$`);
const PART = new RegExp(String.raw`${NUMBER}\s*${UNIT}(?![a-z])\s*`, "g");
// `M` can mean months, except after another unit or before seconds, as in 1H30M and 5M30S.
const MONTHS = /^\s*[\d.]+\s*M(?![a-zA-Z]|\s*[\d.]+\s*[mM]?[sS])/;
// A number such as 20300131 is a date, and not a number of seconds.
const COMPACT_DATE = /^(19|20)\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])$/;
const LONGEST = 100 * 365 * DAY; // no cluster allows more

// Why `parseDuration` refuses a text.
export const durationAdvice = (text) =>
  MONTHS.test(text)
    ? "M can mean months or minutes. Write 6m or 180d."
    : "Write a time such as 90s, 2h or 3d, up to 100 years.";

// Parse "90" (seconds), "1h30m" or "2 days" to milliseconds. Null if the text is not a duration.
export function parseDuration(text) {
  let plain = text.trim().toLowerCase();
  if (COMPACT_DATE.test(plain)) return null;
  if (PLAIN.test(plain)) plain += "s";
  let ms = 0;
  const rest = plain.replace(PART, (_, number, unit) => {
    ms += Number(number) * UNITS[unit === "ms" ? unit : unit[0]];
    return "";
  });
  return rest || !plain || MONTHS.test(text) || ms > LONGEST ? null : Math.round(ms);
}

// Write milliseconds so that `parseDuration` can read them: "1h 30m"
export function editable(ms) {
  if (!ms) return "0s";
  const parts = [];
  let rest = ms;
  for (const unit of ["d", "h", "m", "s", "ms"]) {
    const count = Math.floor(rest / UNITS[unit]);
    if (count) parts.push(`${count}${unit}`);
    rest -= count * UNITS[unit];
  }
  return parts.join(" ");
}
