// The steps of a run as a waterfall: one folded line for each step, wait and child.
//
// A long run is shown in pages. Only a search reads all of its steps.

import { html, useMemo, useRef, useState } from "../vendor/preact.js";
import { axisOf } from "../app/axis.js";
import { Data, Json, decoded, written } from "../app/data.js";
import { AppliedText } from "../app/fields.js";
import { useLive, useReload } from "../app/live.js";
import { Choice, Loaded, Time } from "../app/parts.js";
import { href } from "../app/routing.js";
import { hasEnded, isStuck, linkTo, readRuns, readSteps, shortCall } from "../app/runs.js";
import { duration, exactShort, now } from "../app/time.js";
import { count, number } from "../app/words.js";
import { Forget, Rewind } from "./actions.js";
import { RunPhase } from "./lists.js";

const PAGE = 100;
const SEARCHABLE = 20; // fewer steps need no search
const CHILDREN = 10; // lines below the step that has started them
const CHILDREN_READ = 100;

/** @typedef {{ run: Api.Run, reload: () => void }} Props */

/** @param {Props} props */
export function Waterfall({ run, reload }) {
  const [text, setText] = useState("");
  const [only, setOnly] = useState("");
  const total = run.steps ?? 0;
  return html`<section aria-label="Steps">
    <div class="bar">
      <h2>Steps ${total > 0 && html`<span class="note">${number(total)}</span>`}</h2>
      ${
        (total > SEARCHABLE || text || only) &&
        html`<${Choice} label="Show" chosen=${only} choose=${setOnly} choices=${[
          ["", "All"],
          ["errors", "Errors"],
          ["slowest", "Slowest"],
        ]} />
        <${AppliedText} aria-label="Find steps" placeholder="Name, value or number" value=${text} apply=${setText} />`
      }
      ${total > 0 && html`<${Rewind} run=${run} reload=${reload} to=${0} />`}
    </div>
    ${
      text || only
        ? html`<${Matches} run=${run} reload=${reload} text=${text.toLowerCase()} only=${only} />`
        : html`<${Pages} run=${run} reload=${reload} />`
    }
  </section>`;
}

// A page of steps. At first it is the last one, and follows the run.
/** @param {Props} props */
function Pages({ run, reload }) {
  const [chosen, choose] = useState(Infinity);
  const total = run.steps ?? 0;
  const last = Math.max(total - PAGE, 0);
  const after = Math.min(chosen, last);
  const read = useRef();
  read.current = async () => ({ steps: await readSteps(run, after, PAGE), isLast: after === last });
  const live = useLive(() => read.current(), [], 0);
  useReload(live.reload, JSON.stringify([after, total, run.revision, run.phase, run.end]));
  const button = (title, to) => html`<button type="button"
    aria-disabled=${Math.min(to, last) === after} onClick=${() => choose(to < last ? to : Infinity)}>${title}</button>`;
  return html`${
    total > PAGE &&
    html`<div class="buttons pages">
      ${button("First", 0)}${button("Earlier", Math.max(after - PAGE, 0))}
      ${button("Later", after + PAGE)}${button("Last", last)}
      <span class="note" role="status">${number(after + 1)} to ${number(after + PAGE)}</span>
    </div>`
  }
    <${Loaded} live=${live}>${(page) => html`<${Lines} run=${run} reload=${reload} ...${page}
      empty=${hasEnded(run) ? "It had no steps." : "No step has completed yet."} />`}<//>`;
}

/** @param {Props & { text: string, only: string }} props */
function Matches({ run, reload, text, only }) {
  const live = useLive(() => readSteps(run), [run.end], 0);
  const found = useMemo(() => {
    const matches = (live.value ?? []).filter(
      (one) =>
        (only !== "errors" || one.error) &&
        (only !== "slowest" || one.kind === "step") &&
        (!text || String(one.number) === text || wordsOf(one).includes(text)),
    );
    return only === "slowest" ? matches.sort((a, b) => (b.took_ms ?? 0) - (a.took_ms ?? 0)) : matches;
  }, [live.value, text, only]);
  // The step with this number comes first, however many others contain the digits.
  const exact = found.filter((one) => String(one.number) === text);
  const shown = [...new Set([...exact, ...found.slice(0, PAGE)])];
  const changed = () => {
    reload();
    live.reload();
  };
  return html`<${Loaded} live=${live}>${(all) => html`<p class="note" role="status">
      ${number(found.length)} of ${count(all.length, "step")}${found.length > PAGE && `, the first ${PAGE} are shown`}.
      ${all.length !== run.steps && html` <button type="button" class="quiet" onClick=${live.reload}>Search again</button>`}
    </p>
    <${Lines} run=${run} reload=${changed} steps=${shown} isLast=${only === "errors" && !text}
      empty="No step matches." />`}<//>`;
}

