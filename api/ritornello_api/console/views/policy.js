// The policy of a theme, a form to change it, and a preview of the retries.

import { html, useState } from "../vendor/preact.js";
import { change, get, may, path } from "../app/api.js";
import { useLive } from "../app/live.js";
import { Act, Loaded, pressMain } from "../app/parts.js";
import { duration, durationAdvice, editable, parseDuration } from "../app/time.js";
import { count, number } from "../app/words.js";

// Titles of the fields. A field without a title is shown with its name and the server's description.
const TITLES = {
  repeat_ms: "Pause after a failure",
  backoff: "Further pauses",
  repeat_cap_ms: "Longest pause",
  jitter_permille: "Vary pauses by",
  max_attempts: "Failures until parked",
  lease_ms: "Worker lost without heartbeat for",
  progress_ms: "Worker stuck without progress for",
  max_active: "Active sessions at a time",
  max_sessions: "Sessions in total",
  max_active_per_group: "Active sessions per group",
  max_starts_per_minute: "Starts per minute",
  in_order: "Each group in order (0 or 1)",
  history: "History of ended sessions",
};
const CHOICES = { fixed: "stay the same", exponential: "double each time" };
const ORDER = Object.keys(TITLES);
const NONE = "no limit"; // shown for the value 0
const SHOWN = 6; // number of attempts in the preview
const STEADY = 50; // after so many failures, pauses no longer grow
const OF_FUNCTIONS = 20; // the default of `attempts`, the limit in the code of durable functions

// How to show, edit and parse a field, which depends on the unit or prefix in its name.
function kindOf(name) {
  if (name.endsWith("_ms")) {
    const isBound = name === "progress_ms";
    return {
      show: (ms) => (isBound && !ms ? NONE : duration(ms)),
      write: (ms) => (isBound && !ms ? "" : editable(ms)),
      read: (text) => (isBound && !text.trim() ? 0 : parseDuration(text)),
      advice: durationAdvice,
    };
  }
  if (name.endsWith("_permille")) {
    return {
      show: (one) => `±${one / 10}%`,
      write: (one) => `${one / 10}%`,
      read: percent,
      advice: () => "Write a percentage such as 10% or 2.5%.",
    };
  }
  const isBound = name.startsWith("max_");
  return {
    show: (one) =>
      isBound && !one ? NONE : typeof one === "number" ? number(one) : (CHOICES[one] ?? one),
    write: (one) => (isBound && !one ? "" : String(one)),
    read: (text) => (isBound && !text.trim() ? 0 : /^\d+$/.test(text.trim()) ? Number(text) : null),
    advice: () => "Write a whole number, with digits only.",
  };
}

function percent(text) {
  const found = /^(\d+(?:\.\d+)?)\s*%?$/.exec(text.trim());
  return found && Math.round(Number(found[1]) * 10);
}

const fieldsOf = (policy) =>
  Object.keys(policy).sort((a, b) => (ORDER.indexOf(a) + 1 || 99) - (ORDER.indexOf(b) + 1 || 99));

// Where a value comes from, if workers have brought one.
function source(theme, name, inCode, isManual, reload) {
  if (inCode === undefined) return null;
  if (!isManual) return html`<small>from the code</small>`;
  const reset = () => change("DELETE", path`v1/themes/${theme}/policy/${name}`);
  return html`<small>set by hand; the code has ${kindOf(name).show(inCode)}</small>
    ${may("admin") && html`<${Act} act=${reset} done="Policy saved" after=${reload}>Undo<//>`}`;
}

/** @param {{ name: string, policy: Api.PolicyView, defaults?: Api.PolicyFields, manual?: string[], reload: () => void }} props */
export function Policy({ name: theme, policy, defaults = {}, manual = [], reload }) {
  const [isOpen, setOpen] = useState(false);
  return html`<section>
    <div class="bar">
      <h2>Policy</h2>
      ${
        may("admin") &&
        !isOpen &&
        html`<button type="button"
        onClick=${() => setOpen(true)}>Change…</button>`
      }
    </div>
    ${
      isOpen
        ? html`<${Form} theme=${theme} policy=${policy} close=${() => {
            setOpen(false);
            reload();
          }} />`
        : html`<div class="cards padded">
          <dl class="policy">
            ${fieldsOf(policy).map(
              (name) => html`<div>
                <dt title=${name}>${TITLES[name] ?? name}</dt>
                <dd>${
                  name === "max_attempts" ? attempts(policy) : kindOf(name).show(policy[name])
                } ${source(theme, name, defaults[name], manual.includes(name), reload)}</dd>
              </div>`,
            )}
          </dl>
          <${Preview} policy=${policy} />
        </div>`
    }
  </section>`;
}

