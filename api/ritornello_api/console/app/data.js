// Data of sessions, shown as JSON, text or hex.

import { html, useMemo, useState } from "../vendor/preact.js";
import { Choice } from "./parts.js";

const SHOWN_BYTES = 64 * 1024; // size of the data to show at first
const JSON_BYTES = 1 << 20; // larger data is not parsed
const TOKEN = /"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+/g;
const LONG_NUMBER = /^-?\d[\d.eE+-]{15,}$/; // JavaScript may round such numbers
const DEPTH_MAX = 1000; // writing deeper values can overflow the stack
const DEPTHS = new Map(Object.entries({ "[": 1, "{": 1, "]": -1, "}": -1 }));

export function decoded(base64) {
  return Uint8Array.from(atob(base64), (one) => one.charCodeAt(0));
}

export function joined(chunks) {
  const whole = new Uint8Array(chunks.reduce((size, one) => size + one.length, 0));
  let at = 0;
  for (const one of chunks) {
    whole.set(one, at);
    at += one.length;
  }
  return whole;
}

// Bytes as text, or null if they are not text.
export function textOf(data) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true }).decode(data);
    return /[\0-\x08\x0e-\x1a]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

// Parse JSON, and keep the digits of long numbers. Undefined if the text is not JSON, or too deep.
export function parse(text) {
  try {
    JSON.parse(text);
  } catch {
    return undefined;
  }
  const kept = Array.from(text.matchAll(TOKEN), ([one]) =>
    LONG_NUMBER.test(one) ? `"\\u0001${one}"` : one,
  );
  let depth = 0;
  for (const one of kept) {
    depth += DEPTHS.get(one) ?? 0;
    if (depth > DEPTH_MAX) return undefined;
  }
  return JSON.parse(kept.join(""));
}

// Write a value that `parse` returned as JSON. `indent` is that of JSON.stringify.
export function written(value, indent) {
  return JSON.stringify(value, null, indent).replace(/"\\u0001([^"]+)"/g, "$1");
}

function hex(data) {
  const lines = [];
  for (let at = 0; at < data.length; at += 16) {
    const row = Array.from(data.subarray(at, at + 16));
    const codes = row.map((one) => one.toString(16).padStart(2, "0")).join(" ");
    const signs = row
      .map((one) => (one > 31 && one < 127 ? String.fromCharCode(one) : "·"))
      .join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${codes.padEnd(48)} ${signs}`);
  }
  return lines.join("\n");
}

// JSON with highlighted names and strings.
export function Json({ value, indent = 2 }) {
  const text = written(value, indent) ?? "";
  if (text.length > SHOWN_BYTES) return text;
  const parts = text.split(/("(?:[^"\\]|\\.)*"(?:\s*:)?)/);
  return parts.map((one, at) =>
    at % 2 ? html`<span class=${one.endsWith(":") ? "name" : "string"}>${one}</span>` : one,
  );
}

// A box with data, and buttons to show it as JSON, text or hex.
export function Data({ chunks, label }) {
  const [isWhole, setWhole] = useState(false);
  const [chosen, setChosen] = useState();
  const { whole, text, values } = useMemo(() => looked(chunks), [chunks]);
  const forms = [values && "JSON", text !== null && "Text", "Hex"].filter(Boolean);
  const form = forms.includes(chosen) ? chosen : forms[0];
  const most = isWhole ? Infinity : SHOWN_BYTES;
  const shown = useMemo(() => {
    if (form === "JSON")
      return values.map((one, at) => [at > 0 && "\n", html`<${Json} value=${one} />`]);
    return form === "Text" ? text?.slice(0, most) : hex(whole.subarray(0, most));
  }, [chunks, form, most]);
  if (!whole.length) return html`<p class="note">${label} is empty.</p>`;
  return html`<div class="data">
    ${
      forms.length > 1 &&
      html`<${Choice} label="Show as" choices=${forms.map((one) => [one, one])} chosen=${form}
        choose=${setChosen} />`
    }
    <pre tabindex="0" aria-label=${label}>${shown}</pre>
    ${
      form !== "JSON" &&
      most < whole.length &&
      html`<button type="button" onClick=${() => setWhole(true)}>Show all</button>`
    }
  </div>`;
}

// The chunks as bytes, as text (or null) and as JSON values (or undefined).
function looked(chunks) {
  const whole = joined(chunks);
  const text = textOf(whole);
  const isShort = text !== null && whole.length <= JSON_BYTES;
  return { whole, text, values: isShort ? valuesOf(text, chunks) : undefined };
}

// The JSON value of the whole text, or one value for each chunk. Undefined if neither is JSON.
function valuesOf(text, chunks) {
  const one = parse(text);
  if (one !== undefined) return [one];
  if (chunks.length < 2) return undefined;
  const all = chunks.map((chunk) => parse(textOf(chunk) ?? ""));
  return all.includes(undefined) ? undefined : all;
}
