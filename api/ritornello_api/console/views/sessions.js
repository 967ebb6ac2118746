// A list of sessions with filters, and buttons to change all sessions that match.

import { html, useEffect, useMemo, useRef, useState } from "../vendor/preact.js";
import { change, gather, get, hasNoFunctions, hasOnlyFunctions, may, path } from "../app/api.js";
import { Bulk } from "../app/bulk.js";
import { LOST_MS, useLive } from "../app/live.js";
import { Command, Empty, Failure, Field, Final, Key, Loaded, NoPage, Phase, Time } from "../app/parts.js";
import { href, refine, route } from "../app/routing.js";
import { readRuns } from "../app/runs.js";
import { useStore } from "../app/store.js";
import { EMPTY_DELIVERY, PHASES, attemptsTitle, isLater, isOfBroker, lastCause, reasonOf, themeOf, titleOf } from "../app/words.js";
import { ListedCall, mayBeTask } from "./celery.js";
import { RunTable, WithArgument } from "./lists.js";
import { Session } from "./session.js";

const PAGE = 50;
const TOGETHER = 50; // sessions in one transaction
const OVERTAKEN = new Set([404, 409, 412]); // a session has changed or ended since it was counted

// Changes for all sessions of a phase.
const ACTS = {
  unpark: {
    verb: "Unpark",
    phases: ["parked"],
    text: "They become due now, and continue where they stopped.",
    done: "due now",
    operation: { op: "unpark" },
  },
  now: {
    verb: "Bring forward",
    phases: ["stored"],
    text: "They become due now instead of later.",
    done: "due now",
    operation: { op: "store", repeat_after: 0 },
  },
  remove: {
    verb: "Remove",
    phases: ["parked", "stored", "ready", "done"],
    text: "Their data is deleted. This cannot be undone.",
    done: "removed",
    isDangerous: true,
    operation: { op: "remove" },
  },
};

export default function Sessions() {
  const { parts, query } = useStore(route);
  if (parts.length > 2) return html`<${NoPage} />`;
  if (parts[1]) {
    return html`<${Session} where=${path`v1/sessions/${parts[1]}`} whereRun=${path`v1/runs/${parts[1]}`} />`;
  }
  if (query.find) return html`<${Find} key=${query.find} text=${query.find} />`;
  return html`<${Found} query=${query} />`;
}

// A page of the sessions that match the filters. The broker's own match only if their theme is named,
// so that "Remove all" does not remove Celery's routes.
async function list({ theme, ...filters }, cursor, limit) {
  const where = theme ? path`v1/themes/${theme}/sessions` : "v1/sessions";
  const page = await get(where, { ...filters, cursor, limit });
  return theme ? page : { ...page, sessions: page.sessions.filter((one) => !isOfBroker(one)) };
}

