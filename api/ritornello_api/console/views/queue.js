// Why work that is due still waits.

import { html } from "../vendor/preact.js";
import { find, get, path } from "../app/api.js";
import { useLive } from "../app/live.js";
import { href } from "../app/routing.js";
import { count, number } from "../app/words.js";

// A sentence about the policy's limit that may delay due sessions, or "" if there is none.
/** @param {Api.ThemeAnswer} theme */
function limitOf({ active, policy }) {
  const { max_active: most, max_starts_per_minute: starts } = policy;
  if (most && active >= most) return `Its policy allows ${most} active at a time.`;
  return starts ? `Its policy allows ${count(starts, "start")} per minute.` : "";
}

/** @param {{ theme: string, group?: string, dueMs?: number }} props */
export function Queue({ theme, group, dueMs }) {
  const { value } = useLive(
    /** @returns {Promise<Api.ThemeAnswer>} */ () => get(path`v1/themes/${theme}`),
    [theme],
  );
  const workers = useLive(() => find(path`v1/functions/${theme}`), [theme]).value?.worker_count;
  if (!value) return null;
  const link = html`<a href=${href(["themes", theme])}>${theme}</a>`;
  const limit = limitOf(value);
  if (value.paused) return html`No worker gets it, because ${link} is paused.`;
  if (limit) return html`${link} is held back. ${limit}`;
  // `oldest_due_ms` ignores sessions that wait for their group.
  const most = value.policy.max_active_per_group;
  if (group && (dueMs ?? 0) < (value.oldest_due_ms ?? Infinity)) {
    if (value.policy.in_order) {
      return html`It waits for earlier ones of its group <b>${group}</b>: the policy of
        ${" "}${link} lets them go one at a time.`;
    }
    if (!most || !value.active) {
      return html`Its group <b>${group}</b> is paused, until the one that has paused it is due.`;
    }
    return html`It waits for others of its group <b>${group}</b>: the policy of ${link}
      ${" "}allows ${most} active at a time in each group.`;
  }
  if (value.active || workers) {
    const busy = value.is_function ? href(["runs"], { phase: "running" }) : href(["sessions"], { phase: "active" });
    return html`Its queue has a length of ${number(value.ready)}.
      ${" "}<a href=${busy}>Show what keeps the workers busy</a>`;
  }
  return html`No worker takes work from ${link}. Are its workers running?`;
}
