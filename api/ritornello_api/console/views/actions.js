// Buttons that change a run, and dialogs that say first what will happen.

import { html, useState } from "../vendor/preact.js";
import { change, may, path } from "../app/api.js";
import { Confirm, Dialog } from "../app/dialogs.js";
import { useLive } from "../app/live.js";
import { Act, Final, Loaded } from "../app/parts.js";
import { consequences } from "../app/repairs.js";
import { hasEnded, isStuck, nameOf, readSteps, taskOf } from "../app/runs.js";
import { Send } from "./messages.js";

// What it does to bring a run forward, by its phase.
const EARLIER = {
  planned: "It starts now instead of later.",
  failing: "It is retried now instead of later.",
  sleeping: "Its sleep ends now instead of later.",
};

/** @param {{ run: Api.Run, reload: () => void }} props */
export function Actions({ run, reload }) {
  const [isSending, setSending] = useState(false);
  const close = () => {
    setSending(false);
    reload();
  };
  const { id, phase } = run;
  const name = nameOf(run);
  if (hasEnded(run) || !may("call")) return null;
  const awaited = run.waits_for?.find((one) => one.kind === "message" && !one.question)?.name;
  const isPlainTask = taskOf(run) && !run.steps;
  const sleeps = phase === "waiting" && run.waits_for?.some((one) => one.kind === "sleep");
  const effect = EARLIER[sleeps ? "sleeping" : phase];
  const due = (verb) => ({
    act: () => change("POST", path`v1/runs/${id}/${verb}`),
    kind: isStuck(run) ? "primary" : "",
    done: `${name} is due now`,
    after: reload,
  });
  // As text/plain, a number would stay text.
  const send = (message, text) => change("POST", path`v1/runs/${id}/messages/${message}`, { body: new Blob([text]) });
  return html`<div class="buttons">
    ${phase === "parked" && may("operate") && html`<${Act} ...${due("unpark")}>Unpark<//>`}
    ${
      effect &&
      may("operate") &&
      html`<${Confirm} question=${`Bring ${name} forward?`} verb="Bring forward" text=${effect}
        ...${due("bring_forward")}>Bring forward…<//>`
    }
    ${
      !isPlainTask &&
      html`<button type="button" class=${awaited && !isStuck(run) ? "primary" : ""}
        onClick=${() => setSending(true)}>Send ${awaited ?? "a message"}…</button>`
    }
    ${isSending && html`<${Send} to=${name} awaited=${awaited} send=${send} close=${close} />`}
  </div>`;
}

/** @param {{ run: Api.Run, reload: () => void }} props */
export function FinalActions({ run, reload }) {
  const [isCancelling, setCancelling] = useState(false);
  const close = () => {
    setCancelling(false);
    reload();
  };
  const mayCancel = may("operate") && !hasEnded(run);
  return html`<${Final}>
    ${mayCancel && html`<button type="button" class="danger" onClick=${() => setCancelling(true)}>Cancel the run…</button>`}
    ${mayCancel && isCancelling && html`<${Cancel} run=${run} close=${close} />`}
    ${may("admin") && hasEnded(run) && html`<${Delete} run=${run} reload=${reload} />`}
    ${may("admin") && html`<${Erase} run=${run} reload=${reload} />`}
  <//>`;
}

// A round has only its history. The run that it belongs to may still be open.
/** @param {{ run: Api.Run, reload: () => void }} props */
function Delete({ run, reload }) {
  const isRound = run.planned_ms !== undefined || run.phase === "restarted";
  const where = path`v1/runs/${run.id}`;
  const text = isRound
    ? "This deletes all rounds of the run that have ended"
    : "This deletes its arguments, its steps, its result and its history";
  return html`<${Confirm} kind="danger" verb="Delete" done="Deleted" after=${reload}
      question=${`Delete ${isRound ? "the history of " : ""}${nameOf(run)}?`}
      text=${`${text}, on all nodes. It cannot be undone.`}
      act=${() => change("DELETE", isRound ? `${where}/history` : where)}
      >Delete ${isRound ? "its history" : "the run"}…<//>`;
}

