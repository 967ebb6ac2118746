// The runs that pass a filter: how many, why they fail, and buttons to change them all.

import { html, useRef, useState } from "../vendor/preact.js";
import { change, dryRun, get, may, path } from "../app/api.js";
import { Bulk } from "../app/bulk.js";
import { Dialog, Subject } from "../app/dialogs.js";
import { Field } from "../app/fields.js";
import { describe } from "../app/filters.js";
import { resting, useLive, useReload } from "../app/live.js";
import { Final, Time } from "../app/parts.js";
import { href } from "../app/routing.js";
import { RUN_FILTERS, findRun, linkTo, nameOf } from "../app/runs.js";
import { store, useStore } from "../app/store.js";
import { number } from "../app/words.js";
import { RunList, Traceback, Trouble } from "./lists.js";

const CAUSES = 5; // shown at first
const REST = 30; // counting reads many runs, so the node rests that many times longer
const PROBED = [20, 1000]; // runs in the pages of a dry run that decides whether an action is offered

const MISSING = "the run has ended, or no longer passes the filter";
const ACTS = {
  unpark: { verb: "Unpark", done: "unparked", missing: MISSING, text: "They continue where they stopped. If the cause is not fixed, they fail again." },
  bring_forward: { verb: "Bring forward", done: "brought forward", missing: MISSING, text: "They continue now instead of later." },
  rewind: { verb: "Rewind", done: "rewound", missing: MISSING, text: "They forget that step and all later ones, and resume immediately.", isDangerous: true },
  cancel: { verb: "Cancel", done: "cancelled", missing: MISSING, text: "Each runs its cleanup, and its children are cancelled too. Cancelled runs cannot be resumed.", isDangerous: true },
  start_again: { verb: "Start again", done: "started again", text: "Each gets a new run with the same arguments." },
  erase: { verb: "Erase", done: "erased", text: "They are erased with all their descendants, including from the nodes' files. So are the jobs that this filter names. It cannot be undone.", isDangerous: true, word: "erase" },
};

// All selections on the page reload when it changes, because a cancelled run moves to the ended ones.
const bulkActionCount = store(0);

// The total and the counts by cause. Without `query`, nothing is counted.
export function useCounts(query) {
  return useCounting(async () => query && get("v1/run_counts", query), [query]);
}

// Like `useLive`, but the longer `count` takes, the less often it is called.
/**
 * @template T
 * @param {() => Promise<T | undefined>} count
 * @param {unknown[]} inputs
 */
export function useCounting(count, inputs) {
  return useLive(count, inputs, resting(REST));
}

// The counts of sessions by phase, as counts of runs: a run that is handed back is stored, but it
// waits for a worker and not for a time.
/** @param {Api.RunCount[]} rows */
export function withHandedBack(counts, rows) {
  const handedBack = Math.min(counts.stored, rows.reduce((sum, row) => sum + (row.handed_back ?? 0), 0));
  return { ...counts, ready: counts.ready + handedBack, stored: counts.stored - handedBack };
}

// Each cause links to its runs. It is quoted, so that it selects no other cause that begins alike.
/** @param {{ counts: Api.RunCount[], query: any }} props */
export function Causes({ counts, query }) {
  const [most, setMost] = useState(CAUSES);
  const causes = counts.filter((one) => one.value);
  if (!causes.length) return null;
  return html`<ul class="cards causes" aria-label="Causes">
    ${causes.slice(0, most).map(({ value, count = 0, parked = 0, failing = 0, error, function: name, task, first_failure_ms, example }) => {
      const phases = Object.entries({ parked, failing, retried: query.ended ? 0 : count - parked - failing });
      return html`<li key=${`${name} ${task} ${value}`}><a href=${href(["runs"], { ...query, function: name, ...(task && { group: task }), cause: `"${value}"`, ended: String(Boolean(query.ended)) })}>
        <b>${number(count)}</b>
        <span class="cause">${(task ? !query.group : !query.function) && `${task || name}: `}${value}<span class="mono note">${error}</span></span>
        <span>
          ${Boolean(first_failure_ms) && html`<span class="note first">first seen <${Time} ms=${first_failure_ms} /></span>`}
          ${phases.map(([phase, size]) => size > 0 && html` <span class="phase ${phase}">${size < count && `${number(size)} `}${phase}</span>`)}
        </span>
      </a>${!query.cause && html`<${ExampleTrace} id=${example} />`}</li>`;
    })}
    ${causes.length > most && html`<li><button type="button" class="quiet" onClick=${() => setMost(Infinity)}>Show all ${number(causes.length)} causes</button></li>`}
  </ul>`;
}

function ExampleTrace({ id }) {
  const run = useExample(id);
  if (!run?.trace) return null;
  const link = html`<a href=${linkTo(run)}>Show ${nameOf(run)}</a>`;
  return html`<${Traceback} text=${run.trace} link=${link}> of an example, ${nameOf(run)}<//>`;
}

