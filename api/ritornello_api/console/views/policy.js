// The policy of a theme, a form to change it, and a preview of the retries.

import { html, useState } from "../vendor/preact.js";
import { change, hasNoFunctions, get, may, path } from "../app/api.js";
import { Confirm, Dialog, Subject } from "../app/dialogs.js";
import { Field } from "../app/fields.js";
import { useLive } from "../app/live.js";
import { Act, Loaded } from "../app/parts.js";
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
  max_starts_per_minute_per_group: "Starts per minute per group",
  in_order: "FIFO per group (0 or 1)",
  take_turns: "Fair scheduling (0 or 1)",
  keep_parked_ms: "Remove parked sessions after",
  history: "History of ended sessions",
};
const CHOICES = { fixed: "fixed delay", exponential: "exponential" };
const ORDER = Object.keys(TITLES);
const NONE = "no limit"; // shown for the value 0
const SHOWN = 6; // number of attempts in the preview
const DEFAULT_REPEAT_MS = 10_000; // the only first delay that the cap shortens
const STEADY = 50; // after so many failures, delays no longer grow

// How to show, edit and parse a field, which depends on the unit or prefix in its name. For a bound,
// 0 means no limit.
function kindOf(name) {
  const isBound = name.startsWith("max_") || name === "progress_ms" || name === "keep_parked_ms";
  const unit = unitOf(name);
  return {
    ...unit,
    show: (value) => (isBound && !value ? NONE : unit.show(value)),
    write: (value) => (isBound && !value ? NONE : unit.write(value)),
    read: (text) => (isBound && text.trim().toLowerCase() === NONE ? 0 : unit.read(text)),
  };
}

function unitOf(name) {
  if (name.endsWith("_ms")) return { show: duration, write: editable, read: parseDuration, advice: durationAdvice };
  if (name.endsWith("_permille")) {
    return {
      show: (one) => `±${one / 10}%`,
      write: (one) => `${one / 10}%`,
      read: percent,
      advice: () => "Write a percentage such as 10% or 2.5%.",
    };
  }
  return {
    show: (one) => (typeof one === "number" ? number(one) : (CHOICES[one] ?? one)),
    write: String,
    read: (text) => (/^\d+$/.test(text.trim()) ? Number(text) : null),
    advice: () => "Write a whole number, with digits only.",
  };
}

function percent(text) {
  const found = /^(\d+(?:\.\d+)?)\s*%?$/.exec(text.trim());
  return found && Math.round(Number(found[1]) * 10);
}

const fieldsOf = (policy) =>
  Object.keys(policy).sort((a, b) => (ORDER.indexOf(a) + 1 || 99) - (ORDER.indexOf(b) + 1 || 99));

const reset = (theme, name) => change("DELETE", path`v1/themes/${theme}/policy/${name}`);

// Where a value comes from, unless it is the default.
function source(theme, name, inCode, isManual, reload) {
  if (!isManual) return inCode !== undefined && html`<small>from the code</small>`;
  const title = TITLES[name] ?? name;
  const coded = inCode === undefined ? "" : kindOf(name).show(inCode);
  return html`<small>set manually${coded && `; the code has ${coded}`}</small>
    ${
      may("admin") &&
      html`<${Confirm} kind="quiet" question=${`Reset “${title}”?`} verb="Reset" label=${`Reset ${title}…`}
        text=${`It returns to ${coded ? `the code's value, ${coded}` : "its default"}, and follows the code from now on.`}
        act=${() => reset(theme, name)} done="Policy saved" after=${reload}>Reset…<//>`
    }`;
}

/** @param {{ name: string, policy: Api.PolicyView, defaults?: Api.PolicyFields, manual?: string[], attempts?: number | null, reload: () => void }} props */
export function Policy({ name: theme, policy, defaults = {}, manual = [], attempts, reload }) {
  const [isOpen, setOpen] = useState(false);
  const close = () => {
    setOpen(false);
    reload();
  };
  return html`<${Subject.Provider} value=${[["Theme", theme]]}><section>
    <div class="bar">
      <h2>Policy</h2>
      ${may("admin") && html`<button type="button" onClick=${() => setOpen(true)}>Change…</button>`}
    </div>
    ${isOpen && html`<${Form} theme=${theme} policy=${policy} defaults=${defaults} manual=${manual} attempts=${attempts} close=${close} />`}
    <div class="cards padded">
      <dl class="policy">
        ${fieldsOf(policy).map(
          (name) => html`<div>
            <dt title=${name}>${TITLES[name] ?? name}</dt>
            <dd>${kindOf(name).show(name === "max_attempts" ? limitOf(policy, attempts) : policy[name])} ${
              name === "max_attempts" && limitOf(policy, attempts) !== policy.max_attempts && html`<small>from the code</small>`
            }${source(theme, name, defaults[name], manual.includes(name), reload)}</dd>
          </div>`,
        )}
      </dl>
      <${Preview} policy=${policy} attempts=${attempts} />
    </div>
  </section><//>`;
}

