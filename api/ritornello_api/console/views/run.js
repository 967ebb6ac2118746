// A run of a durable function: its timeline, with buttons to repair it.

import { html, useState } from "../vendor/preact.js";
import { may } from "../app/api.js";
import { Json, decoded, textOf, written } from "../app/data.js";
import { answerIn, askingOf, callText, isAnswer, questionIn } from "../app/journal.js";
import { Confirm, Time } from "../app/parts.js";
import { consequences, endBefore, repair } from "../app/repairs.js";
import { duration, now } from "../app/time.js";
import { CAUSES, TROUBLE, lastCause, number, reasonOf } from "../app/words.js";

const SHOWN = 200; // number of entries to show at first

/** @param {{ journal: any, session: Api.SessionView, reload: () => void }} props */
export function Run({ journal, session, reload }) {
  const [isWhole, setWhole] = useState(false);
  const { call, entries } = journal;
  const busy = session.phase === "active" && journal.busy;
  const hidden = isWhole ? 0 : Math.max(entries.length - SHOWN, 0);
  const repairs = { entries, session, reload };
  return html`<section>
    <div class="bar">
      <h2>Timeline</h2>
      ${entries.length > 0 && html`<${Rewind} ...${repairs} to=${{ number: 0, end: 0 }} />`}
    </div>
    <pre class="call">${callText(call, (value) => written(value))}</pre>
    ${
      hidden > 0 &&
      html`<button type="button" onClick=${() => setWhole(true)}>Show the first ${number(hidden)} too</button>`
    }
    <ol class="steps timeline">
      ${entries
        .slice(hidden)
        .map((one) => html`<${Entry} key=${one.begin} one=${one} ...${repairs} />`)}
      <${Failures} trouble=${journal.trouble} session=${session} />
      ${
        (busy || !entries.length) &&
        html`<li class="next">
          <span class="number" aria-hidden="true">…</span>
          ${busy ? html`<p>A worker is busy with the step <b>${busy}</b></p>` : html`<p class="note">No step is done yet.</p>`}
        </li>`
      }
    </ol>
  </section>`;
}

function Entry({ one, ...repairs }) {
  const isStopped = one.cancelled === "run";
  const isTimed = !isStopped && (one.sleep ?? one.wait) !== undefined; // others have an answer
  const isOpen = isTimed && !(one.until <= now());
  const { level = "ok", title, content } = told(one, isOpen, repairs.session.messages ?? []);
  const endMs = isTimed ? one.until : one.at;
  const tookMs = one.took ?? (isStopped ? undefined : one.cancelled) ?? endMs - one.beginMs;
  const next = repairs.entries[one.number];
  const hasFollowed = next && next.wait === undefined;
  const facts = [
    isOpen && one.beginMs && html`since <${Time} ms=${one.beginMs} />`,
    isOpen && one.until && html`ends <${Time} ms=${one.until} />`,
    !isOpen && endMs && html`<${Time} ms=${endMs} />`,
    !isOpen && tookMs > 0 && `took ${duration(tookMs)}`,
    one.worker && `worker ${one.worker}`,
  ].filter(Boolean);
  return html`<li class=${isOpen ? "next" : level}>
    <span class="number">${one.number}</span>
    <div class="entry">
      <p>${title}</p>
      ${typeof one.message === "number" && html`<${Forget} ...${repairs} message=${one.message} name=${one.receive} />`}
      ${(!isOpen || hasFollowed) && html`<${Rewind} ...${repairs} to=${one} />`}
    </div>
    ${facts.length > 0 && html`<p class="note">${facts.map((fact, at) => [at > 0 && " · ", fact])}</p>`}
    ${content && html`<pre>${content}</pre>`}
  </li>`;
}

