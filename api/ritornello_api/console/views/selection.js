// The runs that pass a filter: how many, why they fail, and buttons to change them all.

import { html, useState } from "../vendor/preact.js";
import { change, get, may, path } from "../app/api.js";
import { Bulk } from "../app/bulk.js";
import { useLive } from "../app/live.js";
import { Dialog, Final, Time } from "../app/parts.js";
import { href } from "../app/routing.js";
import { findRun } from "../app/runs.js";
import { number } from "../app/words.js";
import { RunList, Trouble } from "./lists.js";

const CAUSES = 5; // shown at first
const EVERY_MS = 5000;
const REST = 30; // counting reads many runs, so the node rests that many times longer

const MISSING = "the run has ended, or no longer passes the filter";
const ACTS = {
  unpark: { verb: "Unpark", done: "unparked", missing: MISSING, text: "They continue where they stopped. If the cause is not fixed, they fail again." },
  bring_forward: { verb: "Bring forward", done: "brought forward", missing: MISSING, text: "They continue now instead of later." },
  rewind: { verb: "Rewind", done: "rewound", missing: MISSING, text: "They forget that step and all later ones, and resume immediately.", isDangerous: true },
  cancel: { verb: "Cancel", done: "cancelled", missing: MISSING, text: "A function with undo steps runs them first. Cancelled runs cannot be resumed.", isDangerous: true },
  start_again: { verb: "Start again", done: "started again", text: "Each gets a new run with the same arguments." },
  erase: { verb: "Erase", done: "erased", text: "They are erased with all their descendants, including from the nodes' files. It cannot be undone.", isDangerous: true, word: "erase" },
};

// The total and the counts by cause. Without `query`, nothing is counted.
export function useCounts(query) {
  return useCounting(async () => query && get("v1/run_counts", query), [JSON.stringify(query)]);
}

// Like `useLive`, but the longer `count` takes, the less often it is called.
/**
 * @template T
 * @param {() => Promise<T | undefined>} count
 * @param {unknown[]} inputs
 */
export function useCounting(count, inputs) {
  const load = async () => {
    const beginMs = Date.now();
    const counted = await count();
    return counted && { ...counted, tookMs: Date.now() - beginMs };
  };
  return useLive(load, inputs, (found) => Math.max(EVERY_MS, REST * (found?.tookMs ?? 0)));
}

// The counts of sessions by phase, as counts of runs: a run that is handed back is stored, but it
// waits for a worker and not for a time.
/** @param {Api.RunCount[]} rows */
export function withHandedBack(counts, rows) {
  const handedBack = Math.min(counts.stored, rows.reduce((sum, row) => sum + (row.handed_back ?? 0), 0));
  return { ...counts, ready: counts.ready + handedBack, stored: counts.stored - handedBack };
}

// Each cause links to its runs.
/** @param {{ counts: Api.RunCount[], query: any }} props */
export function Causes({ counts, query }) {
  const [most, setMost] = useState(CAUSES);
  const causes = counts.filter((one) => one.value);
  if (!causes.length) return null;
  return html`<ul class="cards causes" aria-label="Causes">
    ${causes.slice(0, most).map(({ value, count = 0, parked = 0, failing = 0, error, function: name, task, first_failure_ms }) => {
      const phases = Object.entries({ parked, failing, retried: query.ended ? 0 : count - parked - failing });
      return html`<li><a href=${href(["runs"], { ...query, function: name, ...(task && { group: task }), cause: value, ended: String(Boolean(query.ended)) })}>
        <b>${number(count)}</b>
        <span class="cause">${(task ? !query.group : !query.function) && `${task || name}: `}${value}<span class="mono note">${error}</span></span>
        <span>
          ${Boolean(first_failure_ms) && html`<span class="note first">first seen <${Time} ms=${first_failure_ms} /></span>`}
          ${phases.map(([phase, size]) => size > 0 && html` <span class="phase ${phase}">${size < count && `${number(size)} `}${phase}</span>`)}
        </span>
      </a></li>`;
    })}
    ${causes.length > most && html`<li><button type="button" class="quiet" onClick=${() => setMost(Infinity)}>Show all ${number(causes.length)} causes</button></li>`}
  </ul>`;
}

