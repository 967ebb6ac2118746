// Fields of forms, and the errors that belong beside them.

import { html, useLayoutEffect, useRef, useState } from "../vendor/preact.js";
import { route } from "./routing.js";
import { useStore } from "./store.js";

// The fields on the page, each with a function that shows an error there.
const fields = new Set();

// Show a refusal beside the field that it names, or whose text it quotes. Returns a function that
// removes it again, or undefined if the page has no such field.
export function showBesideField(error) {
  const field = [...fields].find(({ name, control }) => name === error.field || control.value === error.quoted);
  if (!field) return undefined;
  field.show(error);
  return () => field.show((shown) => (shown === error ? undefined : shown));
}

// A control with its label. `name` is what the server calls the value. `mistake` is an error that
// the page has found itself.
export function Field({ name, label, mistake, children }) {
  const element = useRef();
  const [refusal, setRefusal] = useState();
  // The server begins with its own name for the value.
  const problem = mistake || refusal?.detail.replace(new RegExp(`^${name}\\b`, "i"), "This");

  useLayoutEffect(() => {
    if (!name) return undefined;
    const field = { name, control: element.current.control, show: setRefusal };
    fields.add(field);
    return () => fields.delete(field);
  }, [name]);
  useLayoutEffect(() => {
    element.current.control.ariaInvalid = String(Boolean(problem));
  }, [problem]);
  useLayoutEffect(() => void (refusal && element.current.scrollIntoView({ block: "nearest" })), [refusal?.detail]);

  return html`<label ref=${element} onInput=${() => setRefusal()}>
    <span>${label}</span>
    ${children}
    ${problem && html`<small class="error" role="alert">${problem}</small>`}
  </label>`;
}

// A text that is applied by Enter, and when it loses the focus. So once the user has moved on, it
// never shows anything but the applied `value`. Navigation discards what was typed.
export function AppliedText({ value = "", apply, ...rest }) {
  const place = useStore(route);
  const [draft, setDraft] = useState();
  const typed = () => (draft?.place === route.value ? draft.text : value);
  const finish = () => {
    setDraft();
    if (typed() !== value && typed().trim() !== value) apply(typed().trim());
  };
  useLayoutEffect(() => setDraft(), [value]);
  return html`<input ...${rest} value=${typed()} autocomplete="off" spellcheck="false"
    onInput=${(event) => setDraft({ text: event.target.value, place })} onBlur=${finish}
    onKeyDown=${(event) => event.key === "Enter" && finish()} />`;
}
