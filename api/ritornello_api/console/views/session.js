// One session: what it does, why it is stuck, and buttons to repair it.

import { html, useEffect, useMemo, useRef, useState } from "../vendor/preact.js";
import { change, find, may, path } from "../app/api.js";
import { Data, decoded } from "../app/data.js";
import { Confirm, Dialog, Subject } from "../app/dialogs.js";
import { errorOf, failuresOf, isErrorOf, isFailure, readStoredError, troubleOf } from "../app/failures.js";
import { Field } from "../app/fields.js";
import { useLive } from "../app/live.js";
import { Act, Empty, Facts, Final, Loaded, Phase, Time } from "../app/parts.js";
import { href, route } from "../app/routing.js";
import { findRun, hasEnded } from "../app/runs.js";
import { useStore } from "../app/store.js";
import { durationAdvice, exact, now, parseDuration } from "../app/time.js";
import {
  BY_HAND,
  EMPTY_DELIVERY,
  attemptsTitle,
  bytes,
  causeTitle,
  count,
  isByHand,
  isLater,
  lastCause,
  lastEnd,
  reasonOf,
  themeOf,
  titleOf,
  waitsForMessage,
} from "../app/words.js";
import { callOf } from "./celery.js";
import { EndedSession, wasSession } from "./ended.js";
import { Traceback } from "./lists.js";
import { Messages, Send } from "./messages.js";
import { Output } from "./output.js";
import { Queue } from "./queue.js";
import { Example } from "./reasons.js";
import { Run, pauseFor } from "./run.js";

const PRIORITY_MAX = 65_535;
const TAKEN = "This takes the session from its worker, whose code may keep running, but can no longer save progress.";

// A change of an active session needs its holder's epoch.
/** @param {Api.SessionView} session */
const heldEpoch = (session) => (session.phase === "active" ? session.epoch : undefined);

// Headers that refuse a change if the session has changed. An active one changes all the time.
/** @param {Api.SessionView} session */
const ifUnchanged = (session) => (session.phase === "active" ? undefined : { "If-Match": `"${session.revision}"` });

/** @param {Api.SessionView} session */
const isCancelled = (session) => session.messages?.some((message) => message.name === "ritornello.cancel");

// `where` and `whereRun` are the paths of the session, and of the run that it may be.
async function load(where, whereRun, isPlain) {
  const { run } = await findRun(whereRun).catch((error) => {
    if (error.code === "history_unavailable") return { run: undefined }; // sessions need no history
    throw error;
  });
  if (run && !hasEnded(run) && !isPlain) return { run, isShown: true };
  const session = await find(where);
  if (!session && (await wasSession(run))) return { run, isShown: true, isSession: true };
  // The session knows more than a mere summary, and its key may have been used again.
  const isSame = run && (!session || (session.id === run.id && (run.steps !== undefined || isPlain)));
  return { session, run: isSame ? run : undefined, isShown: isSame && !isPlain };
}

// Large sessions are reloaded less often.
const pauseMs = (found) => (found?.session?.size_bytes > 100_000 ? 30_000 : pauseFor(found?.run));

// A session. If it is a run, or was one, the page shows the run unless the address says `as=session`.
export function Session({ where, whereRun }) {
  const isPlain = useStore(route).query.as === "session";
  const live = useLive(() => load(where, whereRun, isPlain), [where, isPlain], pauseMs);
  const last = useRef();
  if (live.value?.session) last.current = live.value.session;
  return html`<${Loaded} live=${live}>${({ session, run, isShown, isSession }) =>
    isShown
      ? html`<${isSession ? EndedSession : Run} key=${run.id} run=${run} reload=${live.reload} />`
      : session
        ? html`<${Found} key=${session.id} session=${session} isRun=${Boolean(run)} reload=${live.reload} />`
        : html`<${Gone} last=${last.current} />`}<//>`;
}

/** @param {{ last?: Api.SessionView }} props */
function Gone({ last }) {
  return html`<${Empty}
    title=${last ? `${titleOf(last)} no longer exists` : "There is no such session"}>
    <p>${last ? "It has finished, or somebody has removed it." : "It may have finished or been removed."}</p>
    <p><a href=${href(["sessions"], last && { theme: themeOf(last) })}>Other sessions${last && ` of ${themeOf(last)}`}</a></p>
  <//>`;
}

