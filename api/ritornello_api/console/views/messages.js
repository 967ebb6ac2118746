// The messages of a session, and a dialog that sends a message.

import { html, useState } from "../vendor/preact.js";
import { change, path } from "../app/api.js";
import { Data, decoded } from "../app/data.js";
import { ENDED, QUESTION, isAnswer } from "../app/journal.js";
import { mistakeIn } from "../app/json.js";
import { Act, Dialog } from "../app/parts.js";
import { titleOf } from "../app/words.js";
import { Forget } from "./run.js";

// The messages of a session. Leaves out messages that a run has received: its timeline shows them.
/** @param {{ journal: any, session: Api.SessionView, reload: () => void }} props */
export function Messages({ journal, session, reload }) {
  const entries = journal?.entries ?? [];
  const taken = new Set([...(journal?.call.received ?? []), ...entries.map((one) => one.message)]);
  const isInternal = (name) => name === QUESTION || isAnswer(name) || (journal && name === ENDED);
  const messages = (session.messages ?? []).filter(
    ({ number, name }) => !taken.has(number) && !isInternal(name),
  );
  if (!messages.length) return null;
  return html`<section>
    <h2>${journal ? "Messages not received yet" : "Messages"}</h2>
    <ol class="steps">
      ${messages.map((one) => {
        const isForgotten = journal?.forgotten.has(one.number);
        return html`<li key=${one.number} class=${journal ? "next" : "ok"}>
          <div class="entry">
            <p><b>${one.name}</b>${isForgotten && html` <span class="note">forgotten</span>`}</p>
            ${
              journal &&
              !isForgotten &&
              html`<${Forget} entries=${entries} session=${session} reload=${reload}
                message=${one.number} name=${one.name} />`
            }
          </div>
          <${Data} chunks=${[decoded(one.data)]} label=${`Message ${one.name}`} />
        </li>`;
      })}
    </ol>
  </section>`;
}

/** @param {{ session: Api.SessionView, awaited?: string, close: () => void }} props */
export function Send({ session, awaited = "", close }) {
  const [name, setName] = useState(awaited.split(" or ")[0]); // a run can wait for several
  const [text, setText] = useState("");
  const [warned, setWarned] = useState(); // the text that the user was warned about
  const mistake = mistakeIn(text);
  const isWarned = mistake && warned === text;
  const send = () => change("POST", path`v1/sessions/${session.id}/send`, { json: { name, text } });
  return html`<${Dialog} title=${`Send a message to ${titleOf(session)}`} close=${close}>
    <p class="note">If it waits for a message with this name, it continues at once.</p>
    <label>Name <input autofocus=${!awaited} value=${name} placeholder="paid"
      onInput=${(event) => setName(event.target.value)} /></label>
    <label>Content
      <textarea rows="4" autofocus=${Boolean(awaited)} class="mono" value=${text} placeholder='{"cents": 999}'
        aria-invalid=${Boolean(isWarned)}
        onInput=${(event) => setText(event.target.value)}></textarea>
    </label>
    <div role="alert">${isWarned && html`<p class="warning">This is not valid JSON. ${mistake}</p>`}</div>
    <div class="buttons">
      <button type="button" onClick=${close}>Cancel</button>
      <${Act} kind="primary" disabled=${!name} act=${send} done="Message sent" after=${close}
        warn=${mistake && !isWarned ? () => setWarned(text) : undefined}>
        ${isWarned ? "Send as plain text" : "Send"}
      <//>
    </div>
  <//>`;
}
