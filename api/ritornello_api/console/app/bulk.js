// A dialog that changes many runs or sessions: it counts them, asks for confirmation, keeps a pace,
// and can be stopped.

import { html, useLayoutEffect, useRef, useState } from "../vendor/preact.js";
import { pause, retryCause, stopChanges } from "./api.js";
import { Dialog } from "./dialogs.js";
import { Failure, announce } from "./parts.js";
import { OTHER_ARGUMENTS } from "./repairs.js";
import { count, number, some } from "./words.js";

const COUNTED = 1000; // in each page
const CHANGED = 200;
const PACES = [1000, 100, 10, 1]; // each second
const REPEATS = /^steps that are done again|by forgotten steps/; // effects of a rewind

/** @typedef {Partial<Api.RunChanges> & { count: number }} Page */

/** @type {(sum: Page, page: Page) => Page} */
function added(sum, page) {
  const both = (a = {}, b = {}) => {
    const names = Object.keys({ ...a, ...b });
    const add = (x, y) => (typeof (x ?? y) === "object" ? both(x, y) : (x ?? 0) + (y ?? 0));
    return Object.fromEntries(names.map((name) => [name, add(ownOf(a, name), ownOf(b, name))]));
  };
  const [skipped, effects] = [both(sum.skipped, page.skipped), both(sum.effects, page.effects)];
  return { ...page, count: sum.count + page.count, found: (sum.found ?? 0) + (page.found ?? 0), skipped, effects };
}

// A step can have the name `constructor`.
const ownOf = (all, name) => (Object.hasOwn(all, name) ? all[name] : undefined);

// `page({ cursor, id }, limit, isDry)` changes a page, or only says what it would do. It gets the
// sum of the pages before, and answers as /v1/run_actions does. All pages are counted first.
// `word` must be typed to confirm. `missing` says why some were counted, but not found again.
export function Bulk({ act: { verb, text, done, isDangerous, word, missing }, noun, page, close, children }) {
  const [state, setState] = useState(/** @type {any} */ ({ step: "counting", sum: { count: 0 } }));
  const [pace, setPace] = useState(0);
  const [typed, setTyped] = useState("");
  const counted = useRef(0); // how many the dry run has found
  const isStopped = useRef(false);
  const isClosed = useRef(false);
  const { step, sum, error, all = 0 } = state;

  useLayoutEffect(() => {
    readAll(sum, true);
    // After Stop, a request may still be answered, but it is not retried.
    const unsubscribe = retryCause.subscribe(() => isStopped.current && retryCause.value && stopChanges());
    return () => {
      unsubscribe();
      isStopped.current = true;
    };
  }, []);

  function stop() {
    isStopped.current = true;
    if (retryCause.value) stopChanges();
  }

  function leave() {
    isStopped.current = true;
    isClosed.current = true;
    close();
  }

  // A request that has failed may have changed some.
  const progressOf = (sum, error) => `${error ? "At least " : ""}${number(sum.count)} of ${number(all)} ${done}.`;

  async function readAll(sum, isDry) {
    const tell = (step, error) => {
      if (!isClosed.current) setState({ step, sum, error, all: isDry ? sum.count : all });
      else if (!isDry) announce(`${progressOf(sum, error)} ${error?.detail ?? ""}`, true);
    };
    isStopped.current = false;
    try {
      do {
        tell(isDry ? "counting" : "changing");
        const beginMs = Date.now();
        const found = await page(sum, isDry ? COUNTED : Math.min(pace || CHANGED, CHANGED), isDry);
        sum = added(sum, found);
        if (pace && sum.cursor) await pause(beginMs + (1000 * found.count) / pace - Date.now());
      } while (sum.cursor && !isStopped.current);
      if (isDry) counted.current = sum.found ?? 0;
      const gone = counted.current - (sum.found ?? 0);
      if (missing && gone > 0 && !sum.cursor) sum = added(sum, { count: 0, skipped: { [missing]: gone } });
      tell(isDry ? "asking" : sum.cursor ? "stopped" : "done");
    } catch (error) {
      tell(isDry ? "failed" : "stopped", error);
    }
  }

  const titles = {
    counting: "Counting",
    failed: "Counting failed",
    asking: all ? `${verb} ${count(all, noun)}?` : `No ${noun} to change`,
    changing: `${verb}: ${count(all, noun)}`,
    stopped: error ? "Stopped by an error" : "Stopped",
    done: "Done",
  };
  const isAsking = step === "asking" && all > 0;
  const mayBegin = isAsking || step === "stopped";
  const begin = () => readAll(isAsking ? { count: 0, id: sum.id } : sum, false);
  // These buttons take each other's place, so they ignore the rest of a double click.
  const proceed = html`<button type="button" class="primary ${isDangerous ? "danger" : ""}"
    disabled=${word && typed.trim().toLowerCase() !== word}
    onClick=${(event) => event.detail > 1 || begin()}>${isAsking ? `${verb} ${number(all)}` : "Continue"}</button>`;
  const stopping = html`<button type="button" onClick=${(event) => event.detail > 1 || stop()}>Stop</button>`;
  const buttons = mayBegin ? proceed : step === "changing" && stopping;
  return html`<${Dialog} title=${titles[step]} close=${leave} leave="Close" buttons=${buttons}>
    <div role="status" aria-live="polite">
      ${step === "counting" && html`<p>${number(sum.count)} so far…</p>`}
      ${isAsking && html`<p>${text}</p>`}
      ${
        ["changing", "stopped", "done"].includes(step) &&
        html`<progress max=${all} value=${sum.count} aria-label="Progress"></progress>
        <p>${progressOf(sum, error)}</p>`
      }
      <ul class="follows">
        ${Object.entries(isAsking ? sum.effects : {}).map(([what, names]) => {
          const each = Object.entries(names).map(([name, times]) => `${name} (${number(times)})`);
          return html`<li>${what}: ${some(each)}</li>`;
        })}
        ${isAsking && Object.keys(sum.effects ?? {}).some((what) => REPEATS.test(what)) && html`<li>${OTHER_ARGUMENTS}</li>`}
        ${Object.entries(sum.skipped ?? {}).map(([why, times]) => html`<li><b>${number(times)} skipped:</b> ${why}</li>`)}
        ${Boolean(sum.gaps?.length) && html`<li>This node may lack some ended runs. Those are skipped.</li>`}
      </ul>
    </div>
    ${isAsking && children}
    ${
      isAsking &&
      word &&
      html`<label><span>Type <b>${word}</b> to confirm</span>
        <input autocomplete="off" spellcheck="false" onInput=${(event) => setTyped(event.target.value)} />
      </label>`
    }
    ${error && html`<${Failure} error=${error} />`}
    ${
      mayBegin &&
      html`<label><span>Rate</span>
        <select value=${pace} onChange=${(event) => setPace(Number(event.target.value))}>
          <option value="0">as fast as possible</option>
          ${PACES.map((one) => html`<option value=${one}>${number(one)} per second</option>`)}
        </select>
      </label>`
    }
    ${step === "changing" && html`<p class="note">Closing this dialog or the page stops the action.</p>`}
  <//>`;
}
