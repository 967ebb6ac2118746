// The functions that workers have declared, and these workers.

import { html, useRef } from "../vendor/preact.js";
import { get, path } from "../app/api.js";
import { useLive } from "../app/live.js";
import { Command, Empty, Loaded, NoPage, Time } from "../app/parts.js";
import { href, route } from "../app/routing.js";
import { useStore } from "../app/store.js";
import { short } from "../app/words.js";
import { FunctionPage, State, Workers } from "./function.js";
import { RunPage } from "./run.js";

const PAGE = 200;

export default function Functions() {
  const { parts } = useStore(route);
  const [, name, keys, key] = parts;
  if (parts.length > 4 || (keys && (keys !== "keys" || !key))) return html`<${NoPage} />`;
  if (key) return html`<${RunPage} where=${path`v1/functions/${name}/keys/${key}`} />`;
  return name ? html`<${FunctionPage} name=${name} />` : html`<${All} />`;
}

async function load(pages) {
  const functions = [];
  let cursor;
  do {
    const page = await get("v1/functions", { cursor, limit: PAGE });
    functions.push(...page.functions);
    cursor = page.cursor;
  } while (cursor && --pages);
  return { functions, cursor };
}

function All() {
  const pages = useRef(1); // not a state, so that the table stays while more functions are loaded
  const live = useLive(() => load(pages.current), []);
  const workers = useLive(() => get("v1/workers", { limit: PAGE }), []).value;
  const more = () => {
    pages.current++;
    live.reload();
  };
  return html`<section>
      <h1>Functions</h1>
      <${Loaded} live=${live}>${({ functions, cursor }) =>
        functions.length
          ? html`<${Table} functions=${functions} />
            ${cursor && html`<p><button type="button" onClick=${more}>Show more</button></p>`}`
          : html`<${None} />`}<//>
    </section>
    ${
      Boolean(workers?.workers.length) &&
      html`<section>
        <h2>Workers</h2>
        <${Workers} workers=${workers?.workers} />
        ${workers?.cursor && html`<p class="note">These are the first ${PAGE}.</p>`}
      </section>`
    }`;
}

function None() {
  return html`<${Empty} title="No function is declared">
    <p>A worker declares its functions when it starts:</p>
    <${Command} text="ritornello run shop:app" />
    <p>Workers of earlier releases declare nothing, and neither does any worker until all nodes are upgraded.
      ${" "}Their work is under <a href=${href(["runs"])}>Runs</a>.</p>
  <//>`;
}

// Title, phase of the sessions, phase of the runs, and whether the column is shown on a phone.
/** @type {[string, "parked" | "ready" | "active" | "stored", string, boolean][]} */
const COLUMNS = [
  ["Parked", "parked", "parked", true],
  ["Due", "ready", "ready", true],
  ["Running", "active", "running", false],
  ["For later", "stored", "", false],
];

/** @param {{ functions: Api.FunctionAnswer[] }} props */
function Table({ functions }) {
  return html`<div class="scroll">
    <table>
      <thead>
        <tr>
          <th>Function</th>
          ${COLUMNS.map(([title, , , isNarrow]) => html`<th class="right ${isNarrow ? "" : "wide"}">${title}</th>`)}
          <th class="right wide">Workers</th>
          <th class="right wide">Next scheduled</th>
        </tr>
      </thead>
      <tbody>
        ${functions.map(
          (one) => html`<tr key=${one.name}>
            <th scope="row">
              <a href=${href(["functions", one.name])}>${one.name}</a> <${State} of=${one} />
              <div class="note doc">${one.declaration.doc}</div>
            </th>
            ${COLUMNS.map(([, field, phase, isNarrow]) => {
              const value = one.counts[field];
              return html`<td class="right ${isNarrow ? "" : "wide"} ${value ? "" : "zero"}">
                ${value ? html`<a href=${href(["runs"], { function: one.name, phase })}>${short(value)}</a>` : 0}
              </td>`;
            })}
            <td class="right wide">${one.worker_count}</td>
            <td class="right wide">${one.schedule?.at_ms && html`<${Time} ms=${one.schedule.at_ms} />`}</td>
          </tr>`,
        )}
      </tbody>
    </table>
  </div>`;
}
