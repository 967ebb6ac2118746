// The results of the search field: for an id, a key, THEME/KEY, a group, a part of a key, or an argument.

import { html, useEffect } from "../vendor/preact.js";
import { gather, get, hasNoFunctions, path } from "../app/api.js";
import { useLive } from "../app/live.js";
import { Loaded } from "../app/parts.js";
import { href, refine } from "../app/routing.js";
import { readRuns } from "../app/runs.js";
import { isInternal, themeOf } from "../app/words.js";
import { RunTable, WithArgument } from "./lists.js";
import { SessionTable } from "./session-table.js";

const PAGE = 50;
const PAGES_MAX = 2; // no index has groups or parts of keys, so only the newest sessions are searched

export function Matches({ text }) {
  const live = useLive(() => search(text), [text], 0);
  const place = live.value && betterPlace(text, live.value);
  useEffect(() => place && refine(...place), [live.value]);
  if (place) return null;

  const link = (query, title) => html`<p><a href=${href(["sessions"], query)}>${title}</a></p>`;
  return html`<section>
      <h1>Matches for ${text}</h1>
      <${Loaded} live=${live}>${({ sessions, runs, hasGroup }) => html`
        ${
          sessions.length > 0 &&
          html`${sessions[0].id === text && html`<p class="note">The first one has the id ${text}.</p>`}
          <${SessionTable} sessions=${sessions} hasTheme />
          ${link({ key_part: text }, `Show all keys that contain ${text}`)}
          ${hasGroup && link({ group: text }, `Show all sessions of the group ${text}`)}`
        }
        ${
          runs.length > 0 &&
          html`<h2>${hasNoFunctions.value ? "Ended sessions" : "Runs"}</h2>
          <${RunTable} runs=${runs} />
          <p><a href=${href(["runs"], { search: text })}>Search under Runs</a></p>`
        }`}<//>
    </section>
    ${live.value?.hasFunctions && html`<${WithArgument} value=${text} />`}`;
}

// The page that shows all the matches better, if there is one.
/** @type {(text: string, found: Awaited<ReturnType<typeof search>>) => [string[], object?] | undefined} */
function betterPlace(text, { named, sessions, runs, hasFunctions, hasGroup, hasUnlistedRuns }) {
  const [only] = sessions.length + runs.length === 1 ? named : [];
  // An id or a key may be the argument of other runs too: 541 is a valid id.
  if (only && (!hasFunctions || text === `${themeOf(only)}/${only.key}`)) return [[runs.length ? "runs" : "sessions", only.id]];

  const [run] = runs;
  if (!sessions.length && !hasUnlistedRuns) {
    if (!hasFunctions && run && runs.length === 1 && [run.key, run.id].includes(text)) return [["runs", run.id], { end: run.end }];
    if (hasFunctions || run) return [["runs"], { search: text }];
  }
  if (!hasFunctions && !named.length && !hasGroup && !run) return [["sessions"], { key_part: text }];
  return undefined;
}

// `named` are the sessions with exactly this id or key. Each match is among `sessions` or `runs`.
async function search(text) {
  const listRuns = (ended) => readRuns({ search: text, ended }, PAGE).then((page) => page.runs, none);
  const declared = get("v1/functions", { limit: 1 }).then((page) => page.functions, none);
  const [named, inGroup, open, functions] = await Promise.all([readNamed(text), list({ group: text }), listRuns(false), declared]);
  // A session is found even while the history cannot be read.
  const ended = await listRuns(true).catch((error) => (named.length ? [] : Promise.reject(error)));

  // Beside a whole key, parts of other keys are of no interest. But the text may be an id by chance.
  const isKey = named.some((one) => one.id !== text);
  const similar = isKey ? [] : await list({ key_part: text });
  const found = distinct([...named, ...inGroup, ...similar]);
  const ids = new Set(found.map((one) => one.id));

  // The history also lists plain sessions, so only the theme says whether a finished one is a run.
  const functionThemes = await functionsAmong(found);
  const openIds = new Set(open.map((one) => one.id));
  const isRun = (session) => openIds.has(session.id) || functionThemes.has(session.theme);
  const sessions = found.filter((one) => !isRun(one));
  const listed = [...open.filter((one) => !isKey || ids.has(one.id)), ...ended.filter((one) => !sessions.some(({ id }) => id === one.id))];
  const unlisted = await readUnlisted(found.filter((one) => isRun(one) && !listed.some(({ id }) => id === one.id)));
  return {
    named,
    sessions,
    runs: [...listed, ...unlisted],
    hasFunctions: functions.length > 0,
    hasGroup: inGroup.length > 0,
    hasUnlistedRuns: unlisted.length > 0,
  };
}

/** @returns {Promise<Api.SessionView[]>} */
async function readNamed(text) {
  const read = (where) => get(where).then((found) => [found], none);
  const reads = [read(path`v1/sessions/${text}`), list({ key: text })];
  const slash = text.indexOf("/");
  if (slash > 0) reads.push(read(path`v1/themes/${text.slice(0, slash)}/keys/${text.slice(slash + 1)}`));
  return distinct((await Promise.all(reads)).flat());
}

/** @returns {Promise<Api.SessionView[]>} */
function list(filter) {
  const readPage = async (cursor) => {
    const page = await get("v1/sessions", { ...filter, sort: "newest", limit: PAGE, cursor });
    return { ...page, sessions: page.sessions.filter((one) => !isInternal(one)) };
  };
  return gather(readPage, undefined, PAGE, PAGES_MAX).then((page) => page.sessions, none);
}

// The numbers of those of the sessions' themes that are functions.
/** @param {Api.SessionView[]} sessions */
async function functionsAmong(sessions) {
  const themes = await Promise.all([...new Set(sessions.map(themeOf))].map((name) => get(path`v1/themes/${name}`)));
  return new Set(themes.filter((one) => one.is_function).map((one) => one.theme));
}

// The runs in these sessions, which the search for runs has not found: it needs the whole key of an
// ended run.
/** @param {Api.SessionView[]} sessions */
async function readUnlisted(sessions) {
  const read = ({ id, phase }) => readRuns({ id, ended: phase === "done" }, 1).then((page) => page.runs, none);
  return (await Promise.all(sessions.map(read))).flat();
}

/** @param {Api.SessionView[]} sessions */
const distinct = (sessions) => [...new Map(sessions.map((one) => [one.id, one])).values()];

// The text may be no valid id or key, or name a theme that the token cannot read.
function none(error) {
  if (error.status >= 400 && error.status < 500 && error.status !== 401) return [];
  throw error;
}