// The descriptions and choices of the fields, from the server.
const described = async () => {
  const document = await get("openapi.json");
  return document.components.schemas.PolicyFields.properties;
};

/** @param {{ theme: string, policy: Api.PolicyView, close: () => void }} props */
function Form({ theme, policy, close }) {
  const live = useLive(described, [], 0);
  const [texts, setTexts] = useState({});
  const changes = {};
  const wrong = new Set();
  for (const [name, text] of Object.entries(texts)) {
    const value = typeof policy[name] === "number" ? kindOf(name).read(text) : text;
    if (value === null) wrong.add(name);
    else if (value !== policy[name]) changes[name] = value;
  }
  const save = () => change("PATCH", path`v1/themes/${theme}/policy`, { json: changes });
  return html`<${Loaded} live=${live}>${(
    fields,
  ) => html`<form class="cards padded" onKeyDown=${pressMain}>
    <div class="policy-fields">
      ${fieldsOf(policy).map((name) => {
        const choices = fields[name]?.enum;
        const set = (event) => setTexts({ ...texts, [name]: event.target.value });
        const value = texts[name] ?? kindOf(name).write(policy[name]);
        return html`<label>
          <span>${TITLES[name] ?? name}</span>
          ${
            choices
              ? html`<select onChange=${set}>${choices.map(
                  (one) =>
                    html`<option value=${one}
                      selected=${one === value}>${CHOICES[one] ?? one}</option>`,
                )}</select>`
              : html`<input value=${value} onInput=${set} placeholder=${NONE}
                aria-invalid=${wrong.has(name)} autocomplete="off" />`
          }
          ${wrong.has(name) && html`<small>${kindOf(name).advice(value)}</small>`}
          ${!TITLES[name] && html`<small>${fields[name]?.description}</small>`}
        </label>`;
      })}
    </div>
    <${Preview} policy=${{ ...policy, ...changes }} />
    <div class="buttons">
      <button type="button" onClick=${close}>Cancel</button>
      <${Act} kind="primary" disabled=${wrong.size > 0 || !Object.keys(changes).length} act=${save}
        done="Policy saved" after=${close}>Save<//>
    </div>
  </form>`}<//>`;
}

// Whether the policy parks runs of functions before their own limit does.
const isStricter = ({ max_attempts: most }) => most > 0 && most <= OF_FUNCTIONS;

// The limits that count for runs of functions, and for other sessions.
function attempts(policy) {
  const most = kindOf("max_attempts").show(policy.max_attempts);
  return isStricter(policy) ? most : html`functions: ${OF_FUNCTIONS}<br />others: ${most}`;
}

// The pauses between the attempts of a session that keeps failing.
/** @param {{ policy: Api.PolicyView }} props */
function Preview({ policy }) {
  const { repeat_ms, repeat_cap_ms, max_attempts } = policy;
  const delay = (failures) =>
    policy.backoff === "exponential"
      ? Math.min(repeat_ms * 2 ** (failures - 1), repeat_cap_ms)
      : repeat_ms;
  const parked = (most) => {
    let allMs = 0;
    for (let failures = 1; failures < Math.min(most, STEADY); failures++) allMs += delay(failures);
    allMs += Math.max(most - STEADY, 0) * delay(STEADY);
    return `parked after ${count(most, "failure")}${allMs ? `, in ${duration(allMs)}` : ""}`;
  };
  const first = isStricter(policy) ? max_attempts : OF_FUNCTIONS;
  const delays = Array.from({ length: Math.min(first - 1, SHOWN) }, (_, at) => delay(at + 1));
  return html`<div class="preview">
    <p class="note">With this policy, a session that keeps failing is retried after</p>
    <ol>
      ${delays.map((ms) => html`<li>${duration(ms)}</li>`)}
      ${first - 1 > SHOWN && html`<li class="rest">…</li>`}
      <li class="end">${isStricter(policy) ? "" : "functions: "}${parked(first)}</li>
      ${
        !isStricter(policy) &&
        html`<li class=${max_attempts ? "end" : "rest"}>others: ${
          max_attempts ? parked(max_attempts) : "retried without limit"
        }</li>`
      }
    </ol>
    <p class="note">The limit of a durable function is in its code: <code>attempts</code>, ${OF_FUNCTIONS} by default.
      ${" "}If the policy has a lower limit, that one counts.</p>
  </div>`;
}
