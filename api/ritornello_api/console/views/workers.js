// The workers of apps, with their functions and the themes of their handlers.

import { html } from "../vendor/preact.js";
import { get } from "../app/api.js";
import { useLive } from "../app/live.js";
import { Time } from "../app/parts.js";
import { number, some } from "../app/words.js";

const PAGE = 200;

// All workers, or those with a handler for `theme`.
/** @param {{ theme?: string }} props */
export function WorkerSection({ theme }) {
  const page = useLive(() => get("v1/workers", { limit: PAGE }), []).value;
  const workers = page?.workers.filter((one) => !theme || themesOf(one).includes(theme));
  if (!workers?.length) return null;
  return html`<section aria-label="Workers">
    <h2>Workers</h2>
    <${Workers} workers=${workers} />
    ${page?.cursor && html`<p class="note">Only the cluster's first ${PAGE} workers were read.</p>`}
  </section>`;
}

/** @param {Api.WorkerView} worker */
const themesOf = (worker) => (worker.themes ?? []).map(String).filter((name) => !Object.hasOwn(worker.functions, name));

/** @param {Api.WorkerView} worker */
const functionCount = (worker) => Object.keys(worker.functions).length;

// Newest first. With `of`, the table says which workers have the declaration that decides, but only
// if they differ: old and new code often have the same declaration.
/** @param {{ workers: Api.WorkerView[], of?: Api.FunctionAnswer }} props */
export function Workers({ workers, of }) {
  const decides = (one) => of && one.functions[of.name] === of.hash;
  const columns = /** @type {[string, (one: Api.WorkerView) => any][]} */ ([
    ["Started", (one) => html`<${Time} ms=${one.started_ms} />`],
    of
      ? !workers.every(decides) && ["Declaration", (one) => (decides(one) ? "current" : "earlier")]
      : workers.some(functionCount) && ["Functions", (one) => number(functionCount(one))],
    !of && workers.some((one) => themesOf(one).length) && ["Themes", (one) => some(themesOf(one))],
    ["Release", (one) => one.release],
    ["Slots in use", (one) => `${number(one.active)} of ${number(one.slots)}`],
    ["Last seen", (one) => html`<${Time} ms=${one.seen_ms} />`],
  ].filter(Boolean));
  return html`<div class="scroll">
    <table class="nodes">
      <thead>
        <tr><th>Worker</th>${columns.map(([title]) => html`<th class="right">${title}</th>`)}</tr>
      </thead>
      <tbody>
        ${workers.toSorted((a, b) => b.started_ms - a.started_ms).map(
          (one) => html`<tr>
            <th scope="row">${one.name}${!one.name.includes(one.host) && html` <span class="note">${one.host}</span>`}</th>
            ${columns.map(([title, show]) => html`<td class="right" data-title=${title}>${show(one)}</td>`)}
          </tr>`,
        )}
      </tbody>
    </table>
  </div>`;
}