/** @param {{ session: Api.SessionView, isRun: boolean, reload: () => void }} props */
function Found({ session, isRun, reload }) {
  const chunks = useMemo(
    () => (session.chunks ?? []).map(decoded),
    [session.revision, session.chunks?.length],
  );
  const call = useMemo(() => callOf(session), [session.id, chunks]);
  const theme = themeOf(session);
  const title = titleOf(session);
  useEffect(() => {
    document.title = `${title} · Ritornello`;
  }, [title]);
  const parkMessage = (number) => change("POST", path`v1/sessions/${session.id}/park_message?number=${number}`).finally(reload);
  return html`<${Subject.Provider} value=${[["Theme", theme], ["Id", session.id]]}><section class="session-head">
      <p class="where"><a href=${href(["themes", theme])}>${theme}</a></p>
      <div class="title">
        <h1>${title}</h1>
        <${Phase} name=${session.phase} />
        ${isRun && html`<a href=${href(["runs", session.id])}>Show the run</a>`}
      </div>
      <${Why} session=${session} />
      ${may("operate") && html`<${Actions} session=${session} isRun=${isRun} reload=${reload} />`}
    </section>
    <div class="columns">
      <div>
        <${Output} id=${session.id} isParked=${session.phase === "parked"} />
        ${
          call
            ? html`<section>
              <h2>Task</h2>
              <div class="data"><pre tabindex="0" aria-label="The task">${call}</pre></div>
              <details><summary>The whole message</summary><${Data} chunks=${chunks} label="The data" /></details>
            </section>`
            : html`<section>
              <h2>${session.phase === "done" ? "Result" : "Data"}</h2>
              <${Data} chunks=${chunks} label=${session.phase === "done" ? "The result" : "The data"} />
            </section>`
        }
        <${Messages} messages=${session.messages ?? []} isFailing=${!isRun && failuresOf(session) > 0}
          park=${!isRun && session.phase === "parked" && may("operate") && parkMessage} />
      </div>
      <div>
        <${History} session=${session} />
        <${Details} session=${session} />
      </div>
    </div>
    ${may("operate") && html`<${Remove} session=${session} isRun=${isRun} reload=${reload} />`}<//>`;
}

/** @param {{ session: Api.SessionView, isRun: boolean, reload: () => void }} props */
function Remove({ session, isRun, reload }) {
  const name = titleOf(session);
  const undo = " The run skips its undo steps. To run them, choose Show the run, and cancel it.";
  const isHeld = session.phase === "active";
  const cancel = (force) => change("POST", path`v1/sessions/${session.id}/cancel`, { json: { force } });
  const remove = () => (isHeld ? cancel(true) : change("DELETE", path`v1/sessions/${session.id}`, { headers: ifUnchanged(session) }));
  const withMessages = (total) => (total ? `, with ${count(total, "pending message")}` : "");
  // A run keeps its received messages too. Those of a cancelled job are not deleted with it.
  const pending = isRun || isCancelled(session) ? 0 : session.messages?.length;
  return html`<${Final}>
    ${
      isHeld &&
      !isRun &&
      !isCancelled(session) &&
      html`<${Confirm} kind="danger" question=${`Cancel ${name}?`} verb="Cancel the job"
      text="Its handler is asked to stop. The job keeps its key until then, and never runs again."
      act=${() => cancel(false).finally(reload)} done=${`${name} is cancelled`}>Cancel the job…<//>`
    }
    <${Confirm} kind="danger" question=${`Remove ${name}?`} verb="Remove"
      text=${`${isHeld ? `${TAKEN} ` : ""}Its data is deleted${withMessages(pending)}. This cannot be undone.${isRun && session.phase !== "done" ? undo : ""}`}
      act=${() => remove().finally(reload)}
      done=${(answer) => `${name} was removed${withMessages(answer?.dropped_messages)}`}>Remove…<//>
  <//>`;
}

/** @param {{ session: Api.SessionView }} props */
function Why({ session }) {
  const last = lastEnd(session);
  const trouble = troubleOf(session);
  const isManual = last && isByHand(last);
  const times = failuresOf(session);
  const due = html`<${Time} ms=${session.due_ms ?? 0} />`;
  const says = {
    parked: () =>
      html`Parked ${isManual && "by hand "}<${Time} ms=${session.updated_ms} />${
        times > (isManual ? 0 : 1) ? `, after ${count(times, "failure")}` : ""
      }. It stays parked until somebody unparks or removes it.`,
    ready: () => html`Due ${due}. <${Queue} theme=${themeOf(session)} group=${session.group}
      heldBack=${session.held_back} />`,
    stored: () =>
      waitsForMessage(session)
        ? "Waiting for a message."
        : isLater(last)
          ? html`Its handler has postponed it. It continues ${due}.`
          : html`${times ? "Retries" : "Due"} ${due}${times ? `, after ${count(times, "failure")}` : ""}.`,
    active: () => isCancelled(session) ? "Cancelled. Its worker was asked to stop, and still holds it." : html`${session.worker ? html`The worker <b>${session.worker}</b>` : "A worker"} is working on it. The last progress was <${Time}
        ms=${session.updated_ms} />. If the worker
      stops responding, another one gets it <${Time} ms=${session.deadline_ms} />.`,
    done: () => html`Finished <${Time} ms=${session.updated_ms} />.`,
  };
  return html`<p class="why">${says[session.phase]()}</p>
    ${
      trouble &&
      isFailure(trouble) &&
      session.phase !== "done" &&
      html`<div class="error-text">
      <p class="mono">${reasonOf(trouble)}</p>
      <${StoredError} session=${session} reason=${trouble.reason} />
      <p class="note">The worker's log has more details: search it for <b>${titleOf(session)}</b>.
        ${" "}<a href=${href(["sessions"], { theme: themeOf(session), error: errorOf(session) })}>Show all with this error</a></p>
    </div>`
    }`;
}

