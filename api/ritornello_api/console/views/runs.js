// Runs with filters: the open ones above the ended ones.

import { html } from "../vendor/preact.js";
import { path } from "../app/api.js";
import { Choice, Field, NoPage } from "../app/parts.js";
import { href, refine, route } from "../app/routing.js";
import { taskOf } from "../app/runs.js";
import { useStore } from "../app/store.js";
import { ENDED_PHASES, OPEN_PHASES } from "../app/words.js";
import { WithArgument } from "./lists.js";
import { Activity } from "./now.js";
import { RunPage } from "./run.js";
import { Selection } from "./selection.js";

const OPEN = 10; // few at first, so that the ended runs are in view
const ENDED = 50;
const SINCE = { "": "at any time", "1h": "in the last hour", "1d": "in the last 24 hours", "7d": "in the last 7 days" };
const ONLY_OPEN = ["step", "reason", "older_than"];
const FILTERS = ["function", "search", "key", "group", "parent", "cause", "phase", "failed", "since", "until", "ended", ...ONLY_OPEN];

export default function Runs() {
  const { parts, query } = useStore(route);
  if (parts.length > 2) return html`<${NoPage} />`;
  if (parts[1]) {
    return html`<${RunPage} key=${query.end} where=${path`v1/runs/${parts[1]}`} end=${query.end} />`;
  }
  const filters = Object.fromEntries(FILTERS.map((name) => [name, query[name]]));
  filters.search ??= query.argument;
  return html`<${All} query=${filters} />`;
}

function All({ query }) {
  const change = (name, value) =>
    refine(["runs"], { ...query, ...(["phase", "cause"].includes(name) && { ended: "" }), [name]: value.trim() });
  const task = taskOf(query);
  const isFiltered = Object.values(query).some(Boolean);
  const [open, ended] = [{ ...query, ended: undefined }, { ...query, ended: true }];
  const hasEnded = query.ended !== "false" && !(query.phase in OPEN_PHASES) && !ONLY_OPEN.some((one) => query[one]);
  const hasOpen = !hasEnded || (query.ended !== "true" && !(query.phase in ENDED_PHASES));
  const by = query.search ? " by key, group or id" : "";
  return html`<section>
      ${task && html`<p class="where"><a href=${href(["functions", query.function])}>${query.function}</a></p>`}
      <div class="bar">
        <h1>${task || "Runs"}</h1>
        <${Choice} label="Show" chosen=${query.failed ?? ""} choose=${(one) => change("failed", one)}
          choices=${[
            ["", "All"],
            ["true", "Had a failure"],
          ]} />
        ${isFiltered && html`<a href=${href(["runs"])}>Clear filters</a>`}
      </div>
      <${Filters} query=${query} change=${change} />
    </section>
    ${
      query.search &&
      html`<${WithArgument} key=${JSON.stringify(query)} value=${query.search}
        query=${{ ...query, search: undefined }} hasOpen=${hasOpen} hasEnded=${hasEnded} />`
    }
    ${
      hasOpen &&
      html`<${Selection} key=${JSON.stringify(open)} title=${`Open runs${by}`} query=${open} goal=${hasEnded || query.cause ? OPEN : ENDED}
        empty=${isFiltered ? "No open run matches." : "No run is open."} />`
    }
    ${task && html`<${Activity} theme=${query.function} task=${task} isFunction />`}
    ${
      hasEnded &&
      html`<${Selection} key=${JSON.stringify(ended)} title=${`Ended runs${by}`} query=${ended} goal=${ENDED} isCounted=${isFiltered}
        empty=${isFiltered ? "No ended run matches." : "The history has no runs. It keeps those of declared functions."} />`
    }
    ${
      query.search &&
      html`<p class="note">Arguments, and the keys and groups of ended runs, must match in full.
        ${" "}<a href=${href(["sessions"], { key_part: query.search })}>Search all stored data</a></p>`
    }`;
}

function Filters({ query, change }) {
  const changed = (event) => change(event.target.name, event.target.value);
  const field = (name, label, placeholder) => html`<label>
    <span>${label}</span>
    <${Field} name=${name} value=${query[name]} placeholder=${placeholder} onChange=${changed} />
  </label>`;
  const phases = (label, all) => html`<optgroup label=${label}>
    ${Object.keys(all).map((one) => html`<option value=${one}>${one}</option>`)}
  </optgroup>`;
  const since = { [query.since ?? ""]: `since ${query.since}`, ...SINCE };
  return html`<form class="filters" onSubmit=${(event) => event.preventDefault()}>
    ${field("function", "Function", "all")}
    ${field("search", "Search", "order-1")}
    ${field("step", "Failed in the step", "any")}
    ${query.key && field("key", "Key")}
    ${query.group && field("group", "Group")}
    ${query.reason && field("reason", "Error contains")}
    ${query.older_than && field("older_than", "Unchanged for")}
    ${query.parent && field("parent", "Started by the run")}
    <label>
      <span>Phase</span>
      <select name="phase" value=${query.phase ?? ""} onChange=${changed}>
        <option value="">all</option>
        ${phases("Open", OPEN_PHASES)}${phases("Ended", ENDED_PHASES)}
      </select>
    </label>
    <label>
      <span>Changed or ended</span>
      <select name="since" value=${query.since ?? ""} onChange=${changed}>
        ${Object.keys({ ...SINCE, ...since }).map((one) => html`<option value=${one}>${since[one]}</option>`)}
      </select>
    </label>
    ${query.until && field("until", "Until")}
    ${query.cause && field("cause", "Cause")}
  </form>`;
}