// The level, title and content of an entry.
/** @type {(one: any, isOpen: boolean, messages: Api.MessageView[]) => any} */
function told(one, isOpen, messages) {
  if (one.cancelled === "run") {
    const title = html`The run was cancelled at <b>${one.step ?? one.receive ?? "a sleep"}</b>`;
    return { level: "bad", title };
  }
  if (one.step === "app.ask" && one.value) {
    const { text } = questionIn(messages, one.value.question);
    return { title: "Asked", content: typeof text === "string" && text };
  }
  if (isAnswer(one.wait ?? one.receive)) {
    const answer = answerIn(messages, one.message, one.wait ?? one.receive);
    if (answer) return { title: html`<b>${answer.by}</b> has answered <b>${answer.choice}</b>` };
    if (typeof one.message === "number") return { title: "Closed without a valid answer" };
    return { title: isOpen ? "Waits for an answer" : "No answer came in time" };
  }
  if (one.step !== undefined) {
    const title = html`<b>${one.step}</b> ${one.name}`;
    if (one.lost) return { level: "bad", title, content: `Its result was not stored: ${one.lost}` };
    if (one.cancelled !== undefined) return { title, content: "Cancelled by the function." };
    if (one.error) {
      const type = one.error.types[0].split(".").at(-1);
      return { level: "bad", title, content: [type, one.error.text].filter(Boolean).join(": ") };
    }
    if (one.large) return { title, content: `A large value: ${one.large}` };
    const hasValue = one.value !== undefined && one.value !== null;
    return { title, content: hasValue && html`<${Json} value=${one.value} />` };
  }
  if (one.sleep !== undefined) return { title: isOpen ? "Sleeps" : "Slept" };
  if (isOpen) return { title: html`Waits for the message <b>${one.wait}</b>` };
  if (one.message === null || one.wait !== undefined) {
    return { title: html`No message <b>${one.receive ?? one.wait}</b> came in time` };
  }
  if (one.receive !== undefined) {
    const found = messages.find((message) => message.number === one.message);
    return {
      title: html`Received the message <b>${one.receive}</b>`,
      content: found && (textOf(decoded(found.data)) ?? "(bytes)"),
    };
  }
  if (one.patch !== undefined) return { title: html`Uses the new code <b>${one.patch}</b>` };
  return { title: "Unknown entry, from a newer version" };
}

// The last error with its traceback, and why the run stopped, if that had another reason.
/** @param {{ trouble: any, session: Api.SessionView }} props */
function Failures({ trouble, session }) {
  const last = lastCause(session);
  const isStuck = last && TROUBLE.has(last.cause) && session.phase !== "active";
  // The history begins with the same error, unless the run has stopped again since.
  const isSame = isStuck && trouble && reasonOf(last).startsWith(trouble.error.slice(0, 100));
  const step = trouble?.step && html` in the step <b>${trouble.step}</b>`;
  return html`
    ${
      trouble &&
      html`<li class="bad">
        <span class="number" aria-hidden="true">!</span>
        <p>${isSame ? "Failed" : "Failed earlier"}${step}</p>
        <pre>${trouble.error}</pre>
        <details>
          <summary>Traceback</summary>
          <pre tabindex="0">${trouble.trace}</pre>
        </details>
      </li>`
    }
    ${isStuck && !isSame && html`<li class="bad"><span class="number" aria-hidden="true">!</span><p>${CAUSES[last.cause]}</p></li>`}
  `;
}

function Rewind({ entries, session, reload, to }) {
  const place = to.number ? `step ${to.number}` : "the start";
  return html`<${Repair} session=${session} reload=${reload} records=${[{ rewind: to.end }]}
    question=${`Rewind to ${place}?`} verb="Rewind" done=${`Rewound to ${place}`}
    label=${`Rewind to ${place}…`}
    text=${`The run forgets everything after ${place}, and continues from there at once.`}
    follows=${() => consequences(entries, to.end)}>${to.number ? "Rewind…" : "Rewind to the start…"}<//>`;
}

// If the run has already received the message, it also forgets everything after the message.
export function Forget({ entries, session, reload, message, name }) {
  // Without its answer, a question must be asked again.
  const received = askingOf(entries, name) ?? entries.find((one) => one.message === message);
  const end = received && endBefore(entries, received);
  const records = [received && { rewind: end }, { forget: message }].filter(Boolean);
  const others = entries.filter((one) => one !== received);
  return html`<${Repair} session=${session} reload=${reload} records=${records}
    question=${`Forget the message ${name}?`} verb="Forget" done="Message forgotten"
    label=${`Forget the message ${name}…`}
    text=${`The run ${received ? "forgets this message and everything after it" : "will not receive this message"}, and continues at once.`}
    follows=${() => (received ? consequences(others, end) : [])}>Forget…<//>`;
}

function Repair({ session, reload, records, text, follows, children, ...rest }) {
  if (!may("operate")) return null;
  const isHeld = session.phase === "active";
  return html`<${Confirm} kind="quiet" ...${rest}
    act=${() => repair(session, records).finally(reload)}
    text=${html`<${Outlook} text=${text} isHeld=${isHeld} follows=${follows} />`}>
    ${children}
  <//>`;
}

// The consequences of a repair. `follows` is only called here, when the dialog is open.
function Outlook({ text, isHeld, follows }) {
  const all = [isHeld && "Its worker is told to stop.", ...follows()].filter(Boolean);
  return html`<p>${text}</p>
    ${all.length > 0 && html`<ul class="follows">${all.map((one) => html`<li>${one}</li>`)}</ul>`}`;
}