// `children` are links beside the title.
export function Selection({ title, query, goal, empty, isCounted = true, children }) {
  const { value, reload } = useCounts(isCounted ? query : undefined);
  const turn = useStore(bulkActionCount);
  useReload(reload, turn);
  const first = value?.counts[0];
  const example = useExample(query.cause && first?.example);
  const mayChange = may("operate") && Object.entries(query).some(([name, one]) => one && name !== "ended");
  const buttons = (offered) =>
    value && mayChange && !query.search && html`<${Actions} query=${query} counted=${value} offered=${offered} />`;
  const subject = describe(RUN_FILTERS, { ...query, ended: String(Boolean(query.ended)) });
  return html`<${Subject.Provider} value=${subject}><section aria-label=${title}>
    <div class="bar">
      <h2>${title} ${value && html`<span class="note total">${!value.is_complete && "at least "}${number(value.total)}</span>`}</h2>
      ${children}
    </div>
    ${value && html`<${Causes} counts=${value.counts} query=${query} />`}
    <div class="buttons">${buttons(["unpark", "bring_forward", "rewind", "start_again"])}</div>
    ${first && mayChange && query.search && html`<${Exactly} query=${query} />`}
    ${query.cause && example?.error && html`<${Trouble} run=${example} isExample />`}
    <${RunList} turn=${turn} query=${query} goal=${goal} empty=${empty} />
    <${Final}>${buttons(["cancel", may("admin") && "erase"])}<//>
  </section><//>`;
}

// The last example stays while the next one is loaded, because the page would jump.
function useExample(id) {
  const last = useRef();
  const { value } = useLive(async () => (id ? findRun(path`v1/runs/${id}`) : { run: undefined }), [id], 0);
  if (value) last.current = value.run;
  return last.current;
}

// A search for `customer-7` also finds `customer-70`, so it must not choose the runs to change.
function Exactly({ query: { search, ...query } }) {
  const link = (name) => html`<a href=${href(["runs"], { ...query, [name]: search })}>${name}</a>`;
  return html`<p class="note">For bulk actions, choose exactly this ${link("key")} or ${link("group")}.</p>`;
}

// Whether an action would change any of the runs. The server skips runs for many reasons, so only a
// dry run can tell. `hasFailedStep` says that a run can be rewound although it has completed no step.
async function wouldChange(action, query, hasFailedStep) {
  const isRewind = action === "rewind";
  let page = { cursor: undefined, id: undefined, count: 0, effects: {} };
  for (const limit of PROBED) {
    page = await dryRun("v1/run_actions", { ...query, cursor: page.cursor, limit }, { action, id: page.id, ...(isRewind && { to: 0 }) });
    const hasWork = !isRewind || hasFailedStep || Object.keys(page.effects).length > 0;
    if (page.count > 0 && hasWork) return true;
    if (!page.cursor) return false;
  }
  return true;
}

// A button for each of the `offered` actions that has runs to change.
/** @param {{ query: any, counted: Api.RunCounts, offered: (string | false)[] }} props */
function Actions({ query: given, counted: { total, counts, is_complete }, offered }) {
  const [chosen, choose] = useState(/** @type {{ action: string, step?: string } | undefined} */ (undefined));
  const query = { ...given, ended: Boolean(given.ended) };
  const sum = (phase) => counts.reduce((found, one) => found + one[phase], 0);
  const open = query.ended ? 0 : total;
  const hasFailedStep = counts.some((one) => one.step);
  const close = () => {
    choose(undefined);
    bulkActionCount.set(bulkActionCount.value + 1);
  };

  const button = (action, title, size, kind) =>
    size > 0 &&
    offered.includes(action) &&
    html`<button type="button" class=${kind} onClick=${() => choose({ action })}>
      ${title.replace("#", is_complete ? (size > 1 ? `these ${number(size)}` : "this run") : "all")}…
    </button>`;
  const probed = (action, title, size, kind) =>
    size > 0 &&
    offered.includes(action) &&
    html`<${IfPossible} action=${action} query=${query} hasFailedStep=${hasFailedStep} counts=${counts}>
      ${button(action, title, size, kind)}
    <//>`;
  const page = ({ cursor, id }, limit, dry_run) =>
    change("POST", "v1/run_actions", { query: { ...query, cursor, limit }, json: { ...chosen, dry_run, id } });

  return html`${button("unpark", "Unpark #", sum("parked"), query.cause && "primary")}
    ${button("bring_forward", "Retry # now", sum("failing"))}
    ${["planned", "sleeping"].includes(query.phase) && button("bring_forward", "Bring # forward", open)}
    ${probed("rewind", "Rewind #", open)}
    ${probed("start_again", "Start # again", total - open)}
    ${probed("cancel", "Cancel #", open, "danger")}
    ${button("erase", "Erase #", total, "danger")}
    ${
      chosen?.action === "rewind" && !chosen.step
        ? html`<${WhichStep} choose=${(step) => choose({ ...chosen, step })} close=${close} />`
        : chosen && html`<${Bulk} act=${ACTS[chosen.action]} noun="run" page=${page} close=${close} />`
    }`;
}

// Shows its children if `wouldChange`. It asks again only when the counts change.
function IfPossible({ action, query, hasFailedStep, counts, children }) {
  const probe = useRef();
  probe.current = () => wouldChange(action, query, hasFailedStep);
  const { value, error, reload } = useLive(() => probe.current(), [action, query], 0);
  useReload(reload, JSON.stringify(counts));
  return (value ?? Boolean(error)) ? children : null; // after an error, the dialog explains it
}

function WhichStep({ choose, close }) {
  const [step, setStep] = useState("");
  const button = html`<button type="button" class="primary" disabled=${!step} onClick=${() => choose(step)}>Count the runs</button>`;
  return html`<${Dialog} title="Rewind to before which step?" close=${close} leave="Close" buttons=${button}>
    <${Field} label="Step name">
      <input autofocus spellcheck="false" onInput=${(event) => setStep(event.target.value.trim())} />
    <//>
  <//>`;
}