/** @param {Api.Step} step */
const wordsOf = ({ name, label, error, value = null }) =>
  [name, label, error, value !== null ? written(value) : ""].join("\n").toLowerCase();

// The children that these steps have started, as far as they are still known.
/** @type {(run: Api.Run, steps: Api.Step[]) => Map<string, Api.Run>} */
function useChildren(run, steps) {
  const hasAny = steps.some((one) => one.children);
  const read = async () => {
    if (!hasAny) return [];
    const lists = [true, false].map((ended) => readRuns({ parent: run.id, ended }, CHILDREN_READ));
    // Without a history, the open ones are still of use.
    const pages = await Promise.allSettled(lists);
    return pages.flatMap((one) => (one.status === "fulfilled" ? one.value.runs.toReversed() : []));
  };
  const { value = [] } = useLive(read, [hasAny], hasAny ? 5000 : 0);
  return new Map(value.map((one) => [one.id, one]));
}

/** @param {Props & { steps: Api.Step[], isLast: boolean, empty: string }} props */
function Lines({ run, reload, steps, isLast, empty }) {
  const children = useChildren(run, steps);
  const endMs = run.ended_ms ?? now();
  const lines = steps.flatMap((step) => [
    stepLine(step, endMs, { run, reload }),
    ...childLines(step, children, run, endMs),
  ]);
  const failure = failureLine(run);
  if (failure) {
    const later = lines.findIndex((one) => one.number && one.fromMs >= failure.fromMs);
    if (isLast && (later < 0 || isStuck(run))) lines.push(failure);
    else if (later > 0 || (later === 0 && steps[0]?.number === 1)) lines.splice(later, 0, failure);
  }
  if (isLast && run.step) {
    const title = html`<b>${run.step}</b> <span class="phase running">running</span>`;
    lines.push({ key: "busy", kind: "open", title, fromMs: run.step_ms, toMs: Math.max(endMs, run.step_ms ?? 0), isWork: true });
  }
  if (!lines.length) return html`<p class="none">${empty}</p>`;
  const axis = axisOf(lines.filter((one) => one.fromMs));
  return html`<div class="cards waterfall">
    ${
      axis.firstMs &&
      html`<div class="axis note">
        <span>${exactShort(axis.firstMs)}</span>
        <span>${duration(axis.lastMs - axis.firstMs)}${axis.isShortened && ", long waits shortened"}</span>
      </div>`
    }
    <ol>${lines.map((line) => html`<${Line} key=${line.key} line=${line} place=${axis.place} />`)}</ol>
  </div>`;
}

function Line({ line, place }) {
  const [isOpen, setOpen] = useState(false);
  const { fromMs, toMs, kind, content } = line;
  const style = fromMs && { left: `${place(fromMs)}%`, width: `${place(toMs) - place(fromMs)}%` };
  const cells = html`<span class="number">${line.number}</span>
    <span class="what">${line.title}</span>
    <span class="track" aria-hidden="true">${style && html`<span style=${style}></span>`}</span>
    <span class="took">${line.took ?? (fromMs && duration(toMs - fromMs))}</span>`;
  if (!content) return html`<li class=${kind}><div class="line">${cells}</div></li>`;
  return html`<li class=${kind}>
    <details onToggle=${(event) => setOpen(event.target.open)}>
      <summary class="line">${cells}</summary>
      ${isOpen && html`<div class="content">${content}</div>`}
    </details>
  </li>`;
}

/** @type {(step: Api.Step, endMs: number, props: Props) => any} */
function stepLine(step, endMs, props) {
  const fromMs = step.begun_ms ?? 0;
  const isWork = step.kind === "step" && !/\.result$|^(as_completed|app\.results)$/.test(step.name ?? "");
  return {
    key: step.number,
    number: step.number,
    kind: step.error ? "bad" : !step.is_over ? "open" : isWork ? "work" : "wait",
    title: html`${titleOfStep(step)}${step.cluster && html` <span class="note">in ${step.cluster}</span>`}${step.error && html` <span class="error">${step.error}</span>`}`,
    fromMs,
    toMs: step.is_over ? fromMs + (step.took_ms ?? 0) : Math.max(endMs, fromMs),
    isWork,
    // A wait for other runs records only its end.
    took: step.kind === "step" && !isWork && !step.took_ms ? "" : undefined,
    content: html`<${Content} step=${step} ...${props} />`,
  };
}

