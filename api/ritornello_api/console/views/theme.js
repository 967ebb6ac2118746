// One theme: its sessions by phase, why they fail, and its policy.

import { html, useRef, useState } from "../vendor/preact.js";
import { change, find, get, may, path } from "../app/api.js";
import { useLive } from "../app/live.js";
import { Act, Empty, Loaded, Phase, Time } from "../app/parts.js";
import { href } from "../app/routing.js";
import { now } from "../app/time.js";
import { PHASES, number } from "../app/words.js";
import { Activity, Resume, Troubles, Warning } from "./now.js";
import { Policy } from "./policy.js";
import { ParkedReasons, Reasons, useRetrying, withRetrying } from "./reasons.js";
import { WorkerSection } from "./workers.js";

const WAITS_MS = 10_000; // shorter waits are normal and not mentioned

const IDLE_MS = 60_000; // if sessions are due for a shorter time, workers may just be restarting

// Shows that a theme is paused, overflows, has stalled or lacks workers. `ThemeView.lacks_worker`
// of the Python client has the same rule. `stall` is the theme's warning, if it has one.
export function State({ theme, stall }) {
  const { paused, active, oldest_due_ms, paced_until_ms = 0 } = theme;
  if (paused) return html`<${Phase} name="paused" />`;
  if (theme.overflows) {
    return html`<span class="phase failed"
      title="Its results overfill the cluster, so it gets no deliveries">overflows</span>`;
  }
  if (stall) return html`<span class="phase failed" title=${stall.text}>stalled</span>`;
  // The time for which the rate limit delays sessions does not count.
  if (!oldest_due_ms || active || now() - Math.max(oldest_due_ms, paced_until_ms) <= IDLE_MS) return null;
  return html`<span class="phase idle"
    title="Sessions have been due for a minute, and no worker has acquired them">no worker</span>`;
}

// The server answers for any name, because a theme begins with its first session. It remembers the
// names of those that have had one.
/** @param {Api.ThemeAnswer} theme */
export const exists = (theme) =>
  Boolean(theme.theme_name || theme.paused || theme.manual.length) || Object.keys(PHASES).some((phase) => theme[phase]);

// Shows its children if the theme or function `isKnown`, once was, or the user insists.
export function IfKnown({ kind, name, isKnown, children }) {
  const [isInsisted, setInsisted] = useState(false);
  const wasKnown = useRef(false);
  wasKnown.current ||= isKnown;
  if (wasKnown.current || isInsisted) return children;
  return html`<${Empty} title=${`No such ${kind}`}>
    <p>The cluster knows no ${kind} <code>${name}</code>. Check the spelling, or <a href=${href([`${kind}s`])}>show all ${kind}s</a>.</p>
    <p>If it is new: <button type="button" class="quiet" onClick=${() => setInsisted(true)}>Open it anyway</button></p>
  <//>`;
}

export function Theme({ name }) {
  const live = useLive(() => get(path`v1/themes/${name}`), [name]);
  return html`<${Loaded} live=${live}>${(theme) => html`<${IfKnown} kind="theme" name=${name} isKnown=${exists(theme)}>
    <${Found} name=${theme.theme_name ?? name} theme=${theme} reload=${live.reload} />
  <//>`}<//>`;
}

/** @param {{ name: string, theme: Api.ThemeAnswer, reload: () => void }} props */
function Found({ name, theme, reload }) {
  const declared = useLive(() => find(path`v1/functions/${name}`), [name], 30_000).value;
  const retrying = useRetrying(name, theme.stored > 0);
  const stored = withRetrying(theme.stored, retrying);
  const pause = html`<${Act} act=${() => change("POST", path`v1/themes/${name}/pause`)}
    done=${`${name} is paused: workers get no more of its sessions`} after=${reload}>Pause<//>`;
  return html`<section>
      <p class="where"><a href=${href(["themes"])}>Themes</a></p>
      <div class="bar">
        <h1>${name}</h1>
        <${State} theme=${theme} />
        ${declared && html`<a href=${href(["functions", name])}>Show the function</a>`}
        ${may("admin") && (theme.paused ? html`<${Resume} theme=${name} reload=${reload} />` : pause)}
      </div>
      ${
        theme.oldest_due_ms &&
        now() - theme.oldest_due_ms > WAITS_MS &&
        html`<p class="note">The oldest session waiting for a worker was due
          ${" "}<${Time} ms=${theme.oldest_due_ms} />.</p>`
      }
      <ul class="counts">
        ${Object.entries(PHASES).map(
          ([phase, text]) => html`<li>
            <a href=${href(["sessions"], { theme: name, phase })}><b>${number(theme[phase])}</b><span>${phase}</span></a>
            <p class="note">${
              phase === "stored" && stored.retrying
                ? html`<a href=${href(["sessions"], { theme: name, phase, failed: "true" })}>${stored.retrying} retrying</a>
                  <a href=${href(["sessions"], { theme: name, phase, failed: "false" })}>${stored.later} for later</a>`
                : text
            }</p>
          </li>`,
        )}
      </ul>
    </section>
    <${Warnings} name=${name} isFunction=${theme.is_function} />
    ${!theme.is_function && html`<${Reasons} title="Why sessions are retried" found=${retrying} />`}
    ${!theme.is_function && theme.parked > 0 && html`<${ParkedReasons} theme=${name} title="Why sessions are parked" />`}
    ${theme.is_function && html`<${Troubles} query=${{ function: name }} />`}
    <${Activity} theme=${name} isFunction=${theme.is_function} />
    <${WorkerSection} theme=${name} />
    <${Policy} name=${name} policy=${theme.policy} defaults=${theme.defaults}
      manual=${theme.manual} attempts=${declared?.declaration.attempts} reload=${reload} />`;
}

// The counts by phase do not show that sessions keep failing, or have stalled.
export function Warnings({ name, isFunction }) {
  const { value, reload } = useLive(() => get("v1/cluster"), []);
  const codes = ["sessions_failing", "theme_overflows", "theme_stalled"];
  const found = value?.warnings.filter(({ code, theme }) => codes.includes(code) && String(theme) === name);
  if (!found?.length) return null;
  return html`<section aria-label="Warnings">
    <ul class="cards warnings">
      ${found.map((one) => html`<${Warning} key=${one.code} one=${one} isFunction=${isFunction} reload=${reload} />`)}
    </ul>
  </section>`;
}
