// A table of functions. Below a queue of Django, each of its tasks has a row like a function.

import { html } from "../vendor/preact.js";
import { useLive } from "../app/live.js";
import { Phase, Time } from "../app/parts.js";
import { href } from "../app/routing.js";
import { readRuns, taskOf } from "../app/runs.js";
import { number, short } from "../app/words.js";
import { useCounts, withHandedBack } from "./selection.js";

const COUNTS_MAX = 1000; // in an answer
const ENDED = 100;

// Title, phase of the sessions, phase of the runs, and whether the column is shown on a phone.
/** @type {[string, "parked" | "failing" | "ready" | "active" | "stored", string, boolean][]} */
const COLUMNS = [
  ["Parked", "parked", "parked", true],
  ["Retrying", "failing", "failing", true],
  ["Due", "ready", "ready", true],
  ["Running", "active", "running", false],
  ["For later", "stored", "", false],
];

// Whether a function is sealed, and what keeps it from working.
/** @param {{ of: Api.FunctionAnswer }} props */
export function State({ of: { declaration, paused, worker_count, schedule } }) {
  return html`${declaration.sealed && html`<span class="phase">sealed</span> `}${
    paused && html`<${Phase} name="paused" /> `
  }${!worker_count && html`<span class="phase idle">no worker</span> `}${
    schedule?.failing && html`<span class="phase failed">schedule failing</span>`
  }`;
}

const useRowsIn = (phase, isNeeded) => useCounts(isNeeded ? { phase } : undefined).value?.counts ?? [];

/** @param {{ functions: Api.FunctionAnswer[] }} props */
export function FunctionTable({ functions }) {
  const hasStored = functions.some((one) => !one.tasks && one.counts.stored);
  const rows = [...useRowsIn("ready", hasStored), ...useRowsIn("failing", hasStored)];
  return html`<div class="scroll">
    <table>
      <thead>
        <tr>
          <th>${functions.some((one) => one.tasks) ? "Name" : "Function"}</th>
          ${COLUMNS.map(([title, , , isNarrow]) => html`<th class="right ${isNarrow ? "" : "wide"}">${title}</th>`)}
          <th class="right wide">Workers</th>
          <th class="right wide">Next scheduled</th>
        </tr>
      </thead>
      <tbody>${functions.map((one) => html`<${one.tasks ? Queue : Row} key=${one.name} one=${one} rows=${rows} />`)}</tbody>
    </table>
  </div>`;
}

/** @param {{ one: Api.FunctionAnswer }} props */
function Queue({ one: queue }) {
  const { value } = useCounts({ function: queue.name }); // by cause, which is fast for parked runs
  return html`<${Row} one=${queue} rows=${value?.counts} />
    <${Tasks} queue=${queue.name} seen=${queue.tasks} value=${value} />`;
}

const sumOf = (counts, field) => counts.reduce((sum, count) => sum + (count[field] ?? 0), 0);

// The counts of sessions by phase, with the stored ones split by what their runs wait for.
/** @param {Api.RunCount[]} rows */
function ofRuns(sessionCounts, rows) {
  const counts = withHandedBack(sessionCounts, rows);
  const failing = Math.min(counts.stored, sumOf(rows, "failing"));
  return { ...counts, failing, stored: counts.stored - failing };
}

/** @param {{ one: Api.FunctionAnswer, rows?: Api.RunCount[] }} props */
function Row({ one, rows = [] }) {
  const counts = ofRuns(one.counts, rows.filter((row) => row.function === one.name));
  return html`<tr>
      <th scope="row">
        <a href=${href(["functions", one.name])}>${one.name}</a>
        ${one.tasks && html` <span class="note">queue</span>`} <${State} of=${one} />
        ${!one.tasks && html`<div class="note doc">${one.declaration.doc}</div>`}
      </th>
      <${Counts} counts=${counts} query=${{ function: one.name }} />
      <td class="right wide">${one.worker_count}</td>
      <td class="right wide">${one.schedule?.at_ms && html`<${Time} ms=${one.schedule.at_ms} />`}</td>
    </tr>`;
}

// Without `counts`, the cells are empty.
function Counts({ counts, query }) {
  return COLUMNS.map(([, field, phase, isNarrow]) => {
    const value = counts?.[field];
    const kind = ["parked", "failing"].includes(field) ? `phase ${field}` : "";
    return html`<td class="right ${isNarrow ? "" : "wide"} ${value ? "" : "zero"}">
      ${value ? html`<a class=${kind} href=${href(["runs"], { ...query, phase })}>${short(value)}</a>` : value}
    </td>`;
  });
}

// The tasks that the node has `seen`, and those with open runs. A node that restarts forgets what it
// has seen, so the last ended runs count too.
/** @param {{ queue: string, seen: string[], value?: Api.RunCounts }} props */
function Tasks({ queue, seen, value }) {
  const counts = value?.counts.filter((one) => one.task) ?? [];
  const ended = useLive(() => readRuns({ function: queue, ended: true }, ENDED), [queue], 0).value?.runs ?? [];
  const tasks = [...new Set([...seen, ...counts.map((one) => one.task ?? ""), ...ended.map(taskOf)])].filter(Boolean).sort();
  const isComplete = value?.is_complete && value.counts.length < COUNTS_MAX;
  return html`${tasks.map((task) => {
    const own = counts.filter((one) => one.task === task);
    const fields = ["count", "parked", "ready", "running", "handed_back"];
    const [all, parked, ready, active, handedBack] = fields.map((field) => sumOf(own, field));
    const query = { function: queue, group: task };
    return html`<tr key=${task} class="task">
      <th scope="row">
        <a href=${href(["runs"], query)}>${task.split(/(?<=\.)/).map((part) => html`${part}<wbr />`)}</a>
        ${handedBack > 0 && html` <span class="phase idle">${number(handedBack)} without a compatible worker</span>`}
      </th>
      <${Counts} query=${query} counts=${value && ofRuns({ parked, ready, active, stored: all - parked - ready - active }, own)} />
      <td class="wide" colspan="2"></td>
    </tr>`;
  })}
  ${value && !isComplete && html`<tr class="task"><td class="note" colspan="8">These tasks have more runs than could be counted.</td></tr>`}`;
}
