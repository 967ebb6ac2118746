// A form that starts a run, with a field for each parameter of the function.

import { html, useState } from "../vendor/preact.js";
import { change, path } from "../app/api.js";
import { parse, written } from "../app/data.js";
import { Dialog } from "../app/dialogs.js";
import { Field } from "../app/fields.js";
import { mistakeIn } from "../app/json.js";
import { Act, announce } from "../app/parts.js";
import { go } from "../app/routing.js";
import { callText } from "../app/runs.js";

// An undeclared function may take anything.
const ANY = [
  { name: "args", kind: "args" },
  { name: "kwargs", kind: "kwargs" },
];
const LISTS = { args: "array", kwargs: "object" };
const HINTS = { array: "a list: [1, 2]", object: 'an object: {"a": 1}', string: "text" };

// The JSON type of a parameter, and its choices, as far as the schema says.
function formOf({ name, kind }, schema) {
  const own = schema?.properties?.[name] ?? {};
  const some = own.anyOf?.filter((one) => one.type !== "null");
  const { $ref, ...plain } = some?.length === 1 ? some[0] : own;
  const found = schema?.$defs?.[$ref?.split("/").at(-1)] ?? plain;
  if (LISTS[kind]) return { type: LISTS[kind], choices: undefined };
  return { type: found.type, choices: found.type === "boolean" ? [true, false] : found.enum };
}

// The value that a text stands for, or the mistake in it. What is not JSON counts as text.
function read(text, { kind }, { type, choices }) {
  if (type === "string" && !choices) return { value: text };
  const value = parse(text);
  const found = Array.isArray(value) ? "array" : value && typeof value;
  const mistake = mistakeIn(text) ?? (LISTS[kind] && found !== type && `Write ${HINTS[type]}`);
  return mistake ? { mistake } : { value: value === undefined ? text : value };
}

// The arguments of the call, and mistakes by parameter. Empty fields are left out.
function callOf(parameters, schema, texts) {
  const args = [];
  const named = [];
  const mistakes = new Map();
  const hasMore = parameters.some((one) => one.kind === "args" && texts.get(one.name));
  let skipped;
  for (const one of parameters) {
    const isByPlace = ["positional", "args"].includes(one.kind) || (one.kind === "either" && hasMore);
    const text = texts.get(one.name);
    if (!text) {
      if (isByPlace) skipped ??= one.name;
      continue;
    }
    const { value, mistake } = read(text, one, formOf(one, schema));
    if (mistake || (isByPlace && skipped)) mistakes.set(one.name, mistake || `Fill in ${skipped} too.`);
    else if (one.kind === "kwargs") named.push(...Object.entries(value));
    else if (isByPlace) args.push(...(one.kind === "args" ? value : [value]));
    else named.push([one.name, value]);
  }
  return { call: { args, kwargs: Object.fromEntries(named) }, mistakes };
}

export function Start({ name, declaration, close }) {
  const { parameters = ANY, schema } = declaration ?? {};
  const [texts, setTexts] = useState(new Map());
  const [options, setOptions] = useState({});
  const { call, mistakes } = callOf(parameters, schema, texts);
  const isComplete = parameters.every((one) => !one.required || texts.get(one.name));
  const start = () =>
    change("POST", path`v1/functions/${name}/runs`, { body: written({ ...call, ...options }) });
  const show = (run) => {
    go(["runs", run.id]);
    if (!run.created) announce("A run with this key exists already, so none was started.", true);
  };
  const option = (field, title) => html`<${Field} name=${field} label=${title}>
    <input placeholder="optional" autocomplete="off" spellcheck="false"
      onInput=${(event) => setOptions({ ...options, [field]: event.target.value.trim() || undefined })} />
  <//>`;
  const button = html`<${Act} kind="primary" disabled=${!isComplete || mistakes.size > 0} act=${start} after=${show}>Start<//>`;
  return html`<${Dialog} title=${`Start a run of ${name}`} close=${close} buttons=${button}>
    ${parameters.map(
      (one) => html`<${Parameter} key=${one.name} one=${one} ...${formOf(one, schema)}
        mistake=${mistakes.get(one.name)} set=${(text) => setTexts(new Map(texts).set(one.name, text))} />`,
    )}
    <div class="filters">${option("key", "Run key")}${option("group", "Run group")}</div>
    <pre class="box call" aria-label="Call">${callText(name, call, written)}</pre>
  <//>`;
}

function Parameter({ one, type, choices, mistake, set }) {
  const changed = (event) => set(event.target.value);
  const label = html`<code>${one.name}</code>${!one.required && " (optional)"}`;
  return html`<${Field} label=${label} mistake=${mistake}>
    ${
      choices
        ? html`<select onChange=${changed}>
          <option value=""></option>
          ${choices.map((choice) => html`<option value=${written(choice)}>${typeof choice === "string" ? choice : written(choice)}</option>`)}
        </select>`
        : html`<input placeholder=${HINTS[type] ?? type ?? "text or JSON"}
          autocomplete="off" spellcheck="false" onInput=${changed} />`
    }
  <//>`;
}
