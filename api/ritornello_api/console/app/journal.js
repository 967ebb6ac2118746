// The journal of a durable function: its call, then the recorded answers to its steps, sleeps and
// messages.
//
//     {"function": "ship", "args": ["order-1"], "kwargs": {}}
//     {"n": 1, "step": "label_for", "value": "L-17", "at": 1790000000000, "took": 12}
//     {"n": 1, "step": "charge", "error": {"types": ["bank.Declined", ...], "text": "no funds"}}
//     {"n": 2, "sleep": 1790000000000}
//     {"n": 3, "wait": "paid", "until": 1790000000000}
//     {"n": 3, "receive": "paid", "message": 0}
//     {"rewind": 3}                               only the first three records count
//
// `sdk/ritornello/functions/core/records.py` describes all records.

import { decoded, parse, textOf } from "./data.js";

const FORMAT = "format 6"; // the `n` of a record that only keeps earlier workers away
export const ENDED = "ritornello.ended"; // the cluster reports the end of another run

const isObject = (value) => typeof value === "object" && value !== null;

// The call and the timeline of a run, or null if the chunks are not a journal. Steps and messages
// are listed where their answer was recorded, sleeps where they began, and open waits come last. So
// the entries have the same numbers as in `ritornello runs show`.
export function journalOf(chunks, messages) {
  const [call, ...records] = chunks.map((one) => parse(textOf(one) ?? ""));
  if (typeof call?.function !== "string" || !records.every(isObject)) return null;
  const found = new Map(); // entries by place; by record if the record has no place
  const forgotten = new Set(); // numbers of forgotten messages
  const slow = new Map(); // steps that take long and are not done yet, by task
  let trouble; // the error of the last failed attempt
  let awaits = ""; // the other runs that the function waits for
  let line = ""; // where a task waits for a lock or for I/O
  const names = new Map((messages ?? []).map((one) => [one.number, one.name]));
  for (const one of kept(records)) {
    trouble = one.trouble ?? trouble;
    slow.delete(one.task);
    line = one.line ?? "";
    if (one.n === FORMAT) continue;
    if (!line) awaits = one.awaits ?? "";
    if (one.receive !== undefined) one.receive = names.get(one.message) ?? one.receive; // of several
    if (one.begun) slow.set(one.task, one.begun);
    if (one.forget !== undefined) forgotten.add(one.forget);
    const place = one.of ?? one.n;
    const key = place ? `${one.task ?? ""}:${place}` : one;
    const before = found.get(key);
    if (before && one.of) before.name = one.name ?? before.name;
    else if (before?.sleep && !one.cancelled) continue; // a second record only says that the sleep is over
    else if (one.n || (one.name ?? one.patch) !== undefined) found.set(key, entryOf(one, before));
  }
  const busy = [...slow.values()].join(", ");
  return { call, entries: numbered([...found.values()]), forgotten, busy, trouble, awaits, line };
}

// The records that no rewind has dropped, each with its worker and its position (`end`, from 1).
function kept(records) {
  let found = [];
  let worker;
  records.forEach((one, at) => {
    worker = one.worker ?? worker;
    if (one.rewind === undefined) found.push({ ...one, worker, end: at + 1 });
    else found = found.filter(({ end, forget }) => end <= one.rewind || forget !== undefined);
  });
  return found;
}

// If a place has two records, the last record counts, and the first says when the entry began.
function entryOf(one, before) {
  const { begin, beginMs, until, name } = before ?? {
    begin: one.end,
    beginMs: one.at,
    until: one.until ?? one.sleep,
    name: one.name,
  };
  return { ...one, begin, beginMs, until, name };
}

// Number the entries. The `end` of an entry becomes the number of records to keep in a rewind to it.
function numbered(entries) {
  const isOpen = ({ wait }) => Number(wait !== undefined);
  entries.sort((a, b) => isOpen(a) - isOpen(b) || a.end - b.end);
  let end = 0;
  entries.forEach((one, at) => {
    end = Math.max(end, one.end);
    Object.assign(one, { number: at + 1, end });
  });
  return entries;
}

// Questions to people are messages: see `sdk/ritornello/functions/core/questions.py`.
export const QUESTION = "ritornello.question";
export const isAnswer = (name) => name?.startsWith("ritornello.answer.");

// The fields of the message with this number, if its name fits. Unlike the journal, a message cannot
// be changed.
function fieldsOf(messages, number, fits) {
  const found = messages.find((one) => one.number === number && fits(one.name));
  return (found && parse(textOf(decoded(found.data)) ?? "")) ?? {};
}

export const questionIn = (messages, number) =>
  fieldsOf(messages, number, (name) => name === QUESTION);

// The choice and its author in a message with this name. Undefined unless the choice was offered.
export function answerIn(messages, number, name) {
  const { choice, by } = fieldsOf(messages, number, (one) => one === name);
  const { choices } = questionIn(messages, Number(name.split(".").at(-1)));
  const counts = typeof by === "string" && Array.isArray(choices) && choices.includes(choice);
  return counts ? { choice, by } : undefined;
}

// The entry that asked the question to which a message with this name is the answer, if any.
export const askingOf = (entries, name) =>
  entries.find((one) => one.step === "app.ask" && `ritornello.answer.${one.value?.question}` === name);

// Write a call as in Python: `ship("order-1", express=true)`
export function callText(call, write) {
  if (typeof call.args === "string") return `${call.function}(${call.args})`; // large arguments
  const named = Object.entries(call.kwargs ?? {}).map(([name, value]) => `${name}=${write(value)}`);
  return `${call.function}(${[...(call.args ?? []).map((one) => write(one)), ...named].join(", ")})`;
}