function Found({ query }) {
  const [bulk, setBulk] = useState();
  const newest = { ...query, sort: "newest" };
  const pages = usePages((cursor) => list(newest, cursor, PAGE), [JSON.stringify(query)]);
  const button = (name) =>
    may("operate") &&
    !query.key_part && // "customer-7" also finds "customer-70"
    pages.sessions.length > 0 &&
    ACTS[name].phases.includes(query.phase) &&
    html`<button type="button" class=${ACTS[name].isDangerous ? "danger" : ""}
      onClick=${() => setBulk(name)}>${ACTS[name].verb} all…</button>`;
  const isFiltered = Object.values(query).some(Boolean);
  return html`<section>
    <h1>Sessions</h1>
    <${Filters} query=${query} />
    <div class="buttons">${button("unpark")}${button("now")}</div>
    ${
      bulk &&
      html`<${ChangeAll} act=${ACTS[bulk]} query=${query} close=${() => {
        setBulk();
        pages.reload();
      }} />`
    }
    ${
      pages.sessions.length > 0 &&
      html`<p class="note">Sorted by creation, newest first.</p>
      <${Table} sessions=${pages.sessions} hasTheme=${!query.theme} />`
    }
    ${pages.error && html`<${Failure} error=${pages.error} />`}
    ${
      pages.isLoading
        ? html`<p class="loading" role="status">Loading…</p>`
        : pages.hasMore
          ? html`<p><button type="button" onClick=${pages.more}>Show more</button></p>`
          : !pages.sessions.length &&
            !pages.error &&
            (isFiltered
              ? html`<${Empty} title="No session matches">
                ${query.key_part && html`<p>It may have finished or been removed.</p>`}
                <p><a href=${href(["sessions"])}>Show all sessions</a></p>
              <//>`
              : html`<${Empty} title="There are no sessions">
                <p>This creates one:</p>
                <${Command} text="ritornello new ship --key order-1 --data 'ship it'" />
              <//>`)
    }
    <${Final}>${button("remove")}<//>
  </section>`;
}

function ChangeAll({ act, query, close }) {
  const counted = useMemo(() => [], []);
  async function page({ cursor }, limit, isDry) {
    if (isDry) {
      const found = await list(query, cursor, limit);
      counted.push(...found.sessions.map((one) => ({ ...act.operation, id: one.id, if_revision: one.revision })));
      return { count: found.sessions.length, cursor: found.cursor };
    }
    const from = cursor ?? 0;
    const rest = counted.slice(from, from + limit);
    const size = rest.length;
    const changing = [];
    while (rest.length) changing.push(changeTogether(rest.splice(0, TOGETHER)));
    const count = (await Promise.all(changing)).reduce((sum, one) => sum + one, 0);
    const skipped = count < size ? { "they have changed meanwhile": size - count } : {};
    return { count, skipped, cursor: from + size < counted.length && from + size };
  }
  return html`<${Bulk} act=${act} noun="session" page=${page} close=${close}>
    ${act === ACTS.now && query.failed !== "true" && html`<p class="warning">${EMPTY_DELIVERY}</p>`}
    ${act === ACTS.remove && query.phase !== "done" && html`<${NoUndo} query=${query} />`}
  <//>`;
}

// Do the operations in one transaction. Leaves out operations whose session has changed meanwhile.
// Returns how many were done.
async function changeTogether(operations) {
  while (operations.length) {
    try {
      await change("POST", "v1/txn", { json: { operations } });
      break;
    } catch (error) {
      if (error.code !== "txn_aborted" || !OVERTAKEN.has(error.status)) throw error;
      operations = operations.filter((_, position) => position !== error.position);
    }
  }
  return operations.length;
}

function NoUndo({ query: { theme, phase, key_prefix, group, reason, older_than, failed } }) {
  if (key_prefix || failed) return html`<p class="warning">Runs of functions among them skip their undo steps.</p>`;
  const runs = { function: theme, phase: phase !== "stored" && phase, group, reason, older_than, ended: "false" };
  return html`<p class="warning">Runs of functions among them skip their undo steps. To run those steps,
    ${" "}<a href=${href(["runs"], runs)}>cancel them under Runs</a>.</p>`;
}

// The pages loaded so far, as one list.
function usePages(load, inputs) {
  /** @type {Api.SessionListAnswer & { isLoading?: boolean, error?: Api.Problem }} */
  const first = { sessions: [], isLoading: true };
  const [state, setState] = useState(first);
  const turn = useRef(0);
  async function more(sessions, cursor, before) {
    const mine = ++turn.current;
    setState({ sessions, cursor, isLoading: !before, error: before });
    try {
      const found = await gather(load, cursor, PAGE, (some) => {
        const goesOn = mine === turn.current;
        if (goesOn) setState({ sessions: [...sessions, ...some], isLoading: true });
        return goesOn;
      });
      if (mine === turn.current) {
        setState({ sessions: [...sessions, ...found.sessions], cursor: found.cursor });
      }
    } catch (error) {
      if (mine !== turn.current) return;
      setState({ sessions, cursor, error });
      if (!error.retryable) return;
      const again = () => mine === turn.current && more(sessions, cursor, error);
      setTimeout(again, error.retry_after_ms ?? LOST_MS);
    }
  }
  useEffect(() => {
    more([]);
    return () => void turn.current++;
  }, inputs);
  return {
    ...state,
    hasMore: Boolean(state.cursor),
    more: () => more(state.sessions, state.cursor),
    reload: () => more([]),
  };
}

