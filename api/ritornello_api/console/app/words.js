// Texts for phases and causes, and formats for numbers and lists.

export const PHASES = {
  ready: "due, and waiting for a worker",
  active: "leased to a worker",
  stored: "scheduled for later, or waiting for a message",
  parked: "dead-lettered until it is unparked",
  done: "finished, and its result is kept",
};

export const OPEN_PHASES = {
  planned: "has not started yet",
  ready: "waiting for a worker",
  running: "running on a worker",
  sleeping: "suspended until a set time",
  waiting: "waiting for a message or for other runs",
  failing: "has failed, and will be retried",
  parked: "dead-lettered until it is unparked",
};

export const ENDED_PHASES = {
  returned: "has a result",
  failed: "a scheduled run that has given up",
  cancelled: "was cancelled or removed",
  restarted: "continued with new arguments",
  skipped: "a scheduled run that was skipped",
  unknown: "its worker did not report its outcome",
};

export const RUN_PHASES = { ...OPEN_PHASES, ...ENDED_PHASES };

const CAUSES = {
  failed: "Failed",
  requested: "Rescheduled",
  disconnected: "Its worker was lost",
  shutdown: "Its worker shut down",
  stale: "Its worker stopped responding",
  parked: "Parked",
};

// Causes that count as failures.
export const TROUBLE = new Set(["failed", "disconnected", "stale", "parked"]);

const SHOWN = 5; // maximum number of names in a sentence

const numbers = new Intl.NumberFormat();
const compact = new Intl.NumberFormat(undefined, { notation: "compact", maximumFractionDigits: 1 });

export const number = (value) => numbers.format(value);
export const short = (value) => (value < 10_000 ? number(value) : compact.format(value));

// A number with its noun: 1 session, 2 sessions
export const count = (value, one, many = `${one}s`) =>
  `${number(value)} ${value === 1 ? one : many}`;

export function bytes(value) {
  const units = ["B", "KB", "MB", "GB", "TB"];
  let unit = 0;
  while (value >= 1000 && unit < units.length - 1) {
    value /= 1000;
    unit++;
  }
  return `${value < 10 && unit ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
}

// An error text of the server as a sentence: with a capital letter and a full stop.
export function sentence(text) {
  return `${text[0].toUpperCase()}${text.slice(1)}${/[.!?]$/.test(text) ? "" : "."}`;
}

// Join names: a, b and c
export function listed(those) {
  return those.length < 2 ? those.join("") : `${those.slice(0, -1).join(", ")} and ${those.at(-1)}`;
}

// Join the first few names: a, b and 7 others
export function some(names) {
  const more = names.length - SHOWN;
  return listed(more > 1 ? [...names.slice(0, SHOWN), `${number(more)} others`] : names);
}

/** @param {{ theme: number, theme_name?: string }} one */
export const themeOf = (one) => one.theme_name ?? String(one.theme);
/** @param {{ key?: string | null, id: string }} one */
export const titleOf = (one) => one.key ?? one.id;

// Whether the broker for Celery keeps its routes, commands or events in this theme. They are no work.
/** @param {{ theme_name?: string }} one */
export const isOfBroker = (one) => /^[^.]+\._(bindings$|notices\.)/.test(one.theme_name ?? "");

// Whether the theme has no work, but the values of steps, or is the broker's.
/** @param {{ theme_name?: string }} one */
export const isInternal = (one) => Boolean(one.theme_name?.startsWith("steps.")) || isOfBroker(one);

// The newest entry of a session's history, if it has one.
/** @param {Api.SessionView} session */
export const lastCause = (session) => session.history.at(-1);

// Whether a handler has raised `Later`. It stores its session with the cause of a shutdown.
/** @param {Api.CauseView | undefined} cause */
export const isLater = (cause) => cause?.cause === "shutdown" && cause.reason.startsWith("it continues later");

// The reason with which the console and the CLI park a session. People may add to it.
export const BY_HAND = "parked by hand";

/** @param {Api.CauseView} cause */
export const isByHand = (cause) => cause.cause === "parked" && cause.reason.startsWith(BY_HAND);

// The last end of an attempt. An interrupted attempt does not count.
/** @param {Api.SessionView} session */
export const lastEnd = (session) => session.history.findLast((one) => one.cause !== "shutdown" || isLater(one));

/** @param {Api.CauseView} cause */
export const causeTitle = (cause) => (isLater(cause) ? "Postponed by its handler" : (CAUSES[cause.cause] ?? cause.cause));

// A handler that waits for a message without a timeout stores its session for this time.
const NO_TIMEOUT_MS = 3650 * 86_400_000;

/** @param {Api.SessionView} session */
export function waitsForMessage(session) {
  const last = lastCause(session);
  return last?.cause === "requested" && session.due_ms === last.last_ms + NO_TIMEOUT_MS;
}

// The title for `attempts`, which counts every delivery. If a handler has asked for them, "Attempts"
// would suggest failures.
/** @param {Api.SessionView[]} sessions */
export const attemptsTitle = (sessions) =>
  sessions.some(({ history }) => history.some(({ cause }) => cause === "requested")) ? "Deliveries" : "Attempts";

export const EMPTY_DELIVERY =
  "A session waiting for a message is delivered without messages. Its handler may mistake that for a timeout, and remove the session.";

// The reason of a history entry.
/** @param {Api.CauseView | undefined} cause */
export function reasonOf(cause) {
  if (!cause) return "";
  return cause.reason || causeTitle(cause);
}