// The descriptions, defaults and choices of the fields, from the server.
const described = async () => {
  const document = await get("openapi.json");
  return document.components.schemas.PolicyFields.properties;
};

// What the edited `texts` mean: new values, settings to reset, and those that cannot be read.
function editsIn(texts, policy, manual) {
  const changes = {};
  const resets = [];
  const wrong = new Set();
  for (const [name, text] of Object.entries(texts)) {
    const value = typeof policy[name] === "number" ? kindOf(name).read(text) : text;
    if (!text.trim()) {
      if (manual.includes(name)) resets.push(name);
    } else if (value === null) wrong.add(name);
    else if (value !== policy[name] || !manual.includes(name)) changes[name] = value;
  }
  return { changes, resets, wrong };
}

// A field has a value only if its setting is set manually. So emptying it resets the setting.
/** @param {{ theme: string, policy: Api.PolicyView, defaults: Api.PolicyFields, manual: string[], attempts?: number | null, close: () => void }} props */
function Form({ theme, policy, defaults, manual, attempts, close }) {
  const live = useLive(described, [], 0);
  const [texts, setTexts] = useState({});
  const { changes, resets, wrong } = editsIn(texts, policy, manual);
  const hasChanges = Object.keys(changes).length > 0;
  const save = async () => {
    if (hasChanges) await change("PATCH", path`v1/themes/${theme}/policy`, { json: changes });
    for (const name of resets) await reset(theme, name);
  };

  // The value of a setting that is not set manually. Undefined if only the server knows it.
  const unsetOf = (name) => (manual.includes(name) ? (defaults[name] ?? live.value?.[name]?.default) : policy[name]);
  const field = (name, schema) => {
    const choices = schema?.enum;
    const { show, write, advice } = kindOf(name);
    const set = (event) => setTexts({ ...texts, [name]: event.target.value });
    const text = texts[name] ?? (manual.includes(name) ? write(policy[name]) : "");
    const unset = unsetOf(name) === undefined ? "default" : show(unsetOf(name));
    return html`<${Field} name=${name} label=${TITLES[name] ?? name} mistake=${wrong.has(name) && advice(text)}>
      ${
        choices
          ? html`<select value=${text} onChange=${set}>
            <option value="">not set: ${unset}</option>
            ${choices.map((one) => html`<option value=${one}>${CHOICES[one] ?? one}</option>`)}
          </select>`
          : html`<input value=${text} onInput=${set} placeholder=${`not set: ${unset}`} autocomplete="off" />`
      }
      ${!TITLES[name] && html`<small>${schema?.description}</small>`}
    <//>`;
  };

  const afterResets = Object.fromEntries(resets.map((name) => [name, unsetOf(name) ?? policy[name]]));
  const button = html`<${Act} kind="primary" disabled=${wrong.size > 0 || !(hasChanges || resets.length)} act=${save}
    done="Policy saved" after=${close}>Save<//>`;
  return html`<${Dialog} title="Change the policy" close=${close} buttons=${button}>
    <p class="note">An empty field follows the code, or else the default. To lift a limit of the code, write “${NONE}”.</p>
    <${Loaded} live=${live}>${(fields) => html`<div class="policy-fields">${fieldsOf(policy).map((name) => field(name, fields[name]))}</div>
      <${Preview} policy=${{ ...policy, ...afterResets, ...changes }} attempts=${attempts} />`}<//>
  <//>`;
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
  const capMs = repeat_ms === DEFAULT_REPEAT_MS ? repeat_cap_ms : Math.max(repeat_cap_ms, repeat_ms);
  const delay = (failures) =>
    policy.backoff === "exponential"
      ? Math.min(repeat_ms * 2 ** (failures - 1), capMs)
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