// The session's own traceback. If that is missing or of another error, also that of an example.
/** @param {{ session: Api.SessionView, reason: string }} props */
function StoredError({ session, reason }) {
  const error = useLive(() => readStoredError(session), [session.id], pauseMs({ session })).value;
  if (error === undefined) return null;
  const isCurrent = error && isErrorOf(error, reason);
  return html`${!isCurrent && html`<${Example} session=${session} isOpen />`}
    ${
      error &&
      html`<${Traceback} text=${error.traceback} isOpen=${isCurrent}>
        ${error.attempt && ` of attempt ${error.attempt}`}${error.worker && html` on the worker <b>${error.worker}</b>`}
        ${!isCurrent && error.reason && html`, for another error: <span class="mono">${error.reason}</span>`}
      <//>`
    }`;
}

/** @param {{ session: Api.SessionView, isRun: boolean, reload: () => void }} props */
function Actions({ session, isRun, reload }) {
  const [dialog, setDialog] = useState();
  const { id, phase } = session;
  // A cancelled job is deleted as soon as it leaves its worker.
  const isInPlay = phase !== "parked" && phase !== "done" && !isCancelled(session);
  const name = titleOf(session);
  const close = () => {
    setDialog();
    reload();
  };
  return html`<div class="buttons">
    ${
      phase === "parked" &&
      html`<${Act} kind="primary" act=${() => change("POST", path`v1/sessions/${id}/unpark`)}
      done=${`${name} is due now`} after=${reload}>Unpark<//>`
    }
    ${
      phase === "stored" &&
      !isRun && // the page of the run knows what that means for a sleep or a wait
      html`<${BringForward} session=${session} reload=${reload} />`
    }
    ${
      isInPlay &&
      !waitsForMessage(session) && // any time would be earlier
      html`<button type="button" onClick=${() => setDialog("later")}>Postpone…</button>`
    }
    ${
      phase !== "done" &&
      html`<button type="button" class=${waitsForMessage(session) ? "primary" : ""}
      onClick=${() => setDialog("send")}>Send a message…</button>`
    }
    ${
      phase === "active" &&
      isInPlay &&
      html`<${Confirm}
      question=${`Take ${name} from its worker?`} verb="Take it"
      text="Another worker gets it immediately, and continues from the saved progress. Do this if its worker hangs."
      act=${() =>
        change("POST", path`v1/sessions/${id}/store`, {
          json: { epoch: session.epoch, repeat_after: 0, reason: "taken from its worker by hand" },
        })}
      done=${`${name} is due now`} after=${reload}>Take from its worker…<//>`
    }
    ${isInPlay && html`<${Park} session=${session} reload=${reload} />`}
    ${phase !== "done" && html`<button type="button" onClick=${() => setDialog("priority")}>Set priority…</button>`}
    ${dialog === "priority" && html`<${Priority} session=${session} close=${close} />`}
    ${dialog === "later" && isInPlay && html`<${Later} session=${session} close=${close} />`}
    ${
      dialog === "send" &&
      html`<${Send} to=${name} isRun=${isRun} close=${close} send=${(message, text) =>
        change("POST", path`v1/sessions/${id}/send`, { json: { name: message, text } })} />`
    }
  </div>`;
}

/** @param {{ session: Api.SessionView, reload: () => void }} props */
function Park({ session, reload }) {
  const { id, epoch, revision } = session;
  const name = titleOf(session);
  const isHeld = session.phase === "active";
  const park = { op: "park", id, epoch, reason: BY_HAND };
  // Only a holder can park a session.
  const operations = isHeld ? [park] : [{ op: "take", id, if_revision: revision }, { ...park, epoch: epoch + 1 }];
  return html`<${Confirm} question=${`Park ${name}?`} verb="Park" done=${`${name} is parked`}
    text=${`${isHeld ? `${TAKEN} ` : ""}The session keeps its data and messages, and stays parked until somebody unparks it.`}
    act=${() => change("POST", "v1/txn", { json: { operations } }).finally(reload)}>Park…<//>`;
}