function Filters({ query }) {
  const change = (name, value) => refine(["sessions"], { ...query, [name]: value.trim() });
  const field = (name, label, placeholder) => html`<label>
    <span>${label}</span>
    <${Field} name=${name} value=${query[name]} placeholder=${placeholder}
      onChange=${(event) => change(name, event.target.value)} />
  </label>`;
  return html`<form class="filters" onSubmit=${(event) => event.preventDefault()}>
    ${field("theme", "Theme", "all")}
    <label>
      <span>Phase</span>
      <select name="phase" onChange=${(event) => change("phase", event.target.value)}>
        <option value="">all</option>
        ${Object.entries(PHASES).map(
          ([name, text]) =>
            html`<option value=${name} selected=${query.phase === name}>${name}: ${text}</option>`,
        )}
      </select>
    </label>
    <label>
      <span>Last attempt</span>
      <select name="failed" onChange=${(event) => change("failed", event.target.value)}>
        ${[["", "any"], ["true", "failed"], ["false", "did not fail"]].map(
          ([value, text]) => html`<option value=${value} selected=${(query.failed ?? "") === value}>${text}</option>`,
        )}
      </select>
    </label>
    ${field("key_part", "Key contains", "order-")}
    ${query.key_prefix && field("key_prefix", "Key begins with", "order-")}
    ${query.group && field("group", "Group", "all")}
    ${field("reason", "Error contains", "timed out")}
    <label>
      <span>Unchanged for</span>
      <${Field} value=${query.older_than} placeholder="2h"
        pattern="\\s*(\\d+(\\.\\d+)?\\s*(ms|[smhdw])?\\s*)+" title="A time, such as 90s, 2h or 3d"
        onChange=${(event) => event.target.reportValidity() && change("older_than", event.target.value.replace(/\s/g, ""))} />
    </label>
  </form>`;
}

/** @param {{ sessions: Api.SessionView[], hasTheme: boolean }} props */
function Table({ sessions, hasTheme }) {
  return html`<div class="scroll">
    <table class="sessions">
      <thead>
        <tr>
          <th>Session</th>
          ${hasTheme && html`<th class="wide">Theme</th>`}
          <th>Phase</th>
          <th class="wide">Last error</th>
          <th class="right wide">${attemptsTitle(sessions)}</th>
          <th class="right wide">Changed</th>
        </tr>
      </thead>
      <tbody>
        ${sessions.map(
          (one) => html`<tr key=${one.id}>
            <th scope="row"><a href=${href(["sessions", one.id])}><${Key} text=${titleOf(one)} /></a>
              ${mayBeTask(one) && html`<${ListedCall} session=${one} />`}
              <div class="narrow note">${lastReason(one) || themeOf(one)}</div>
            </th>
            ${
              hasTheme &&
              html`<td class="wide">
                <a class="plain" href=${href(["themes", themeOf(one)])}>${themeOf(one)}</a>
              </td>`
            }
            <td><${Phase} name=${one.phase} /></td>
            <td class="reason wide" title=${lastReason(one)}>${lastReason(one)}</td>
            <td class="right wide">${one.attempts}</td>
            <td class="right wide"><${Time} ms=${one.updated_ms} /></td>
          </tr>`,
        )}
      </tbody>
    </table>
  </div>`;
}

