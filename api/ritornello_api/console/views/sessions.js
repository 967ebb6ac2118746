// A list of sessions with filters, and buttons to change all sessions that match.

import { html, useMemo, useState } from "../vendor/preact.js";
import { change, gather, get, may, path } from "../app/api.js";
import { Bulk } from "../app/bulk.js";
import { Subject } from "../app/dialogs.js";
import { errorOf } from "../app/failures.js";
import { Filters, describe } from "../app/filters.js";
import { useLive, useLiveList } from "../app/live.js";
import { Command, Empty, Final, Loaded, More, NoPage } from "../app/parts.js";
import { href, refine, route } from "../app/routing.js";
import { useStore } from "../app/store.js";
import { EMPTY_DELIVERY, PHASES, isOfBroker } from "../app/words.js";
import { Example } from "./reasons.js";
import { Matches } from "./search.js";
import { SessionTable } from "./session-table.js";
import { Session } from "./session.js";

const PAGE = 50;
const SIFTED = 250; // sessions in a page that the console filters itself
const PAGES_MAX = 20; // requests for one part of the list, because a filter may leave pages empty
const TOGETHER = 50; // sessions in one transaction
const OVERTAKEN = new Set([404, 409, 412]); // a session has changed or ended since it was counted

/** @type {import("../app/filters.js").FilterTable} */
const FILTERS = {
  theme: { label: "Theme", any: "all" },
  phase: { label: "Phase", choices: { "": "all", ...Object.fromEntries(Object.keys(PHASES).map((name) => [name, name])) } },
  failed: { label: "Last attempt", choices: { "": "any", true: "failed", false: "did not fail" } },
  key_part: { label: "Key contains", hint: "order-" },
  key_prefix: { label: "Key begins with", isRare: true },
  key: { label: "Key", isRare: true },
  group: { label: "Group", isRare: true },
  reason: { label: "Error contains", hint: "timed out" },
  older_than: { label: "Unchanged for", hint: "2h" },
  error: { label: "Error is", isRare: true },
};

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
  if (query.find) return html`<${Matches} key=${query.find} text=${query.find} />`;
  return html`<${Found} query=${query} />`;
}

// A page of the sessions that match the filters. The broker's own match only if their theme is named,
// so that "Remove all" does not remove Celery's routes. The server does not know the filter `error`.
async function readPage({ theme, error, ...filters }, cursor, limit) {
  const where = theme ? path`v1/themes/${theme}/sessions` : "v1/sessions";
  const page = await get(where, { ...filters, cursor, limit });
  const matches = (session) => (theme || !isOfBroker(session)) && (!error || errorOf(session) === error);
  return { ...page, sessions: page.sessions.filter(matches) };
}

function Found({ query }) {
  const [bulk, setBulk] = useState();
  const readNewest = (cursor) => readPage({ ...query, sort: "newest" }, cursor, query.error ? SIFTED : PAGE);
  const list = useLiveList((cursor) => gather(readNewest, cursor, PAGE, PAGES_MAX), [query]);
  const sessions = list.value?.pages.flatMap((page) => page.sessions) ?? [];

  const button = (name) =>
    may("operate") &&
    !query.key_part && // "customer-7" also finds "customer-70"
    sessions.length > 0 &&
    ACTS[name].phases.includes(query.phase) &&
    html`<button type="button" class=${ACTS[name].isDangerous ? "danger" : ""}
      onClick=${() => setBulk(name)}>${ACTS[name].verb} all…</button>`;
  const close = () => {
    setBulk();
    list.reload();
  };
  const table = () => html`${query.error && html`<${Example} session=${sessions[0]} />`}
    <p class="note">Sorted by creation, newest first.</p>
    <${SessionTable} sessions=${sessions} hasTheme=${!query.theme} />`;

  return html`<section>
    <h1>Sessions</h1>
    <${Filters} table=${FILTERS} query=${query} change=${(name, value) => refine(["sessions"], { ...query, [name]: value })} />
    <div class="buttons">${button("unpark")}${button("now")}</div>
    <${Subject.Provider} value=${describe(FILTERS, query)}>
      ${bulk && html`<${ChangeAll} act=${ACTS[bulk]} query=${query} close=${close} />`}
    <//>
    <${Loaded} live=${list}>${({ cursor }) => (sessions.length ? table() : html`<${None} query=${query} isAll=${!cursor} />`)}<//>
    <${More} list=${list}>${sessions.length ? "Show more" : "Search further"}<//>
    <${Final}>${button("remove")}<//>
  </section>`;
}

function None({ query, isAll }) {
  if (!isAll) return html`<p class="none">Nothing found so far.</p>`;
  if (Object.values(query).some(Boolean)) {
    return html`<${Empty} title="No session matches">
      ${query.key_part && html`<p>It may have finished or been removed.</p>`}
      <p><a href=${href(["sessions"])}>Show all sessions</a></p>
    <//>`;
  }
  return html`<${Empty} title="There are no sessions">
    <p>This creates one:</p>
    <${Command} text="ritornello new ship --key order-1 --data 'ship it'" />
  <//>`;
}

function ChangeAll({ act, query, close }) {
  const counted = useMemo(() => [], []);
  async function page({ cursor }, limit, isDry) {
    if (isDry) {
      const found = await readPage(query, cursor, limit);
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

function NoUndo({ query: { theme, phase, group, reason, older_than, ...others } }) {
  const found = useLive(async () => theme && get(path`v1/themes/${theme}`), [theme], 0).value;
  if (theme && !found?.is_function) return null;
  // Without the other filters, the list of runs would have more than this one.
  if (Object.values(others).some(Boolean)) return html`<p class="warning">Runs of functions among them skip their undo steps.</p>`;
  const runs = { function: theme, phase: phase !== "stored" && phase, group, reason, older_than, ended: "false" };
  return html`<p class="warning">Runs of functions among them skip their undo steps. To run those steps,
    ${" "}<a href=${href(["runs"], runs)}>cancel them under Runs</a>.</p>`;
}
