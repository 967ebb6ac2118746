// The first view: current problems, recent failures, plots of the last hour, and the nodes.

import { html, useEffect } from "../vendor/preact.js";
import { ROOT, change, gather, get, may, path } from "../app/api.js";
import { useLive } from "../app/live.js";
import { Act, Command, Empty, Loaded, Mark, Time } from "../app/parts.js";
import { Plot } from "../app/plots.js";
import { href } from "../app/routing.js";
import { readRuns } from "../app/runs.js";
import { duration } from "../app/time.js";
import { bytes, count, lastCause, number, reasonOf, short, titleOf } from "../app/words.js";
import { RunTable } from "./lists.js";

const THEMES = 100; // with more themes, the sessions are not counted by phase
const SHOWN = 8; // maximum number of warnings
const FAILURES = 3; // maximum number of open runs, and of ended ones

async function load() {
  const [cluster, { members }, page] = await Promise.all([
    get("v1/cluster"),
    get("v1/members"),
    get("v1/themes", { limit: THEMES }).catch((error) => ({ error })),
  ]);
  if ("error" in page) {
    // Without a leader, themes cannot be read, but `cluster.problem` says why.
    if (cluster.problem) return { cluster, members, themes: [], isAll: false };
    throw page.error;
  }
  return { cluster, members, themes: page.themes, isAll: !page.cursor };
}

export function Now() {
  const live = useLive(load, []);
  return html`<${Loaded} live=${live}>${(value) => html`<${Overview} ...${value}
    reload=${live.reload} />`}<//>
    ${live.value && html`<${Failures} />`}
    ${live.value?.themes[0] && html`<${Activity} />`}
    ${live.value && html`<${Members} ...${live.value} />`}`;
}

/**
 * @param {{
 *   cluster: Api.ClusterAnswer, members: Api.ListedMember[], themes: Api.ThemeAnswer[],
 *   isAll: boolean, reload: () => void
 * }} props
 */
function Overview({ cluster, members, themes, isAll, reload }) {
  const found = cluster.warnings ?? [olderRelease(cluster)];
  /** @param {"ready" | "active" | "stored" | "parked"} phase */
  const sum = (phase) => themes.reduce((total, one) => total + one[phase], 0);
  const worst = found[0]?.level ?? "ok";
  const isWell = worst === "ok" || worst === "info";
  const urgent = found.filter((one) => one.level !== "info").length;
  const title = isWell
    ? "All is well"
    : urgent === 1
      ? "One thing needs attention"
      : `${urgent} things need attention`;
  useEffect(() => {
    document.title = `${title} · Ritornello`;
  }, [title]);
  return html`<section class="hero">
      <${Mark} level=${isWell ? "ok" : worst} label=${isWell ? "OK" : "Needs attention"} />
      <div>
        <h1>${title}</h1>
        <p>
          ${members.length === 1 ? "One node" : `${members.length} nodes`},
          ${" "}${count(cluster.sessions, "session")}${
            isAll && cluster.sessions > 0
              ? `: ${number(sum("ready"))} due, ${number(sum("active"))} with workers, ${number(sum("stored"))} for later, ${number(sum("parked"))} parked`
              : ""
          }.
        </p>
      </div>
    </section>
    ${
      found.length > 0 &&
      html`<section aria-label="Warnings">
      <ul class="cards warnings">
        ${found
          .slice(0, SHOWN)
          .map(
            (one) =>
              html`<${Warning} key=${`${one.code} ${one.node ?? one.theme}`} one=${one}
                reload=${reload} />`,
          )}
      </ul>
      ${
        found.length > SHOWN &&
        html`<p class="more"><a href=${href(["themes"])}>${found.length - SHOWN} more, by theme</a></p>`
      }
    </section>`
    }
    ${isAll && !themes.length && html`<${First} />`}`;
}

// Open runs that have failed, and the runs of the last day that had a failure.
function Failures() {
  const { value } = useLive(
    async () => {
      const queries = [{ failed: true }, { failed: true, ended: true, since: "1d" }];
      // During an upgrade, a node may have only one of these lists, or none.
      const pages = await Promise.allSettled(queries.map((one) => readRuns(one, FAILURES)));
      return pages.flatMap((one) => (one.status === "fulfilled" ? one.value.runs : []));
    },
    [],
    15_000,
  );
  if (!value?.length) return null;
  return html`<section aria-label="Recent failures">
    <div class="bar">
      <h2>Recent failures</h2>
      <a href=${href(["runs"], { failed: "true", since: "1d" })}>Show all</a>
    </div>
    <${RunTable} runs=${value} hasFunction />
  </section>`;
}

// During an upgrade, a proxy may send requests to a node that knows no warnings yet.
/** @type {(cluster: Api.ClusterAnswer) => Api.ClusterWarning} */
const olderRelease = ({ node }) => ({
  code: "",
  level: "warn",
  node,
  text: `${node} has an earlier release, which sends no warnings`,
  help: "Open the console of a node that is upgraded.",
  since_ms: Date.now(),
});

