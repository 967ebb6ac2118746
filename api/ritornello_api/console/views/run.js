// One run of a durable function: what it does, why it has failed, and what went in and out.

import { html, useEffect, useRef } from "../vendor/preact.js";
import { Data, Json, decoded, written } from "../app/data.js";
import { Subject } from "../app/dialogs.js";
import { useLive } from "../app/live.js";
import { Empty, Facts, Loaded, Time } from "../app/parts.js";
import { href } from "../app/routing.js";
import { callText, findRun, hasEnded, nameOf, readRuns, taskOf, tookOf, unwrapped } from "../app/runs.js";
import { number } from "../app/words.js";
import { Actions, FinalActions, Forget } from "./actions.js";
import { EndedSession, wasSession } from "./ended.js";
import { Doing, Gaps, RunPhase, RunTable, Trouble } from "./lists.js";
import { Output } from "./output.js";
import { Asked } from "./questions.js";
import { Queue } from "./queue.js";
import { isSealed, referenceText, Value, Waterfall } from "./waterfall.js";

const ROUNDS = 6;

// Ended runs and long ones are reloaded less often.
/** @param {Api.Run} [run] */
export const pauseFor = (run) => (run?.end ? 30_000 : (run?.steps ?? 0) > 1000 ? 10_000 : 2000);

/** @param {{ where: string, end?: string }} props */
export function RunPage({ where, end }) {
  const load = async () => {
    const found = await findRun(where, end);
    return { ...found, isSession: await wasSession(found.run) };
  };
  const live = useLive(load, [where, end], (found) => pauseFor(found?.run));
  return html`<${Loaded} live=${live}>${({ run, gaps, isSession }) =>
    run
      ? html`<${isSession ? EndedSession : Run} key=${run.id} run=${run} reload=${live.reload} />`
      : html`<${Gaps} gaps=${gaps} />
        <${Empty} title="There is no such run">
          <p>It may have ended without a history, or its history has expired or was deleted.</p>
          <p><a href=${href(["runs"])}>Show all runs</a></p>
        <//>`}<//>`;
}

/** @param {{ run: Api.Run, reload: () => void }} props */
export function Run({ run, reload }) {
  const title = nameOf(run);
  useEffect(() => {
    document.title = `${title} · ${run.function} · Ritornello`;
  }, [title]);
  // Closed questions stay on the page, so that the next one does not take their place.
  const hasAsked = useRef(false);
  hasAsked.current ||= Boolean(run.waits_for?.some((one) => one.question));
  const hasSteps = taskOf(run) ? Boolean(run.steps || run.step || run.failed_step) : run.steps !== undefined;
  const wasOpen = useRef(!hasEnded(run)).current;
  const subject = [["Function", run.function], ["Key", run.key], ["Id", run.id]];
  return html`<${Subject.Provider} value=${subject}><section>
      <p class="where"><a href=${href(["functions", run.function])}>${run.function}</a></p>
      <div class="title">
        <h1>${title}</h1>
        <${RunPhase} run=${run} />
      </div>
      <p class="why"><${Doing} run=${run} />${run.ended_ms && html`${run.failures ? "," : ""} <${Time} ms=${run.ended_ms} />`}.${
        run.phase === "ready" &&
        html` <${Queue} theme=${run.function} group=${run.group} heldBack=${run.held_back} />`
      }${run.phase === "parked" && ` It stays parked until somebody unparks${run.steps ? ", rewinds" : ""} or cancels it.`}</p>
      <${Details} run=${run} />
      <${Actions} run=${run} reload=${reload} />
    </section>
    ${run.error && html`<${Trouble} run=${run} />`}
    ${
      run.warnings &&
      html`<section>
        <h2>Warnings about the code</h2>
        ${run.warnings.map((one) => html`<p class="warning">${one}</p>`)}
      </section>`
    }
    ${hasAsked.current && html`<${Asked} id=${run.id} reload=${reload} />`}
    <${Values} run=${unwrapped(run)} />
    ${wasOpen && html`<${Output} id=${run.id} isParked=${run.phase === "parked"} />`}
    ${hasSteps && html`<${Waterfall} key=${run.id} run=${run} reload=${reload} />`}
    ${Boolean(run.messages?.length) && html`<${Unread} run=${run} reload=${reload} />`}
    <${Rounds} run=${run} />
    <${FinalActions} run=${run} reload=${reload} /><//>`;
}