/** @param {{ run: Api.Run, reload: () => void }} props */
function Erase({ run, reload }) {
  return html`<${Confirm} kind="danger" verb="Erase" done="Erased" after=${reload}
    question=${`Erase ${nameOf(run)}?`}
    text="This erases the run with all its rounds and descendants, including from the nodes' files. Open runs end immediately, without undo steps. It cannot be undone."
    act=${() => change("POST", path`v1/runs/${run.id}/erase`)}>Erase the run…<//>`;
}

/** @param {{ run: Api.Run, close: () => void }} props */
function Cancel({ run, close }) {
  const isSchedule = run.key === "schedule" && run.planned_ms !== undefined;
  const button = (kind, json, text) => html`<${Act} kind=${kind} after=${close} done="Cancelled"
    act=${() => change("POST", path`v1/runs/${run.id}/cancel`, { json })}>${text}<//>`;
  const buttons = [button("danger", { force: true }, "End immediately"), button("primary danger", {}, "Cancel the run")];
  return html`<${Dialog} title=${`Cancel ${nameOf(run)}?`} close=${close} leave="Keep it" buttons=${buttons}>
    <p>The run finishes its current step, cancels its children, and cleans up. Ending it immediately skips all that.${
      isSchedule && " This ends only a round that has begun. To stop the schedule, pause the function."
    }</p>
  <//>`;
}

/** @param {{ run: Api.Run, reload: () => void, to: number }} props */
export function Rewind({ run, reload, to }) {
  const place = to ? `step ${to}` : "the start";
  return html`<${Repair} run=${run} reload=${reload} action="rewind" fields=${{ to }}
    question=${`Rewind to ${place}?`} verb="Rewind" done=${`Rewound to ${place}`}
    text=${`The run forgets everything after ${place}, and resumes from there immediately.`}
    dropped=${() => readSteps(run, to)}>Rewind to ${place}…<//>`;
}

// `step` is the step that has received the message, if there is one.
/** @param {{ run: Api.Run, reload: () => void, message: number, name: string, step?: Api.Step }} props */
export function Forget({ run, reload, message, name, step }) {
  const what = step?.question ? "answer" : "message";
  const title = step?.question ? "Forget the answer" : `Forget the message ${name}`;
  const effect = step ? `forgets this ${what} and everything after it` : "will not receive this message";
  return html`<${Repair} run=${run} reload=${reload} action="forget" fields=${{ message, unpark: true }}
    question=${`${title}?`} verb="Forget" done="Forgotten" label=${`${title}…`}
    text=${`The run ${effect}, and ${step?.question ? "asks again" : "continues"}.`}
    dropped=${async () => (step ? readSteps(run, step.number) : [])}>Forget…<//>`;
}

function Repair({ run, reload, action, fields, text, dropped, children, ...rest }) {
  if (!may("operate") || hasEnded(run) || run.unknown_records) return null;
  // A running run changes all the time.
  const isHeld = run.phase === "running";
  const json = { ...fields, if_revision: isHeld ? undefined : run.revision };
  return html`<${Confirm} kind="quiet" ...${rest}
    act=${() => change("POST", path`v1/runs/${run.id}/${action}`, { json }).finally(reload)}
    text=${html`<${Outlook} text=${text} isHeld=${isHeld} dropped=${dropped} />`}>${children}<//>`;
}

// The consequences of a repair. The steps are only read here, when the dialog is open.
function Outlook({ text, isHeld, dropped }) {
  const live = useLive(dropped, [], 0);
  return html`<p>${text}</p>
    <${Loaded} live=${live}>${(steps) => html`<ul class="follows">
      ${isHeld && html`<li>Its worker is told to stop.</li>`}
      ${consequences(steps).map((one) => html`<li>${one}</li>`)}
    </ul>`}<//>`;
}
