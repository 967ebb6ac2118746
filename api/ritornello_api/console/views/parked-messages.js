// Messages that were set aside, or not received before their session or run ended.

import { html, useState } from "../vendor/preact.js";
import { change, get, may, path } from "../app/api.js";
import { Data, decoded } from "../app/data.js";
import { Confirm, Dialog, Subject } from "../app/dialogs.js";
import { Field } from "../app/fields.js";
import { useLive, useLiveList } from "../app/live.js";
import { Act, Choice, Empty, Key, Loaded, More, NoPage, Time } from "../app/parts.js";
import { href, route } from "../app/routing.js";
import { useStore } from "../app/store.js";
import { bytes, themeOf } from "../app/words.js";

const MISSING = [
  [false, "To an open session"],
  [true, "Create it if missing"],
];

export default function ParkedMessages() {
  const { parts, query } = useStore(route);
  const { theme } = query;
  const list = useLiveList((cursor) => get("v1/parked_messages", { theme, cursor }), [theme]);
  if (parts.length > 1) return html`<${NoPage} />`;
  return html`<section>
    <div class="bar">
      <h1>Parked messages${theme && ` to ${theme}`}</h1>
      ${theme && html`<a href=${href(["messages"])}>Show all</a>`}
    </div>
    <p class="note">They were set aside, or their sessions or runs ended without receiving them.</p>
    <${Loaded} live=${list}>${({ pages, cursor }) => {
      const messages = pages.flatMap((page) => page.messages);
      if (!messages.length && !cursor) return html`<${Empty} title="No parked messages" />`;
      return html`<ul class="cards questions">
        ${messages.map((message) => html`<${Message} key=${message.id} message=${message} reload=${list.reload} />`)}
      </ul>`;
    }}<//>
    <${More} list=${list} />
  </section>`;
}

/** @param {Api.ParkedMessageView} message */
const recipientOf = (message) => (message.key === null ? `session ${message.session}` : `${themeOf(message)}/${message.key}`);

/** @param {{ message: Api.ParkedMessageView, reload: () => void }} props */
function Message({ message, reload }) {
  const [dialog, setDialog] = useState();
  const close = () => setDialog();
  const subject = [
    ["Message", `${message.name} (${message.id})`],
    ["Sent to", recipientOf(message)],
  ];
  const remove = () => change("DELETE", path`v1/parked_messages/${message.id}`);
  return html`<li><${Subject.Provider} value=${subject}>
    <p class="text"><b>${message.name}</b> to <${Key} text=${recipientOf(message)} /></p>
    <p class="note">${bytes(message.size_bytes)}, sent <${Time} ms=${message.sent_ms} />, expires <${Time} ms=${message.expires_ms} /></p>
    <div class="buttons">
      <button type="button" onClick=${() => setDialog("read")}>Read</button>
      ${
        may("operate") &&
        html`<button type="button" onClick=${() => setDialog("resend")}>Send again…</button>
        <${Confirm} question="Delete this message?" verb="Delete" kind="danger" text="Nobody will receive it. This cannot be undone."
          act=${remove} done="Message deleted" after=${reload}>Delete…<//>`
      }
    </div>
    ${dialog === "read" && html`<${Read} id=${message.id} close=${close} />`}
    ${dialog === "resend" && html`<${Resend} message=${message} close=${close} reload=${reload} />`}
  <//></li>`;
}

/** @param {{ id: string, close: () => void }} props */
function Read({ id, close }) {
  const live = useLive(() => get(path`v1/parked_messages/${id}`), [id], 0);
  return html`<${Dialog} title="Parked message" leave="Close" close=${close}>
    <${Loaded} live=${live}>${({ data = "", start }) => html`<${Data} chunks=${[decoded(data)]} label="The message" />
      ${start !== undefined && html`<h3>Its start</h3><${Data} chunks=${[decoded(start)]} label="The start" />`}`}<//>
  <//>`;
}

/** @param {{ message: Api.ParkedMessageView, close: () => void, reload: () => void }} props */
function Resend({ message, close, reload }) {
  const [theme, setTheme] = useState(themeOf(message));
  const [key, setKey] = useState(message.key ?? "");
  const [creates, setCreates] = useState(false);
  const [start, setStart] = useState("");

  // Without a recipient, the server also uses the message's own `start`.
  const isOwn = theme === themeOf(message) && key === message.key;
  const json = { ...(!isOwn && { theme, key }), ...(creates && { start: base64Of(start) }) };
  const resend = () => change("POST", path`v1/parked_messages/${message.id}/resend`, { json });
  const finish = () => {
    close();
    reload();
  };

  const button = html`<${Act} kind="primary" disabled=${!theme || !key} act=${resend} done="Message sent" after=${finish}>Send again<//>`;
  return html`<${Dialog} title="Send this message again?" close=${close} buttons=${button}>
    <${Field} name="theme" label="Theme or function">
      <input value=${theme} onInput=${(event) => setTheme(event.target.value.trim())} />
    <//>
    <${Field} name="key" label="Key"><input value=${key} onInput=${(event) => setKey(event.target.value)} /><//>
    <${Choice} label="If the session is missing or done" choices=${MISSING} chosen=${creates} choose=${setCreates} />
    ${
      creates &&
      html`<${Field} name="start" label="Data of the new session (start)">
        <textarea rows="3" class="mono" value=${start} onInput=${(event) => setStart(event.target.value)}></textarea>
      <//>`
    }
  <//>`;
}

const base64Of = (text) => btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));
