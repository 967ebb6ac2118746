// Reading runs and their steps, and links to them.

import { getText, path } from "./api.js";
import { parse, written } from "./data.js";
import { href } from "./routing.js";
import { duration } from "./time.js";
import { RUN_PHASES, titleOf } from "./words.js";

const REQUESTS = 10; // for one part of a list, because a search may return many empty pages
const STEPS_MAX = 1000; // in one request
const CALL_CHARS = 60; // in the name of a task's run
const VALUES = ["args", "kwargs", "result", "value"];

/** @type {import("./filters.js").FilterTable} */
export const RUN_FILTERS = {
  function: { label: "Function", any: "all" },
  search: { label: "Search", hint: "order-1" },
  step: { label: "Failed in the step", hint: "any" },
  key: { label: "Key", isRare: true },
  group: { label: "Group", isRare: true },
  reason: { label: "Error contains", isRare: true },
  older_than: { label: "Unchanged for", isRare: true },
  parent: { label: "Started by the run", isRare: true },
  phase: { label: "Phase", choices: { "": "all", ...Object.fromEntries(Object.keys(RUN_PHASES).map((name) => [name, name])) } },
  since: {
    label: "Changed or ended",
    choices: { "": "at any time", "1h": "in the last hour", "1d": "in the last 24 hours", "7d": "in the last 7 days" },
  },
  until: { label: "Until", isRare: true },
  ended: { label: "Runs", choices: { "": "open and ended", false: "open", true: "ended" }, isRare: true },
  failed: { label: "Had a failure", choices: { "": "any", true: "yes", false: "no" }, isRare: true },
  cause: { label: "Cause", isRare: true },
};

/** @param {Api.Run} run */
export const linkTo = (run) => href(["runs", run.id], { end: run.end });

/** @param {Api.Run} run */
export const hasEnded = (run) => run.ended_ms !== undefined;

/** @param {Api.Run} run */
export const tookOf = (run) => run.ended_ms && duration(Math.max(run.ended_ms - run.created_ms, 0));

// Whether the run has stopped at its last error.
/** @param {Api.Run} run */
export const isStuck = (run) => ["failing", "parked", "failed"].includes(run.phase);

// Read an answer, and keep the digits of long numbers in the values of users.
async function getExactly(where, query) {
  const text = await getText(where, query);
  return withValues(JSON.parse(text), parse(text));
}

function withValues(found, exact) {
  for (const name of VALUES) {
    if (name in found) found[name] = exact ? exact[name] : "(nested too deeply to be shown)";
  }
  for (const name of ["steps", "messages", "runs"]) {
    if (!Array.isArray(found[name])) continue;
    found[name] = found[name].map((one, at) => withValues(one, exact?.[name][at]));
  }
  return found;
}

// The run; if there is none, the gaps of the history in which it may have ended.
/** @type {(where: string, end?: string) => Promise<{ run?: Api.Run, gaps?: object[] }>} */
export async function findRun(where, end) {
  try {
    return { run: await getExactly(where, { end }) };
  } catch (error) {
    if (error.status === 404) return { gaps: error.gaps };
    throw error;
  }
}

// The steps of a run that follow the step `after`: all of them, or `goal`.
/** @type {(run: Api.Run, after?: number, goal?: number) => Promise<Api.Step[]>} */
export async function readSteps({ id, end }, after = 0, goal = Infinity) {
  const steps = [];
  let cursor = String(after);
  do {
    const limit = Math.min(goal - steps.length, STEPS_MAX);
    const page = await getExactly(path`v1/runs/${id}/steps`, { end, cursor, limit });
    steps.push(...page.steps);
    cursor = page.cursor;
  } while (cursor && steps.length < goal);
  return steps;
}

// Up to `goal` runs of a list. There may be more if the answer has a cursor.
/** @type {(query: object, goal: number, cursor?: string | null) => Promise<Api.RunsAnswer>} */
export async function readRuns(query, goal, cursor) {
  const runs = [];
  const unsearched = [];
  for (let left = REQUESTS; ; left--) {
    const page = await getExactly("v1/runs", { ...query, cursor, limit: goal - runs.length });
    runs.push(...page.runs);
    unsearched.push(...(page.unsearched ?? []));
    cursor = page.cursor;
    if (!cursor || runs.length >= goal || left === 1) return { ...page, runs, unsearched };
  }
}

// Django's tasks: a queue is a function, and a task's path is the group of its runs.
export const isQueue = (name = "") => /^(async_)?tasks\./.test(name);

/** @param {{ function?: string, group?: string }} run */
export const taskOf = ({ function: name, group = "" }) =>
  isQueue(name) && /^[\p{L}\p{N}_]+(\.[\p{L}\p{N}_]+)+$/u.test(group) ? group : "";

// The call and the result of a task, without the records that they are stored in.
/** @param {Api.Run} run */
export function unwrapped(run) {
  const [call, result] = /** @type {any[]} */ ([run.args?.[0], run.result]);
  const isTask = isQueue(run.function) && call?.task && Array.isArray(call.args);
  return {
    ...run,
    ...(isTask && { function: call.task, args: call.args, kwargs: call.kwargs }),
    ...(isQueue(run.function) && result?.enqueued && { result: result.value }),
  };
}

// The call of a run, such as `invoice(541)`. A task has its own name, without its module.
/** @param {Api.Run} run */
export function shortCall(run) {
  const name = taskOf(run).split(".").at(-1) || run.function;
  const call = run.call ?? (run.args && callText("", unwrapped(run), written)) ?? "(…)";
  return name + call.slice(call.indexOf("("));
}

// What to call a run. The key of a task is generated, so its call says more.
/** @param {Api.Run} run */
export function nameOf(run) {
  if (!taskOf(run)) return titleOf(run);
  const signs = [...shortCall(run)];
  return signs.length > CALL_CHARS ? `${signs.slice(0, CALL_CHARS).join("")}…` : signs.join("");
}

// Write a call as in Python: `ship("order-1", express=true)`
/** @type {(name: string, call: { args?: any[], kwargs?: object }, write: (value: any) => string) => string} */
export function callText(name, { args = [], kwargs = {} }, write) {
  const named = Object.entries(kwargs).map(([key, value]) => `${key}=${write(value)}`);
  return `${name}(${[...args.map((one) => write(one)), ...named].join(", ")})`;
}
