// Why work that is due still waits.

import { html } from "../vendor/preact.js";
import { find, get, path } from "../app/api.js";
import { useLive } from "../app/live.js";
import { href } from "../app/routing.js";
import { count, number } from "../app/words.js";

/** @param {{ theme: string, group?: string, heldBack?: string }} props */
export function Queue({ theme, group, heldBack }) {
  const { value } = useLive(
    /** @returns {Promise<Api.ThemeAnswer>} */ () => get(path`v1/themes/${theme}`),
    [theme],
  );
  const workers = useLive(() => find(path`v1/functions/${theme}`), [theme]).value?.worker_count;
  if (!value) return null;
  const link = html`<a href=${href(["themes", theme])}>${theme}</a>`;
  const { policy } = value;
  if (heldBack === "paused") return html`It is not delivered, because ${link} is paused.`;
  if (heldBack === "state_bytes") return html`It is not delivered, because the results of ${link} overfill the cluster.`;
  if (heldBack === "max_active") return html`${link} is held back. Its policy allows ${policy.max_active} active at a time.`;
  if (heldBack === "max_starts_per_minute") {
    return html`${link} is held back. Its policy allows ${count(policy.max_starts_per_minute, "start")} per minute.`;
  }
  if (heldBack === "group") {
    const most = policy.max_active_per_group;
    const rate = policy.max_starts_per_minute_per_group;
    if (rate) {
      return html`Its group <b>${group}</b> is busy, paused or at its rate limit: the policy of
        ${" "}${link} allows ${count(rate, "start")} per minute in each group.`;
    }
    if (policy.in_order) {
      return html`It is waiting for earlier work in its group <b>${group}</b>: the policy of
        ${" "}${link} is FIFO per group.`;
    }
    if (!most) return html`Its group <b>${group}</b> is paused, until the session that paused it is due.`;
    return html`It is waiting for others in its group <b>${group}</b>: they have paused the group, or
      ${" "}reached the limit of ${link}, which allows ${most} active at a time in each group.`;
  }
  if (value.active || workers) {
    const busy = value.is_function ? href(["runs"], { phase: "running" }) : href(["sessions"], { phase: "active" });
    return html`Its queue length is ${number(value.ready)}.
      ${" "}<a href=${busy}>Show what keeps the workers busy</a>`;
  }
  return html`No worker is consuming from ${link}. Are its workers running?`;
}