/** @param {Api.Step} step */
function titleOfStep({ kind, name, label, is_over, error, message, question }) {
  if (kind === "step") {
    if (question) return html`Asked <span class="note">${question.text}</span>`;
    return html`<b>${name}</b>${label && ` ${label}`}`;
  }
  if (kind === "sleep") return is_over ? "Slept" : "Sleeping";
  if (kind === "patch") return html`Uses the new code <b>${name}</b>`;
  if (kind !== "message") return "Unknown entry, from a newer release";
  if (question?.by) return html`<b>${question.by}</b> has answered <b>${question.choice}</b>`;
  const what = question ? "an answer" : html`the message <b>${name}</b>`;
  if (!is_over || error) return html`${error ? "Waited" : "Waiting"} for ${what}`;
  if (message === undefined) return html`Stopped waiting for ${what}`;
  return question ? "Closed without a valid answer" : html`Received ${what}`;
}

/** @param {Props & { step: Api.Step }} props */
function Content({ step, run, reload }) {
  const facts = [
    step.begun_ms && html`began <${Time} ms=${step.begun_ms} />`,
    !step.is_over && step.until_ms && html`ends <${Time} ms=${step.until_ms} />`,
    step.cluster && `cluster ${step.cluster}`,
    step.task && `task ${step.task}`,
    step.worker && `worker ${step.worker}`,
  ].filter(Boolean);
  return html`${step.error && html`<pre class="error">${step.error}</pre>`}
    ${step.question ? html`<pre>${step.question.text}</pre>` : html`<${Value} of=${step} />`}
    <div class="entry">
      <p class="note">${facts.map((fact, at) => [at > 0 && " · ", fact])}</p>
      ${
        step.message !== undefined &&
        html`<${Forget} run=${run} reload=${reload} message=${step.message} name=${step.name} step=${step} />`
      }
      ${step.is_over && html`<${Rewind} run=${run} reload=${reload} to=${step.number} />`}
    </div>`;
}

// The value of a step or of a message.
export function Value({ of: { value, value_reference, value_base64 } }) {
  if (value_reference) return html`<pre>${referenceText(value_reference)}</pre>`;
  if (value_base64) return html`<${Data} chunks=${[decoded(value_base64)]} label="The message" />`;
  return value === undefined ? null : html`<pre tabindex="0"><${Json} value=${value} /></pre>`;
}

// A step that has raised has no entry, because it is done again.
/** @param {Api.Run} run */
function failureLine({ failed_step, failed_ms = 0, error, trace }) {
  if (!failed_step) return undefined;
  return {
    key: "failure",
    kind: "bad",
    title: html`<b>${failed_step}</b> <span class="error">${error}</span>`,
    fromMs: failed_ms,
    toMs: failed_ms,
    isWork: false,
    took: "failed",
    content: html`<pre tabindex="0">${trace ?? error}</pre>`,
  };
}

/** @type {(step: Api.Step, known: Map<string, Api.Run>, run: Api.Run, endMs: number) => any[]} */
function childLines({ number: at, children = [], child_count = children.length }, known, run, endMs) {
  const rank = (id) => {
    const child = known.get(id);
    return child ? Number(!isStuck(child)) : 2;
  };
  const shown = children.toSorted((a, b) => rank(a) - rank(b)).slice(0, CHILDREN);
  const lines = shown.map((id) => {
    const child = known.get(id);
    const line = { key: `${at} ${id}`, kind: "child" };
    if (!child) return { ...line, title: html`<a href=${href(["runs", id])}>run ${id}</a>` };
    const key = !child.key?.startsWith(`${run.id}-`) && child.key; // a generated one says nothing
    const call = shortCall(child);
    return {
      ...line,
      kind: `child ${isStuck(child) ? "bad" : ""}`,
      title: html`<a href=${linkTo(child)} title=${call}>${call}${key && html` <span class="note">${key}</span>`}</a><${RunPhase} run=${child} />`,
      fromMs: child.created_ms,
      toMs: Math.max(child.ended_ms ?? endMs, child.created_ms),
      isWork: false,
    };
  });
  if (child_count <= lines.length) return lines;
  const title = html`<a href=${href(["runs"], { parent: run.id })}>${number(child_count - lines.length)} more</a>`;
  return [...lines, { key: `${at} more`, kind: "child", title }];
}

/** @param {string} reference */
export const isSealed = (reference) => reference.startsWith("ritornello:sealed:");

/** @param {string} reference */
export function referenceText(reference) {
  return isSealed(reference)
    ? `Sealed. With the secret ${reference.split(":")[2]}, "ritornello runs show" shows it.`
    : `A large value: ${reference}`;
}