/** @param {{ one: Api.ClusterWarning, reload: () => void }} props */
function Warning({ one, reload }) {
  const { code, theme } = one;
  const isParked = code === "sessions_parked";
  const isPaused = code === "theme_paused";
  const isFailing = code === "schedule_failing";
  // Commands are between backticks.
  const help = one.help
    .split("`")
    .map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));
  return html`<li>
    <${Mark} level=${one.level === "info" ? "wait" : one.level} />
    <div class="what">
      <h2>${one.text} <span class="note"><${Time} ms=${one.since_ms} /></span></h2>
      <p>${isParked ? html`<${Example} theme=${theme} otherwise=${help} />` : help}</p>
    </div>
    <div class="buttons">
      ${
        isParked &&
        html`<a class="button"
          href=${href(["sessions"], { theme, phase: "parked" })}>See why</a>`
      }
      ${
        isFailing &&
        html`<a class="button" href=${href(["runs"], { function: theme, failed: "true" })}>See why</a>`
      }
      ${
        theme &&
        !isFailing &&
        !isParked &&
        !isPaused &&
        html`<a class="button" href=${href(["themes", theme])}>Open</a>`
      }
      ${
        isPaused &&
        may("admin") &&
        html`<${Act}
        act=${() => change("POST", path`v1/themes/${theme}/resume`)}
        done=${`${theme} is resumed`} after=${reload}>Resume<//>`
      }
    </div>
  </li>`;
}

// The error of one parked session, because the others often have the same error.
function Example({ theme, otherwise }) {
  const where = path`v1/themes/${theme}/sessions`;
  const { value } = useLive(
    () => {
      const query = { phase: "parked", sort: "newest", limit: 1 };
      return gather((cursor) => get(where, { ...query, cursor }), undefined, 1);
    },
    [theme],
    0,
  );
  const one = value?.sessions[0];
  return one
    ? html`For example ${titleOf(one)}: <span class="mono">${reasonOf(lastCause(one))}</span>`
    : otherwise;
}

function First() {
  return html`<${Empty} title="There is no work yet">
    <p>Create a session, and it appears here:</p>
    <${Command} text=${`curl -d 'ship it' '${ROOT}v1/themes/ship/sessions?repeat_after=0'`} />
  <//>`;
}

// Plots of the last hour, for one theme or for all.
/** @param {{ theme?: string }} props */
export function Activity({ theme }) {
  const { value } = useLive(() => get("v1/activity", { theme }), [theme], 10_000);
  if (!value?.end_ms) return null;
  return html`<section class=${`plots ${theme ? "three" : ""}`} aria-label="The last hour"><${Plots}
    value=${value} theme=${theme} /></section>`;
}

/** @param {{ value: Api.ActivityAnswer, theme?: string }} props */
function Plots({ value, theme }) {
  const { series, step_s, end_ms } = value;
  const size = series.done.length;
  const times = series.done.map((_, at) => end_ms / 1000 - (size - 1 - at) * step_s);
  /** @param {"created" | "done" | "failed" | "parked" | "removed"} name */
  const rate = (name) => series[name].map((one) => (one === null ? null : one / step_s));
  const perSecond = (one) => `${one < 10 ? Math.round(one * 10) / 10 : short(Math.round(one))}/s`;
  const whole = (one) => short(Math.round(one));
  const sum = (a, b) => a.map((one, at) => (one === null ? null : one + b[at]));
  return html`
    <${Plot} title="Work" times=${times} show=${perSecond} lines=${[
      { name: "new", values: rate("created"), colour: "line-1" },
      {
        name: "finished",
        values: sum(rate("done"), rate("removed")),
        colour: "line-2",
        isFilled: true,
      },
    ]} />
    <${Plot} title="Failures" times=${times} show=${perSecond} lines=${[
      { name: "failed", values: rate("failed"), colour: "line-3", isFilled: true },
      { name: "parked", values: rate("parked"), colour: "line-4" },
    ]} />
    <${Plot} title="Waiting" times=${times} show=${whole} isWhole lines=${[
      { name: "due", values: series.ready, colour: "line-1", isFilled: true },
      { name: "with workers", values: series.active, colour: "line-2" },
    ]} />
    ${
      !theme &&
      html`<${Plot} title="Response time" times=${times} show=${duration} lines=${[
        { name: "median", values: series.p50_ms, colour: "line-1", spansGaps: true },
        { name: "slowest 1%", values: series.p99_ms, colour: "line-4", spansGaps: true },
      ]} />`
    }`;
}

/** @param {Api.ListedMember} member */
function roleOf(member) {
  if (!member.connected) return "no answer";
  if (member.role === "learner") return "catching up";
  return member.leader ? "leader" : "follower";
}

/** @param {{ members: Api.ListedMember[], cluster: Api.ClusterAnswer }} props */
function Members({ members, cluster }) {
  const has = (name) => members.some((one) => one[name] !== undefined && one[name] !== null);
  const columns = /** @type {[string, keyof Api.ListedMember, (one: any) => any][]} */ ([
    ["Version", "version", (one) => one.version],
    ["Behind", "lag", (one) => (one.lag ? number(one.lag) : "–")],
    ["Disk free", "disk_free_bytes", (one) => bytes(one.disk_free_bytes)],
    ["Data", "state_bytes", (one) => bytes(one.state_bytes)],
    ["Clock off by", "clock_off_ms", (one) => duration(Math.abs(one.clock_off_ms))],
    ["Started", "started_ms", (one) => html`<${Time} ms=${one.started_ms} />`],
  ]).filter(([, name]) => has(name));
  return html`<section>
    <h2>Nodes</h2>
    <div class="scroll">
      <table class="nodes">
        <thead>
          <tr>
            <th>Node</th>
            <th>Role</th>
            ${columns.map(([title]) => html`<th class="right">${title}</th>`)}
          </tr>
        </thead>
        <tbody>
          ${members.map(
            (one) => html`<tr key=${one.id}>
              <th scope="row">
                <${Mark} level=${one.connected ? "ok" : "bad"}
                  label=${one.connected ? "Connected" : "No answer"} />
                ${one.id}${one.id === cluster.node && html` <span class="note">this one</span>`}
              </th>
              <td data-title="Role">${roleOf(one)}</td>
              ${columns.map(
                ([title, name, show]) =>
                  html`<td class="right" data-title=${title}>${one[name] === null ? "" : show(one)}</td>`,
              )}
            </tr>`,
          )}
        </tbody>
      </table>
    </div>
  </section>`;
}
