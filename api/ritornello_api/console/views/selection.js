// The runs that pass a filter: how many, why they fail, and buttons to change them all.

import { html, useState } from "../vendor/preact.js";
import { change, get, may, path } from "../app/api.js";
import { Bulk } from "../app/bulk.js";
import { useLive } from "../app/live.js";
import { Dialog } from "../app/parts.js";
import { href } from "../app/routing.js";
import { findRun } from "../app/runs.js";
import { number } from "../app/words.js";
import { RunList, Trouble } from "./lists.js";

const CAUSES = 5; // shown at first
const EVERY_MS = 5000;
const REST = 30; // counting reads many runs, so the node rests that many times longer

const ACTS = {
  unpark: { verb: "Unpark", done: "unparked", text: "They continue where they stopped. If the cause is not fixed, they fail again." },
  bring_forward: { verb: "Bring forward", done: "brought forward", text: "They continue now instead of later." },
  rewind: { verb: "Rewind", done: "rewound", text: "They forget that step and all later ones, and continue at once.", isDangerous: true },
  cancel: { verb: "Cancel", done: "cancelled", text: "A function with undo steps does them first. Cancelled runs cannot be resumed.", isDangerous: true },
  start_again: { verb: "Start again", done: "started again", text: "Each gets a new run with the same arguments." },
  erase: { verb: "Erase", done: "erased", text: "They are erased with all their descendants, also from the files of the nodes. It cannot be undone.", isDangerous: true },
};

// The total and the counts by cause. Without `query`, nothing is counted.
export function useCounts(query) {
  const load = async () => {
    const beginMs = Date.now();
    return query && { ...(await get("v1/run_counts", query)), tookMs: Date.now() - beginMs };
  };
  return useLive(load, [JSON.stringify(query)], (found) => Math.max(EVERY_MS, REST * (found?.tookMs ?? 0)));
}

// Each cause links to its runs.
/** @param {{ counts: Api.RunCount[], query: any }} props */
export function Causes({ counts, query }) {
  const [most, setMost] = useState(CAUSES);
  const causes = counts.filter((one) => one.value);
  if (!causes.length) return null;
  return html`<ul class="cards causes" aria-label="Causes">
    ${causes.slice(0, most).map(({ value, count = 0, parked = 0, failing = 0, error, function: name, task }) => {
      const phases = Object.entries({ parked, failing, retried: query.ended ? 0 : count - parked - failing });
      return html`<li><a href=${href(["runs"], { ...query, function: name, ...(task && { group: task }), cause: value, ended: String(Boolean(query.ended)) })}>
        <b>${number(count)}</b>
        <span class="cause">${(task ? !query.group : !query.function) && `${task || name}: `}${value}<span class="mono note">${error}</span></span>
        <span>${phases.map(([phase, size]) => size > 0 && html` <span class="phase ${phase}">${size < count && `${number(size)} `}${phase}</span>`)}</span>
      </a></li>`;
    })}
    ${causes.length > most && html`<li><button type="button" class="quiet" onClick=${() => setMost(Infinity)}>Show all ${number(causes.length)} causes</button></li>`}
  </ul>`;
}

// The tasks of a queue that have open runs. Each links to its own page.
export function Tasks({ queue }) {
  const counts = useCounts({ function: queue, by: "group" }).value?.counts.filter((one) => one.task);
  if (!counts?.length) return null;
  return html`<section>
    <h2>Tasks with open runs</h2>
    <ul class="cards causes" aria-label="Tasks">
      ${counts.map(({ task, count, parked, failing }) => html`<li><a href=${href(["runs"], { function: queue, group: task })}>
        <b>${number(count)}</b>
        <span class="cause">${task}</span>
        <span>${Object.entries({ parked, failing }).map(([phase, size]) => size > 0 && html` <span class="phase ${phase}">${number(size)} ${phase}</span>`)}</span>
      </a></li>`)}
    </ul>
  </section>`;
}

// `children` are links beside the title.
export function Selection({ title, query, goal, empty, isCounted = true, children }) {
  const { value, reload } = useCounts(isCounted ? query : undefined);
  const [turn, setTurn] = useState(0);
  const changed = () => {
    reload();
    setTurn(turn + 1);
  };
  const example = query.cause && value?.counts[0]?.example;
  const mayChange = may("operate") && Object.entries(query).some(([name, one]) => one && name !== "ended");
  return html`<section aria-label=${title}>
    <div class="bar">
      <h2>${title} ${value && html`<span class="note total">${!value.is_complete && "at least "}${number(value.total)}</span>`}</h2>
      ${children}
    </div>
    ${value && (!example || value.counts.length > 1) && html`<${Causes} counts=${value.counts} query=${query} />`}
    ${value && mayChange && html`<${Actions} query=${query} counted=${value} after=${changed} />`}
    ${example && html`<${Example} id=${example} />`}
    <${RunList} key=${turn} query=${query} goal=${goal} empty=${empty} />
  </section>`;
}

function Example({ id }) {
  const run = useLive(() => findRun(path`v1/runs/${id}`), [id], 0).value?.run;
  return run?.error && html`<${Trouble} run=${run} isExample />`;
}

/** @param {{ query: any, counted: Api.RunCounts, after: () => void }} props */
function Actions({ query, counted: { total, counts, is_complete }, after }) {
  const [chosen, choose] = useState(/** @type {{ action: string, step?: string } | undefined} */ (undefined));
  const sum = (phase) => counts.reduce((found, one) => found + one[phase], 0);
  const close = () => {
    choose(undefined);
    after();
  };
  const button = (action, title, size, kind) =>
    size > 0 &&
    html`<button type="button" class=${kind} onClick=${() => choose({ action })}>
      ${title.replace("#", is_complete ? (size > 1 ? `these ${number(size)}` : "this run") : "all")}…
    </button>`;
  const page = ({ cursor, id }, limit, dry_run) =>
    change("POST", "v1/run_actions", { query: { ...query, ended: Boolean(query.ended), cursor, limit }, json: { ...chosen, dry_run, id } });
  const open = query.ended ? 0 : total;
  return html`<div class="buttons">
    ${button("unpark", "Unpark #", sum("parked"), query.cause && "primary")}
    ${button("bring_forward", "Retry # now", sum("failing"))}
    ${["planned", "sleeping"].includes(query.phase) && button("bring_forward", "Bring # forward", open)}
    ${button("rewind", "Rewind #", open)}
    ${button("cancel", "Cancel #", open, "danger")}
    ${button("start_again", "Start # again", total - open)}
    ${may("admin") && button("erase", "Erase #", total, "danger")}
    ${
      chosen?.action === "rewind" && !chosen.step
        ? html`<${WhichStep} choose=${(step) => choose({ ...chosen, step })} close=${close} />`
        : chosen && html`<${Bulk} act=${ACTS[chosen.action]} noun="run" page=${page} close=${close} />`
    }
  </div>`;
}

function WhichStep({ choose, close }) {
  const [step, setStep] = useState("");
  return html`<${Dialog} title="Rewind to before which step?" close=${close}>
    <label><span>Name of the step</span>
      <input autofocus spellcheck="false" onInput=${(event) => setStep(event.target.value.trim())} />
    </label>
    <div class="buttons">
      <button type="button" onClick=${close}>Close</button>
      <button type="button" class="primary" disabled=${!step} onClick=${() => choose(step)}>Count the runs</button>
    </div>
  <//>`;
}
