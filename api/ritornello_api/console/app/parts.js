// Small components that all views use.

import { html, useEffect, useLayoutEffect, useRef, useState } from "../vendor/preact.js";
import { showBesideField } from "./fields.js";
import { route } from "./routing.js";
import { store, useStore } from "./store.js";
import { clock, dateOf, exact, exactShort, relative, showsExact } from "./time.js";
import { PHASES } from "./words.js";

// A time, relative or exact as the user has chosen. The tooltip has the exact time.
export function Time({ ms }) {
  const isExact = useStore(showsExact);
  const [text, setText] = useState("");
  useLayoutEffect(() => {
    const tell = () => setText(isExact ? exactShort(ms) : relative(ms));
    tell();
    return clock.subscribe(tell);
  }, [ms, isExact]);
  return html`<time class=${isExact ? "exact" : undefined} datetime=${dateOf(ms).toISOString()} title=${exact(ms)}>${text}</time>`;
}

export function Phase({ name }) {
  return html`<span class="phase ${name}" title=${PHASES[name]}>${name}</span>`;
}

const TAIL = 12; // characters at the end of a key that are never cut

// A key on one line. A long one is cut in the middle, because generated keys differ at their end.
export function Key({ text }) {
  const signs = [...text];
  if (signs.length <= 2 * TAIL) return text;
  return html`<span class="key" title=${text}><span>${signs.slice(0, -TAIL).join("")}</span><span>${signs.slice(-TAIL).join("")}</span></span>`;
}

const SHAPES = {
  ok: "M6.5 12.5l3.5 3.5 7.5-8",
  warn: "M12 6.5v7M12 17.2v.1",
  bad: "M8 8l8 8M16 8l-8 8",
  wait: "M12 7v5.2l3.2 2",
};

const LEVELS = { ok: "OK", warn: "Warning", bad: "Urgent", wait: "Note" };

// An icon for a level. Levels differ in shape too, not only in colour.
export function Mark({ level, label }) {
  return html`<svg class="mark ${level}" viewBox="0 0 24 24" role="img" aria-label=${label ?? LEVELS[level]}>
    <circle cx="12" cy="12" r="12" /><path d=${SHAPES[level]} />
  </svg>`;
}

// A command with a button to copy it.
export function Command({ text }) {
  const [isCopied, setCopied] = useState(false);
  const copy = async () => {
    await navigator.clipboard.writeText(text);
    setCopied(true);
    announce("Copied");
    setTimeout(() => setCopied(false), 1500);
  };
  return html`<span class="command">
    <code>${text}</code>
    ${
      navigator.clipboard &&
      html`<button type="button" class="quiet" onClick=${copy}>${isCopied ? "Copied" : "Copy"}</button>`
    }
  </span>`;
}

// Buttons of which one is chosen. `choices` are pairs of a value and its title.
export function Choice({ label, choices, chosen, choose }) {
  return html`<div class="choice" role="group" aria-label=${label}>
    ${choices.map(
      ([value, title]) =>
        html`<button type="button" aria-pressed=${value === chosen}
          onClick=${() => choose(value)}>${title}</button>`,
    )}
  </div>`;
}

// Pairs of a name and its value. Those without a value are left out.
export function Facts({ rows, kind }) {
  return html`<dl class=${kind}>${rows
    .filter(([, value]) => (value ?? "") !== "")
    .map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;
}

// The place for buttons that end or delete something. It is last in its part of a page, away from
// the repairs.
export function Final({ children }) {
  return html`<div class="buttons final"><span class="note">Cannot be undone:</span>${children}</div>`;
}

// What a view shows when there is no data.
export function Empty({ title, children }) {
  return html`<div class="empty"><p class="title">${title}</p>${children}</div>`;
}

// The page for an unknown address.
export function NoPage() {
  return html`<${Empty} title="There is no such page">
    <p>No page has the address <code>${location.hash}</code>.</p>
    <p><a href="#/">Go to the overview</a></p>
  <//>`;
}

// An error. If it is about a field of the page, it is shown there instead.
export function Failure({ error }) {
  const [isBesideField, setBesideField] = useState(false);
  useEffect(() => {
    const remove = showBesideField(error);
    setBesideField(Boolean(remove));
    return remove;
  }, [error]);
  if (isBesideField) return null;
  return html`<div class="failure" role="alert">
    <${Mark} level=${error.retryable ? "wait" : "bad"} label="Error" />
    <p>${error.detail ?? "This page has a bug. The browser's console shows the details."}</p>
  </div>`;
}

// Shows the data that `live` has loaded. If reloading fails, the old data stays in place, and the
// page marks it as stale.
export function Loaded({ live, children }) {
  let found = html`<p class="loading" role="status">Loading…</p>`;
  if (live.value !== undefined) found = children(live.value);
  else if (live.error) found = html`<${Failure} error=${live.error} />`;
  return html`<div class="as-is">${found}</div>`; // always one element, so siblings stay in place
}

// The button below a list of `useLiveList`, if it has more pages.
export function More({ list, children = "Show more" }) {
  return list.value?.cursor && html`<p><${Act} act=${list.more}>${children}<//></p>`;
}

// The result of the last action, shown for a few seconds and read by screen readers. It goes with the
// next action, dialog or page.
const said = store({ text: "" });
let forgetting;

export function announce(text, isBad = false) {
  clearTimeout(forgetting);
  said.set({ text, isBad });
  forgetting = setTimeout(forgetAnnouncement, isBad ? 12_000 : 5000);
}

export function forgetAnnouncement() {
  said.set({ text: "" });
}
route.subscribe(forgetAnnouncement);

export function Announcements() {
  const { text, isBad } = useStore(said);
  return html`<div class="said" role="status" aria-live="polite">
    ${text && html`<p class=${isBad ? "bad" : ""}>${text}</p>`}
  </div>`;
}

// A button that runs an action on the server and announces the result. During the action, and while
// it `isSpent`, the button is not `disabled`, because it would lose the focus. With `warn`, a click
// calls `warn` instead.
export function Act({ act, warn, done, after, kind = "", children, disabled, isSpent, title }) {
  const [isBusy, setBusy] = useState(false);
  const isThere = useRef(true);
  useEffect(() => () => (isThere.current = false), []);
  const press = async (event) => {
    if (isBusy || isSpent || event.detail > 1) return; // a double click counts once
    if (warn) return warn();
    forgetAnnouncement();
    setBusy(true);
    try {
      const answer = await act();
      if (done) announce(typeof done === "function" ? done(answer) : done);
      after?.(answer);
    } catch (error) {
      if (!showBesideField(error)) announce(error.detail ?? String(error), true);
    }
    if (isThere.current) setBusy(false);
  };
  return html`<button
    type="button" class=${kind} title=${title} disabled=${disabled} aria-disabled=${Boolean(isBusy || isSpent)}
    onClick=${press}>${children}</button>`;
}
