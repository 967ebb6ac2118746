// Runs with filters: the open ones above the ended ones.

import { html } from "../vendor/preact.js";
import { path } from "../app/api.js";
import { Filters } from "../app/filters.js";
import { useLive } from "../app/live.js";
import { Choice, NoPage } from "../app/parts.js";
import { href, refine, route } from "../app/routing.js";
import { RUN_FILTERS, taskOf } from "../app/runs.js";
import { useStore } from "../app/store.js";
import { ENDED_PHASES, OPEN_PHASES } from "../app/words.js";
import { readFunction } from "./function.js";
import { WithArgument } from "./lists.js";
import { Activity } from "./now.js";
import { RunPage } from "./run.js";
import { Selection } from "./selection.js";

const OPEN = 10; // few at first, so that the ended runs are in view
const ENDED = 50;
const ONLY_OPEN = ["step", "reason", "older_than"];

export default function Runs() {
  const { parts, query } = useStore(route);
  if (parts.length > 2) return html`<${NoPage} />`;
  if (parts[1]) {
    return html`<${RunPage} key=${query.end} where=${path`v1/runs/${parts[1]}`} end=${query.end} />`;
  }
  const filters = Object.fromEntries(Object.keys(RUN_FILTERS).map((name) => [name, query[name]]));
  filters.search ??= query.argument;
  return html`<${All} query=${filters} />`;
}

function All({ query }) {
  const change = (name, value) =>
    refine(["runs"], { ...query, ...(["phase", "cause"].includes(name) && { ended: "" }), [name]: value });
  const task = taskOf(query);
  const isFiltered = Object.values(query).some(Boolean);
  const [open, ended] = [{ ...query, ended: undefined }, { ...query, ended: true }];
  const hasEnded = query.ended !== "false" && !(query.phase in OPEN_PHASES) && !ONLY_OPEN.some((one) => query[one]);
  const hasOpen = !hasEnded || (query.ended !== "true" && !(query.phase in ENDED_PHASES));
  const by = query.search ? " by key, group or id" : "";
  // The history may still have runs of an unknown function, so the lists stay.
  const named = useLive(async () => query.function && readFunction(query.function), [query.function]).value;
  const unknown = named?.isKnown === false && html`No such function: <code>${query.function}</code>. Check the spelling.`;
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
      <${Filters} table=${RUN_FILTERS} query=${query} change=${change} />
    </section>
    ${
      query.search &&
      html`<${WithArgument} key=${JSON.stringify(query)} value=${query.search}
        query=${{ ...query, search: undefined }} hasOpen=${hasOpen} hasEnded=${hasEnded} />`
    }
    ${
      hasOpen &&
      html`<${Selection} key=${JSON.stringify(open)} title=${`Open runs${by}`} query=${open} goal=${hasEnded || query.cause ? OPEN : ENDED}
        empty=${unknown || (isFiltered ? "No open run matches." : "No run is open.")} />`
    }
    ${task && html`<${Activity} theme=${query.function} task=${task} isFunction />`}
    ${
      hasEnded &&
      html`<${Selection} key=${JSON.stringify(ended)} title=${`Ended runs${by}`} query=${ended} goal=${ENDED} isCounted=${isFiltered}
        empty=${unknown || (isFiltered ? "No ended run matches." : "The history has no runs. It keeps those of declared functions.")} />`
    }
    ${
      query.search &&
      html`<p class="note">Arguments, and the keys and groups of ended runs, must match in full.
        ${" "}<a href=${href(["sessions"], { key_part: query.search })}>Search all stored data</a></p>`
    }`;
}