/** @param {Api.SessionView} session */
function lastReason(session) {
  const last = lastCause(session);
  return last?.cause === "requested" || isLater(last) ? "" : reasonOf(last);
}

// The results of the search field. `text` is an id, a key, THEME/KEY, a group, a part of a key, or
// an argument.
function Find({ text }) {
  const live = useLive(() => search(text), [text], 0);
  useEffect(() => {
    if (!live.value) return;
    const { sessions, runs, hasFunctions } = live.value;
    const [session, run] = [sessions[0], runs[0]];
    const isPlain = !hasOnlyFunctions.value;
    const isOnly = session && sessions.length === 1 && !run;
    // An id or a key may be the argument of other runs too: 541 is a valid id.
    const isClear = !hasFunctions || (session && text === `${themeOf(session)}/${session.key}`);
    if (isOnly && isClear) refine([isPlain ? "sessions" : "runs", session.id]);
    else if (hasFunctions && !session) refine(["runs"], { search: text });
    else if (!session && run && runs.length === 1 && [run.key, run.id].includes(text)) refine(["runs", run.id], { end: run.end });
    else if (!isPlain || (run && !session)) refine(["runs"], { search: text });
    else if (!session) refine(["sessions"], { key_part: text });
  }, [live.value]);
  const isMixed = live.value?.hasFunctions && live.value.sessions.length > 0 && !hasOnlyFunctions.value;
  return html`<section>
    <h1>Matches for ${text}</h1>
    <${Loaded} live=${live}>${({ sessions, runs }) =>
      sessions.length > 0 &&
      html`${sessions[0].id === text && html`<p class="note">The first one has the id ${text}.</p>`}
        <${Table} sessions=${sessions} hasTheme />
        <p><a href=${href(["sessions"], { key_part: text })}>Show all keys that contain ${text}</a></p>
        ${
          runs.length > 0 &&
          html`<h2>${hasNoFunctions.value ? "Other matches" : "Other runs"}</h2>
          <${RunTable} runs=${runs} />
          <p><a href=${href(["runs"], { search: text })}>Show all runs that match</a></p>`
        }`}<//>
  </section>
  ${isMixed && html`<${WithArgument} value=${text} />`}`;
}

// The sessions with this id or key, and the other runs that match.
async function search(text) {
  const list = (ended) => readRuns({ search: text, ended }, PAGE).then((page) => page.runs, none);
  const declared = get("v1/functions", { limit: 1 }).then((page) => page.functions, none);
  const [sessions, open, functions] = await Promise.all([look(text), list(false), declared]);
  // A session is found even while the history cannot be read.
  const ended = await list(true).catch((error) => (sessions.length ? [] : Promise.reject(error)));
  const ids = new Set(sessions.map((one) => one.id));
  // Beside a whole key, parts of other keys are of no interest.
  const near = sessions.length ? open.filter((one) => one.group === text) : open;
  return { sessions, runs: [...near, ...ended].filter((one) => !ids.has(one.id)), hasFunctions: functions.length > 0 };
}

async function look(text) {
  const one = (where) => get(where).then((found) => [found], none);
  const looks = [
    one(path`v1/sessions/${text}`),
    get("v1/sessions", { key: text, limit: PAGE }).then((page) => page.sessions, none),
  ];
  const slash = text.indexOf("/");
  if (slash > 0)
    looks.push(one(path`v1/themes/${text.slice(0, slash)}/keys/${text.slice(slash + 1)}`));
  const found = (await Promise.all(looks)).flat();
  // Ids are short, so the text may be an id by chance. Then also show keys that contain it.
  if (found.length === 1 && found[0].id === text) {
    const query = { key_part: text, sort: "newest", limit: PAGE };
    found.push(...(await get("v1/sessions", query)).sessions);
  }
  return [...new Map(found.map((one) => [one.id, one])).values()];
}

function none(error) {
  if (error.status >= 400 && error.status < 500 && error.status !== 401) return [];
  throw error;
}