// An early retry is harmless. But if the handler has chosen the time, it may rely on it.
/** @param {{ session: Api.SessionView, reload: () => void }} props */
function BringForward({ session, reload }) {
  const name = titleOf(session);
  const action = {
    act: () => change("POST", path`v1/sessions/${session.id}/bring_forward`),
    done: `${name} is due now`,
    after: reload,
  };
  const last = lastEnd(session);
  const warning = isLater(last) ? "Its handler has asked to wait, perhaps for a rate limit." : EMPTY_DELIVERY;
  if (lastCause(session)?.cause !== "requested" && !isLater(last)) return html`<${Act} kind="primary" ...${action}>Bring forward<//>`;
  return html`<${Confirm} question=${`Bring ${name} forward?`} verb="Bring forward" ...${action}
    text=${html`<p class="warning">${warning}</p>`}>Bring forward…<//>`;
}

/** @param {{ session: Api.SessionView, close: () => void }} props */
function Later({ session: current, close }) {
  const session = useMemo(() => current, []); // as it was when the dialog opened
  const [text, setText] = useState("1h");
  const ms = parseDuration(text);
  const json = { epoch: heldEpoch(session), repeat_after: Number(ms) / 1000 };
  const button = html`<${Act} kind="primary" disabled=${ms === null} after=${close}
    act=${() => change("POST", path`v1/sessions/${session.id}/store`, { json, headers: ifUnchanged(session) })}
    done=${`${titleOf(session)} is postponed`}>Postpone<//>`;
  return html`<${Dialog} title=${`Postpone ${titleOf(session)}?`} close=${close} buttons=${button}>
    ${session.phase === "active" && html`<p class="warning">${TAKEN}</p>`}
    <${Field} name="repeat_after" label="Due in" mistake=${ms === null && durationAdvice(text)}>
      <input autofocus value=${text} onInput=${(event) => setText(event.target.value)} />
    <//>
    ${ms !== null && html`<p class="note">${exact(now() + ms)}</p>`}
  <//>`;
}

/** @param {{ session: Api.SessionView, close: () => void }} props */
function Priority({ session, close }) {
  const [text, setText] = useState(String(session.priority));
  const priority = Number(text);
  const isValid = /^\d+$/.test(text.trim()) && priority <= PRIORITY_MAX;
  const button = html`<${Act} kind="primary" disabled=${!isValid} after=${close}
    act=${() => change("POST", path`v1/sessions/${session.id}/set_priority`, { json: { priority } })}
    done=${`${titleOf(session)} has priority ${priority}`}>Set priority<//>`;
  return html`<${Dialog} title=${`Set the priority of ${titleOf(session)}`} close=${close} buttons=${button}>
    <${Field} name="priority" label="Priority" mistake=${!isValid && `Write a number from 0 to ${PRIORITY_MAX}.`}>
      <input autofocus inputmode="numeric" value=${text} onInput=${(event) => setText(event.target.value)} />
    <//>
    <p class="note">Lower numbers are delivered first. The default is 128.</p>
  <//>`;
}

// The history of a session, newest first.
/** @param {{ session: Api.SessionView }} props */
function History({ session }) {
  const causes = [...session.history].reverse();
  return html`<section>
    <h2>History</h2>
    <ol class="steps history">
      ${causes.map(
        (one, at) => html`<li class=${isFailure(one) ? "bad" : "ok"}>
          <p>
            ${at === 0 && session.phase === "done" ? "Finished" : causeTitle(one)}${one.times > 1 && html` <b>${one.times} times</b>`}
            <span class="when"><${Time} ms=${one.last_ms} /></span>
          </p>
          ${one.reason && html`<p class="mono note">${one.reason}</p>`}
          ${one.times > 1 && html`<p class="note">first <${Time} ms=${one.first_ms} /></p>`}
        </li>`,
      )}
      <li class="ok"><p>Created <span class="when"><${Time} ms=${session.created_ms} /></span></p></li>
    </ol>
  </section>`;
}

/** @param {{ session: Api.SessionView }} props */
function Details({ session }) {
  const trace = session.traceparent?.split("-")[1];
  const rows = [
    ["Id", html`<span class="mono">${session.id}</span>`],
    [attemptsTitle([session]), session.attempts],
    ["Priority", session.priority],
    ["Size", bytes(session.size_bytes)],
    ["Revision", session.revision],
    [
      "Group",
      session.group &&
        html`<a href=${href(["sessions"], { group: session.group })}>${session.group}</a>`,
    ],
    ["Trace", trace && html`<span class="mono">${trace}</span>`],
  ];
  return html`<section>
    <h2>Details</h2>
    <${Facts} rows=${rows} />
  </section>`;
}