/** @param {{ run: Api.Run }} props */
function Values({ run }) {
  const { result, result_reference, result_base64 } = run;
  const hasResult = result !== undefined || result_reference || result_base64 !== undefined;
  const call = run.args_reference
    ? `${taskOf(run) || run.function}(${isSealed(run.args_reference) ? "sealed" : run.args_reference})`
    : callText(run.function, run, written);
  return html`<div class="values"><section>
      <h2>Call</h2>
      ${
        run.steps !== undefined
          ? html`<pre class="box call" tabindex="0" aria-label="Call">${call}</pre>`
          : html`<p class="none">Its arguments and steps have expired, or were never kept.</p>`
      }
    </section>
    ${
      hasResult &&
      html`<section>
        <h2>Result</h2>
        ${
          result_base64 === undefined
            ? html`<pre class="box" tabindex="0" aria-label="Result">${
                result_reference ? referenceText(result_reference) : html`<${Json} value=${result} />`
              }</pre>`
            : html`<${Data} chunks=${[decoded(result_base64)]} label="The result" />`
        }
      </section>`
    }</div>`;
}

/** @param {{ run: Api.Run }} props */
function Details({ run }) {
  const link = (to, text) => text && html`<a href=${to}>${text}</a>`;
  const mayBeStored = !run.end || (run.phase === "returned" && !run.planned_ms);
  return html`<${Facts} kind="inline" rows=${[
      ["Id", run.id],
      ["Key", taskOf(run) && run.key],
      ["Started by", run.parent && link(href(["runs", run.parent]), `run ${run.parent}`)],
      taskOf(run)
        ? ["Task", link(href(["runs"], { function: run.function, group: run.group }), run.group)]
        : ["Group", link(href(["runs"], { group: run.group }), run.group)],
      run.planned_ms
        ? ["Planned for", html`<${Time} ms=${run.planned_ms} />`]
        : ["Created", html`<${Time} ms=${run.created_ms} />`],
      ["Duration", tookOf(run)],
      ["Worker", run.worker],
      ["Cancelled by", run.cancelled_by],
      ["Unknown records", run.unknown_records && `${number(run.unknown_records)}, so it cannot be repaired here`],
      ["Stored as", mayBeStored && link(href(["sessions", run.id], { as: "session" }), "raw data")],
    ].filter(([, value]) => value)} />`;
}

/** @param {{ run: Api.Run, reload: () => void }} props */
function Unread({ run, reload }) {
  return html`<section>
    <h2>${hasEnded(run) ? "Messages that it never received" : "Messages not received yet"}</h2>
    <ol class="steps">
      ${run.messages?.map(
        (one) => html`<li key=${one.number} class="next">
          <div class="entry">
            <p><b>${one.name}</b></p>
            <${Forget} run=${run} reload=${reload} message=${one.number} name=${one.name} />
          </div>
          <${Value} of=${one} />
        </li>`,
      )}
    </ol>
  </section>`;
}

// The other rounds of a schedule or of a run that restarts, and earlier runs with the same key.
/** @param {{ run: Api.Run }} props */
function Rounds({ run }) {
  const query = { function: run.function, ...(run.key ? { key: run.key } : { search: run.id }) };
  const { value } = useLive(
    () => readRuns({ ...query, ended: true }, ROUNDS),
    [run.id, run.planned_ms, run.created_ms],
    0,
  );
  const isOther = (one) => one.id !== run.id || one.ended_ms !== run.ended_ms;
  const others = value?.runs.filter((one) => isOther(one) && (run.key || one.id === run.id));
  if (!others?.length) return null;
  return html`<section>
    <div class="bar">
      <h2>${run.key ? "Other runs with this key" : "Other rounds"}</h2>
      <a href=${href(["runs"], query)}>Show all</a>
    </div>
    <${RunTable} runs=${others} />
  </section>`;
}
