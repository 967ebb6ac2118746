// How many sessions are retrying, and the most common errors of these and of parked ones.

import { html } from "../vendor/preact.js";
import { gather, get, path } from "../app/api.js";
import { href } from "../app/routing.js";
import { lastEnd, number, reasonOf, themeOf } from "../app/words.js";
import { useCounting } from "./selection.js";

const PARKED_MAX = 500; // parked sessions whose errors are counted
const RETRYING_MAX = 10_000; // no index has these sessions, so they are counted in a list
const PAGE = 1000;
const PAGES_MAX = 20; // in a large backlog, a page may have no match

/** @typedef {{ sessions: Api.SessionView[], isAll: boolean, query: { theme?: string } }} Found */

// The newest sessions that pass the filters, in one theme or in all.
/** @returns {Promise<Found>} */
async function read(query, goal) {
  const { theme, ...filters } = query;
  const where = theme ? path`v1/themes/${theme}/sessions` : "v1/sessions";
  const list = (cursor) => get(where, { ...filters, sort: "newest", limit: Math.min(goal, PAGE), cursor });
  let pages = 0;
  const { sessions, cursor } = await gather(list, undefined, goal, () => ++pages < PAGES_MAX);
  return { sessions: sessions.slice(0, goal), isAll: !cursor && sessions.length <= goal, query };
}

// The sessions that wait for a retry. Undefined while unknown.
export function useRetrying(theme, hasStored) {
  const count = async () => (hasStored ? read({ theme, phase: "stored", failed: "true" }, RETRYING_MAX) : undefined);
  return useCounting(count, [theme, hasStored]).value;
}

export function useParked(theme, hasParked) {
  const count = async () => (hasParked ? read({ theme, phase: "parked" }, PARKED_MAX) : undefined);
  return useCounting(count, [theme, hasParked]).value;
}

// The number of stored sessions as two texts. Both are missing if none is known to be retrying.
/** @type {(stored: number, found?: Found) => { retrying?: string, later?: string }} */
export function withRetrying(stored, found) {
  const size = Math.min(found?.sessions.length ?? 0, stored); // they are counted at different times
  if (!found || !size) return {};
  const later = number(stored - size);
  return found.isAll ? { retrying: number(size), later } : { retrying: `${number(size)}+`, later: `up to ${later}` };
}

// The errors of each theme, most frequent first. Errors that differ only in numbers count as the
// same error, but two lines of a file are two bugs. `filter` finds the sessions in a list.
/** @param {Api.SessionView[]} sessions */
export function commonReasons(sessions) {
  const groups = new Map();
  for (const one of sessions) {
    const last = lastEnd(one);
    const reason = reasonOf(last);
    const form = reason.replace(/\.py:\d+|(\d+)/g, (place, digits) => (digits ? "…" : place));
    const key = `${one.theme} ${form}`;
    const group = groups.get(key) ?? { theme: themeOf(one), text: reason, filter: last?.reason ?? "", times: 0 };
    group.times++;
    group.filter = shared(group.filter, reason);
    if (group.text !== reason) group.text = form;
    groups.set(key, group);
  }
  return [...groups.values()].sort((a, b) => b.times - a.times);
}

// The common beginning of two reasons: a filter that finds both. It never ends inside a line
// number, which must match as a whole.
function shared(a, b) {
  let size = 0;
  while (size < a.length && a[size] === b[size]) size++;
  const common = a.slice(0, size);
  return a === b ? common : common.replace(/:\d+$/, ":");
}

// Each error links to its sessions. `without` has themes to leave out.
/** @param {{ title: string, found?: Found, most?: number, without?: Set<string> }} props */
export function Reasons({ title, found, most = 10, without }) {
  const reasons = commonReasons(found?.sessions ?? []).filter(({ theme }) => !without?.has(theme));
  if (!found || !reasons.length) return null;
  return html`<section aria-label=${title}>
    <h2>${title}</h2>
    <ul class="cards reasons">
      ${reasons.slice(0, most).map(
        ({ theme, text, filter, times }) => html`<li>
          <a href=${href(["sessions"], { ...found.query, theme, reason: filter })}>
            <b>${number(times)}</b><span class="mono">${!found.query.theme && `${theme}: `}${text}</span>
          </a>
        </li>`,
      )}
    </ul>
    ${!found.isAll && html`<p class="note">Counted in the newest ${number(found.sessions.length)} of these sessions.</p>`}
  </section>`;
}
