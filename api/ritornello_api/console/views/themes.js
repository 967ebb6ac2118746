// All themes. The themes with the most parked or longest waiting sessions come first.

import { html } from "../vendor/preact.js";
import { get, path } from "../app/api.js";
import { useLive, useLiveList } from "../app/live.js";
import { Choice, Command, Empty, Loaded, More, NoPage, Time } from "../app/parts.js";
import { go, href, refine, route } from "../app/routing.js";
import { useStore } from "../app/store.js";
import { isOfBroker, short, themeOf } from "../app/words.js";
import { inTheme, useRetrying, withRetrying } from "./reasons.js";
import { Session } from "./session.js";
import { State, Theme } from "./theme.js";

const PAGE = 100;

export default function Themes() {
  const { parts, query } = useStore(route);
  const [, theme, keys, key] = parts;
  if (parts.length > 4 || (keys && (keys !== "keys" || !key))) return html`<${NoPage} />`;
  if (key) {
    const where = path`v1/themes/${theme}/keys/${key}`;
    return html`<${Session} key=${where} where=${where}
      whereRun=${path`v1/functions/${theme}/keys/${key}`} />`;
  }
  if (theme) return html`<${Theme} key=${theme} name=${theme} />`;
  return html`<${All} sort=${query.sort === "waiting" ? "waiting" : "parked"} />`;
}

function All({ sort }) {
  const list = useLiveList((cursor) => get("v1/themes", { sort, cursor, limit: PAGE }), [sort]);
  const find = (event) => {
    event.preventDefault();
    const name = String(new FormData(event.target).get("theme")).trim();
    if (name) go(["themes", name]);
  };
  return html`<section>
    <div class="bar">
      <h1>Themes</h1>
      <${Choice} label="Sort by" chosen=${sort} choose=${(one) => refine(["themes"], { sort: one })}
        choices=${[
          ["parked", "Most parked"],
          ["waiting", "Most waiting"],
        ]} />
      <form onSubmit=${find}>
        <input name="theme" aria-label="Open a theme by its name" placeholder="Open by name"
          autocomplete="off" spellcheck="false" />
      </form>
    </div>
    <${Loaded} live=${list}>${({ pages }) =>
      pages[0].themes.length
        ? html`<${Table} themes=${distinct(pages.flatMap((page) => page.themes))} />`
        : html`<${Empty} title="There are no themes yet">
            <p>A theme is a queue of sessions. It appears with its first session:</p>
            <${Command} text="ritornello new ship --key order-1 --data 'ship it'" />
          <//>`}<//>
    <${More} list=${list} />
  </section>`;
}

// A theme whose rank changes between two pages can be on both.
const distinct = (themes) => [...new Map(themes.map((one) => [one.theme, one])).values()];

const whole = (value) => (value === null ? "–" : short(value));
// Title, field, format, and whether the column is shown on a phone.
/** @type {[string, string, (value: any) => any, boolean][]} */
const COLUMNS = [
  ["Parked", "parked", whole, true],
  ["Retrying", "retrying", String, true],
  ["Due", "ready", whole, true],
  ["Oldest due", "oldest_due_ms", (ms) => ms && html`<${Time} ms=${ms} />`, false],
  ["Active", "active", whole, false],
  ["For later", "later", String, false],
  ["Ended / min", "ended_last_minute", whole, false],
  ["Failed / min", "failed_last_minute", whole, false],
];

/** @param {{ themes: Api.ThemeAnswer[] }} props */
function Table({ themes }) {
  const warnings = useLive(() => get("v1/cluster"), []).value?.warnings ?? [];
  const retrying = useRetrying(undefined, themes.some((one) => one.stored > 0));
  const rows = themes.filter((one) => !isOfBroker(one)).map((one) => ({
    ...one,
    retrying: 0,
    later: one.stored && short(one.stored),
    ...withRetrying(one.stored, inTheme(retrying, themeOf(one)), short),
  }));
  const stallOf = (one) =>
    warnings.find(({ code, theme }) => code === "theme_stalled" && String(theme) === String(themeOf(one)));
  const links = themes.filter(isOfBroker).map(themeOf)
    .map((name, at) => html`${at > 0 && ", "}<a href=${href(["themes", name])}>${name}</a>`);
  return html`<div class="scroll">
    <table>
      <thead>
        <tr>
          <th>Theme</th>
          ${COLUMNS.map(
            ([title, , , isNarrow]) =>
              html`<th class=${`right ${isNarrow ? "" : "wide"}`}>${title}</th>`,
          )}
        </tr>
      </thead>
      <tbody>
        ${rows.map(
          (one) => html`<tr key=${one.theme}>
            <th scope="row">
              <a href=${href(["themes", themeOf(one)])}>${themeOf(one)}</a>
              ${" "}<${State} theme=${one} stall=${stallOf(one)} />
            </th>
            ${COLUMNS.map(([, field, show, isNarrow]) => {
              const kind = `${isNarrow ? "" : "wide"} ${one[field] ? "" : "zero"}`;
              return html`<td class=${`right ${kind}`}>${show(one[field])}</td>`;
            })}
          </tr>`,
        )}
      </tbody>
    </table>
  </div>
  ${links.length > 0 && html`<p class="note">Celery's routes, commands and events are in ${links}.</p>`}`;
}
