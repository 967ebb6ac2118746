// The filters of a list. The address has their only copy, and each one in it has a field. So the
// form, the list and the dialog of a bulk action always agree.

import { html } from "../vendor/preact.js";
import { AppliedText, Field } from "./fields.js";

/**
 * A filter with `choices` has a menu of these values and their titles. A rare one has a field only
 * while it is set. `any` says what it selects without a value.
 * @typedef {{ label: string, hint?: string, any?: string, choices?: Record<string, string>, isRare?: boolean }} Filter
 * @typedef {Record<string, Filter>} FilterTable
 */

// The filters of the table, and any others that the query has.
/** @type {(table: FilterTable, query: object) => [string, Filter][]} */
function filtersOf(table, query) {
  const others = Object.keys(query).filter((name) => query[name] && !Object.hasOwn(table, name));
  return Object.entries({ ...table, ...Object.fromEntries(others.map((name) => [name, { label: name }])) });
}

// The selection of a query in words, as a `Subject` for dialogs.
/** @type {(table: FilterTable, query: object) => any[][]} */
export function describe(table, query) {
  const rows = filtersOf(table, query).map(([name, { label, choices, any }]) => {
    const value = query[name];
    return [label, value ? (choices?.[value] ?? value) : any];
  });
  return rows.filter(([, value]) => value);
}

/** @param {{ table: FilterTable, query: any, change: (name: string, value: string) => void }} props */
export function Filters({ table, query, change }) {
  const shown = filtersOf(table, query).filter(([name, { isRare }]) => query[name] || !isRare);
  return html`<div class="filters">${shown.map(([name, { label, hint, any, choices }]) => {
    const control = { name, value: query[name] ?? "", apply: (value) => change(name, value) };
    return html`<${Field} key=${name} name=${name} label=${label}>${
      choices
        ? html`<${Menu} ...${control} choices=${choices} />`
        : html`<${AppliedText} ...${control} placeholder=${hint ?? any} />`
    }<//>`;
  })}</div>`;
}

// An address can have a value that is none of the choices. The menu then shows it too.
function Menu({ name, value, choices, apply }) {
  const options = Object.entries(Object.hasOwn(choices, value) ? choices : { ...choices, [value]: value });
  return html`<select name=${name} value=${value} onChange=${(event) => apply(event.target.value)}>
    ${options.map(([choice, title]) => html`<option value=${choice}>${title}</option>`)}
  </select>`;
}