// `children` are links beside the title.
export function Selection({ title, query, goal, empty, isCounted = true, children }) {
  const { value, reload } = useCounts(isCounted ? query : undefined);
  const [turn, setTurn] = useState(0);
  const changed = () => {
    reload();
    setTurn(turn + 1);
  };
  const first = value?.counts[0];
  const areTasks = value?.counts.every((one) => one.task);
  const example = useExample(query.cause || areTasks ? first?.example : undefined);
  // Most tasks have no steps, so there is nothing to rewind.
  const hasSteps = !areTasks || Boolean(example?.steps) || value?.counts.some((one) => one.step);
  const mayChange = may("operate") && Object.entries(query).some(([name, one]) => one && name !== "ended");
  const buttons = (offered) =>
    value && mayChange && !query.search && html`<${Actions} query=${query} counted=${value} offered=${offered} after=${changed} />`;
  return html`<section aria-label=${title}>
    <div class="bar">
      <h2>${title} ${value && html`<span class="note total">${!value.is_complete && "at least "}${number(value.total)}</span>`}</h2>
      ${children}
    </div>
    ${value && html`<${Causes} counts=${value.counts} query=${query} />`}
    <div class="buttons">${buttons(["unpark", "bring_forward", hasSteps && "rewind", "start_again"])}</div>
    ${first && mayChange && query.search && html`<${Exactly} query=${query} />`}
    ${query.cause && example?.error && html`<${Trouble} run=${example} isExample />`}
    <${RunList} key=${turn} query=${query} goal=${goal} empty=${empty} />
    <${Final}>${buttons(["cancel", may("admin") && "erase"])}<//>
  </section>`;
}

const useExample = (id) => useLive(async () => (id ? (await findRun(path`v1/runs/${id}`)).run : undefined), [id], 0).value;

// A search for `customer-7` also finds `customer-70`, so it must not choose the runs to change.
function Exactly({ query: { search, ...query } }) {
  const link = (name) => html`<a href=${href(["runs"], { ...query, [name]: search })}>${name}</a>`;
  return html`<p class="note">For bulk actions, choose exactly this ${link("key")} or ${link("group")}.</p>`;
}

// A button for each of the `offered` actions that has runs to change.
/** @param {{ query: any, counted: Api.RunCounts, offered: (string | false)[], after: () => void }} props */
function Actions({ query, counted: { total, counts, is_complete }, offered, after }) {
  const [chosen, choose] = useState(/** @type {{ action: string, step?: string } | undefined} */ (undefined));
  const sum = (phase) => counts.reduce((found, one) => found + one[phase], 0);
  const close = () => {
    choose(undefined);
    after();
  };
  const button = (action, title, size, kind) =>
    size > 0 &&
    offered.includes(action) &&
    html`<button type="button" class=${kind} onClick=${() => choose({ action })}>
      ${title.replace("#", is_complete ? (size > 1 ? `these ${number(size)}` : "this run") : "all")}…
    </button>`;
  const page = ({ cursor, id }, limit, dry_run) =>
    change("POST", "v1/run_actions", { query: { ...query, ended: Boolean(query.ended), cursor, limit }, json: { ...chosen, dry_run, id } });
  const open = query.ended ? 0 : total;
  return html`${button("unpark", "Unpark #", sum("parked"), query.cause && "primary")}
    ${button("bring_forward", "Retry # now", sum("failing"))}
    ${["planned", "sleeping"].includes(query.phase) && button("bring_forward", "Bring # forward", open)}
    ${button("rewind", "Rewind #", open)}
    ${button("start_again", "Start # again", total - open)}
    ${button("cancel", "Cancel #", open, "danger")}
    ${button("erase", "Erase #", total, "danger")}
    ${
      chosen?.action === "rewind" && !chosen.step
        ? html`<${WhichStep} choose=${(step) => choose({ ...chosen, step })} close=${close} />`
        : chosen && html`<${Bulk} act=${ACTS[chosen.action]} noun="run" page=${page} close=${close} />`
    }`;
}

function WhichStep({ choose, close }) {
  const [step, setStep] = useState("");
  return html`<${Dialog} title="Rewind to before which step?" close=${close}>
    <label><span>Step name</span>
      <input autofocus spellcheck="false" onInput=${(event) => setStep(event.target.value.trim())} />
    </label>
    <div class="buttons">
      <button type="button" onClick=${close}>Close</button>
      <button type="button" class="primary" disabled=${!step} onClick=${() => choose(step)}>Count the runs</button>
    </div>
  <//>`;
}
