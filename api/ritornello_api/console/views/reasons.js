// How many sessions are retrying, and the most common errors of these and of parked ones.

import { html } from "../vendor/preact.js";
import { gather, get, path } from "../app/api.js";
import { errorOf, findExample, isFailure, troubleOf } from "../app/failures.js";
import { useLive } from "../app/live.js";
import { href } from "../app/routing.js";
import { number, reasonOf, themeOf, titleOf } from "../app/words.js";
import { Traceback } from "./lists.js";
import { useCounting } from "./selection.js";

const PARKED_MAX = 500; // parked sessions whose errors are counted
const RETRYING_MAX = 10_000; // no index has these sessions, so they are counted in a list
const PAGE = 1000;
const PAGES_MAX = 20; // in a large backlog, a page may have no match
const EXAMPLE_MS = 60_000;

/** @typedef {{ sessions: Api.SessionView[], isAll: boolean, query: { theme?: string } }} Found */

// The newest sessions that pass the filters, in one theme or in all.
/** @returns {Promise<Found>} */
async function read(query, goal) {
  const { theme, ...filters } = query;
  const where = theme ? path`v1/themes/${theme}/sessions` : "v1/sessions";
  const list = (cursor) => get(where, { ...filters, sort: "newest", limit: Math.min(goal, PAGE), cursor });
  const { sessions, cursor } = await gather(list, undefined, goal, PAGES_MAX);
  return { sessions: sessions.slice(0, goal), isAll: !cursor && sessions.length <= goal, query };
}

// The sessions that wait for a retry. Undefined while unknown.
export function useRetrying(theme, hasStored) {
  const count = async () => (hasStored ? read({ theme, phase: "stored", failed: "true" }, RETRYING_MAX) : undefined);
  return useCounting(count, [theme, hasStored]).value;
}

// The part of `found` that is in one theme.
/** @type {(found: Found | undefined, theme: string) => Found | undefined} */
export const inTheme = (found, theme) =>
  found && { ...found, sessions: found.sessions.filter((one) => themeOf(one) === theme) };

// The number of stored sessions as two texts. Both are missing if none is known to be retrying.
/** @type {(stored: number, found?: Found, show?: (value: number) => string) => { retrying?: string, later?: string }} */
export function withRetrying(stored, found, show = number) {
  const size = Math.min(found?.sessions.length ?? 0, stored); // they are counted at different times
  if (!found || !size) return {};
  const later = show(stored - size);
  return found.isAll ? { retrying: show(size), later } : { retrying: `${show(size)}+`, later: `up to ${later}` };
}

// The errors of each theme, most frequent first. `text` keeps its numbers if all sessions agree on them.
/** @param {Api.SessionView[]} sessions */
function commonErrors(sessions) {
  const groups = new Map();
  for (const session of sessions) {
    const error = errorOf(session);
    const text = reasonOf(troubleOf(session));
    const key = `${session.theme} ${error}`;
    const group = groups.get(key) ?? { key, session, error, text, times: 0 };
    group.times++;
    if (group.text !== text) group.text = error;
    groups.set(key, group);
  }
  return [...groups.values()].sort((a, b) => b.times - a.times);
}

export function ParkedReasons({ theme, title, most }) {
  const found = useCounting(() => read({ theme, phase: "parked" }, PARKED_MAX), [theme]).value;
  return html`<${Reasons} title=${title} found=${found} most=${most} />`;
}

// Each error links to its sessions. `without` has themes to leave out.
/** @param {{ title: string, found?: Found, most?: number, without?: Set<string> }} props */
export function Reasons({ title, found, most = 10, without }) {
  const errors = commonErrors(found?.sessions ?? []).filter(({ session }) => !without?.has(themeOf(session)));
  if (!found || !errors.length) return null;
  const others = errors.slice(most).reduce((sum, { times }) => sum + times, 0);
  return html`<section aria-label=${title}>
    <h2>${title}</h2>
    <ul class="cards reasons">
      ${errors.slice(0, most).map(
        ({ key, session, error, text, times }) => html`<li key=${key}>
          <a href=${href(["sessions"], { ...found.query, theme: themeOf(session), error })}>
            <b>${number(times)}${!found.isAll && "+"}</b>
            <span class="mono">${!found.query.theme && `${themeOf(session)}: `}${text}</span>
          </a>
          <${Example} session=${session} />
        </li>`,
      )}
    </ul>
    ${others > 0 && html`<p class="note">Other errors: <a href=${href(["sessions"], found.query)}>${number(others)} more</a></p>`}
    ${!found.isAll && html`<p class="note">Counted in the newest ${number(found.sessions.length)} of these sessions.</p>`}
  </section>`;
}

// The traceback of some session that has the same error as `session`, if one has stored it.
/** @param {{ session: Api.SessionView, isOpen?: boolean }} props */
export function Example({ session, isOpen }) {
  const trouble = troubleOf(session);
  const load = () => findExample(themeOf(session), trouble && isFailure(trouble) ? trouble.reason : "");
  const example = useLive(load, [session.theme, errorOf(session)], EXAMPLE_MS).value;
  if (!example) return null;
  const link = html`<a href=${href(["sessions", example.session.id])}>Show ${titleOf(example.session)}</a>`;
  return html`<${Traceback} text=${example.traceback} isOpen=${isOpen} link=${link}> of an example, ${titleOf(example.session)}<//>`;
}
