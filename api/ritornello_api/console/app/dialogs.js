// Dialogs. Each names what it acts on. Cancel, Escape and navigation close it, and stop its changes.

import { createContext, html, useContext, useLayoutEffect, useMemo, useRef, useState } from "../vendor/preact.js";
import { beginChanges, retryCause, stopChanges } from "./api.js";
import { Act, Announcements, Facts, forgetAnnouncement } from "./parts.js";
import { route } from "./routing.js";
import { useStore } from "./store.js";

// What a part of the page is about, as rows for `Facts`: a theme, a run, or the filters of a list.
export const Subject = createContext(/** @type {any[][]} */ ([]));

// Enter in a text field presses the primary button.
export function pressMain(event) {
  if (event.key !== "Enter" || !event.target.matches("input")) return;
  event.preventDefault();
  event.currentTarget.querySelector("button.primary:not(:disabled)")?.click();
}

// A modal dialog. Its first button, with the title `leave`, closes it. `buttons` follow that one.
export function Dialog({ title, close, leave = "Cancel", buttons, children }) {
  const element = useRef();
  const subject = useContext(Subject);
  useMemo(beginChanges, []); // before the first rendering, which must not show the retries of others
  const cause = useStore(retryCause);

  const dismiss = useRef();
  dismiss.current = (event) => {
    event?.preventDefault();
    forgetAnnouncement();
    stopChanges();
    close();
  };

  useLayoutEffect(() => {
    const dialog = element.current;
    forgetAnnouncement();
    // Opening takes the focus, so a filter that is still being typed is applied, and closes the dialog.
    const unsubscribe = route.subscribe(() => dismiss.current());
    dialog.showModal();
    dialog.querySelector("[autofocus]")?.select(); // so that typing replaces a suggested value
    return () => {
      unsubscribe();
      dialog.close();
    };
  }, []);

  return html`<dialog ref=${element} aria-labelledby="dialog-title" onKeyDown=${pressMain} onCancel=${dismiss.current}>
    <h2 id="dialog-title">${title}</h2>
    ${subject.length > 0 && html`<${Facts} kind="inline subject" rows=${subject} />`}
    ${children}
    ${cause && html`<p class="warning" role="status">${cause.detail} Retrying…</p>`}
    <${Announcements} />
    <div class="buttons">
      <button type="button" onClick=${dismiss.current}>${leave}</button>
      ${buttons}
    </div>
  </dialog>`;
}

// A button that asks for confirmation. The page keeps refreshing, but `text` and `act` stay as they
// were when the dialog opened, so that the user confirms what they have read.
export function Confirm({ question, text, verb, kind = "", act, done, after, label, children }) {
  const [asked, setAsked] = useState();
  const close = () => setAsked();
  const finish = (answer) => {
    close();
    after?.(answer);
  };
  const confirm = html`<${Act} kind="primary ${kind}" act=${() => asked.act()} done=${done} after=${finish}>${verb}<//>`;
  return html`<button type="button" class=${kind} aria-label=${label} onClick=${() => setAsked({ text, act })}>${children}</button>
    ${asked && html`<${Dialog} title=${question} close=${close} buttons=${confirm}><div>${asked.text}</div><//>`}`;
}
