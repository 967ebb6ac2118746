// The messages of a session, and a dialog that sends a message.

import { html, useState } from "../vendor/preact.js";
import { Data, decoded } from "../app/data.js";
import { Confirm, Dialog } from "../app/dialogs.js";
import { Field } from "../app/fields.js";
import { mistakeIn } from "../app/json.js";
import { Act, Time } from "../app/parts.js";

/** @param {{ messages: Api.MessageView[], isFailing: boolean, park: ((number: number) => Promise<any>) | false }} props */
export function Messages({ messages, isFailing, park }) {
  if (!messages.length) return null;
  return html`<section>
    <h2>Messages</h2>
    ${
      isFailing &&
      html`<p class="note">These messages are redelivered on each retry. If one of them causes the failure, fix the
        ${" "}handler, or set that message aside while the session is parked.</p>`
    }
    <ol class="steps">
      ${messages.map(
        (one) => html`<li key=${one.number}>
          <div class="entry">
            <p><b>${one.name}</b> <span class="note">number ${one.number}${
              one.at_ms && html`, arrived <${Time} ms=${one.at_ms} />`
            }</span></p>
          </div>
          <${Data} chunks=${[decoded(one.data)]} label=${`Message ${one.name}`} />
          ${
            park &&
            html`<div class="buttons"><${Confirm} question=${`Set message ${one.number} (${one.name}) aside?`} verb="Set aside and unpark"
              text="It moves to the parked messages. The session continues immediately, with its other messages."
              act=${() => park(one.number)} done=${`Message ${one.number} is parked`}>Set aside…<//></div>`
          }
        </li>`,
      )}
    </ol>
  </section>`;
}

/** @param {{ to: string, awaited?: string, isRun?: boolean, send: (name: string, text: string) => Promise<any>, close: () => void }} props */
export function Send({ to, awaited = "", isRun = true, send, close }) {
  const [name, setName] = useState(awaited.split(" or ")[0]); // a run can wait for several
  const [text, setText] = useState("");
  const [warned, setWarned] = useState(); // the text that the user was warned about
  const mistake = mistakeIn(text);
  const isWarned = mistake && warned === text;
  const button = html`<${Act} kind="primary" disabled=${!name} act=${() => send(name, text)} done="Message sent" after=${close}
    warn=${mistake && !isWarned ? () => setWarned(text) : undefined}>${isWarned ? "Send as plain text" : "Send"}<//>`;
  return html`<${Dialog} title=${`Send a message to ${to}`} close=${close} buttons=${button}>
    <p class="note">If it is waiting for a message${isRun && " with this name"}, it resumes immediately.</p>
    <${Field} name="name" label="Name">
      <input autofocus=${!awaited} value=${name} placeholder="paid" onInput=${(event) => setName(event.target.value)} />
    <//>
    <${Field} name="text" label="Content" mistake=${isWarned && `This is not valid JSON. ${mistake}`}>
      <textarea rows="4" autofocus=${Boolean(awaited)} class="mono" value=${text} placeholder='{"cents": 999}'
        onInput=${(event) => setText(event.target.value)}></textarea>
    <//>
  <//>`;
}
