// The policy of a theme, a form to change it, and a preview of the retries.

import { html, useState } from "../vendor/preact.js";
import { change, hasNoFunctions, get, may, path } from "../app/api.js";
import { useLive } from "../app/live.js";
import { Act, Loaded, pressMain } from "../app/parts.js";
import { duration, durationAdvice, editable, parseDuration } from "../app/time.js";
import { count, number } from "../app/words.js";

// Titles of the fields. A field without a title is shown with its name and the server's description.
const TITLES = {
  repeat_ms: "Retry delay",
  backoff: "Backoff",
  repeat_cap_ms: "Maximum delay",
  jitter_permille: "Jitter",
  max_attempts: "Failures until parked",
  lease_ms: "Lease (visibility timeout)",
  progress_ms: "Progress timeout",
  max_active: "Concurrency limit",
  max_sessions: "Maximum sessions",
  max_active_per_group: "Concurrency per group",
  max_starts_per_minute: "Starts per minute",
  in_order: "FIFO per group (0 or 1)",
  take_turns: "Fair scheduling (0 or 1)",
  keep_parked_ms: "Remove parked sessions after",
  history: "History of ended sessions",
};
const CHOICES = { fixed: "fixed delay", exponential: "exponential (doubling)" };
const ORDER = Object.keys(TITLES);
const NONE = "no limit"; // shown for the value 0
const SHOWN = 6; // number of attempts in the preview
const STEADY = 50; // after so many failures, delays no longer grow

// How to show, edit and parse a field, which depends on the unit or prefix in its name.
function kindOf(name) {
  if (name.endsWith("_ms")) {
    const isBound = name === "progress_ms" || name === "keep_parked_ms";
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
  return html`<small>set manually; the code has ${kindOf(name).show(inCode)}</small>
    ${may("admin") && html`<${Act} act=${reset} done="Policy saved" after=${reload}>Undo<//>`}`;
}

/** @param {{ name: string, policy: Api.PolicyView, defaults?: Api.PolicyFields, manual?: string[], attempts?: number | null, reload: () => void }} props */
export function Policy({ name: theme, policy, defaults = {}, manual = [], attempts, reload }) {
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
        ? html`<${Form} theme=${theme} policy=${policy} attempts=${attempts} close=${() => {
            setOpen(false);
            reload();
          }} />`
        : html`<div class="cards padded">
          <dl class="policy">
            ${fieldsOf(policy).map(
              (name) => html`<div>
                <dt title=${name}>${TITLES[name] ?? name}</dt>
                <dd>${
                  kindOf(name).show(name === "max_attempts" ? limitOf(policy, attempts) : policy[name])
                } ${
                  name === "max_attempts" &&
                  limitOf(policy, attempts) !== policy.max_attempts &&
                  html`<small>from the code</small>`
                }${source(theme, name, defaults[name], manual.includes(name), reload)}</dd>
              </div>`,
            )}
          </dl>
          <${Preview} policy=${policy} attempts=${attempts} />
        </div>`
    }
  </section>`;
}

// The descriptions and choices of the fields, from the server.
const described = async () => {
  const document = await get("openapi.json");
  return document.components.schemas.PolicyFields.properties;
};

/** @param {{ theme: string, policy: Api.PolicyView, attempts?: number | null, close: () => void }} props */
function Form({ theme, policy, attempts, close }) {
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
    <${Preview} policy=${{ ...policy, ...changes }} attempts=${attempts} />
    <div class="buttons">
      <button type="button" onClick=${close}>Cancel</button>
      <${Act} kind="primary" disabled=${wrong.size > 0 || !Object.keys(changes).length} act=${save}
        done="Policy saved" after=${close}>Save<//>
    </div>
  </form>`}<//>`;
}

// The failures until a session is parked, or 0. `attempts` is the limit in the code of a function:
// null if it has none, and undefined if the theme is no declared function.
function limitOf({ max_attempts }, attempts) {
  const limits = [max_attempts, attempts].filter(Boolean);
  return limits.length ? Math.min(...limits) : 0;
}

// The pauses between the attempts of a session that keeps failing.
/** @param {{ policy: Api.PolicyView, attempts?: number | null }} props */
function Preview({ policy, attempts }) {
  const { repeat_ms, repeat_cap_ms } = policy;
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
  const most = limitOf(policy, attempts);
  const retries = most ? most - 1 : Infinity;
  const delays = Array.from({ length: Math.min(retries, SHOWN) }, (_, at) => delay(at + 1));
  return html`<div class="preview">
    <p class="note">With this policy, a session that keeps failing is retried after</p>
    <ol>
      ${delays.map((ms) => html`<li>${duration(ms)}</li>`)}
      ${retries > SHOWN && html`<li class="rest">…</li>`}
      ${most ? html`<li class="end">${parked(most)}</li>` : html`<li class="rest">without limit</li>`}
    </ol>
    ${
      attempts === undefined &&
      !hasNoFunctions.value &&
      html`<p class="note">A durable function also has a limit in its code, <code>attempts</code>.
        ${" "}The lower limit applies.</p>`
    }
  </div>`;
}
