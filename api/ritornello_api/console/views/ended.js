// A session that has ended, as the history remembers it.

import { html, useEffect } from "../vendor/preact.js";
import { change, get, may, path } from "../app/api.js";
import { Data, Json, decoded } from "../app/data.js";
import { Confirm, Subject } from "../app/dialogs.js";
import { Facts, Final, Time } from "../app/parts.js";
import { href } from "../app/routing.js";
import { tookOf } from "../app/runs.js";
import { count, titleOf } from "../app/words.js";

// The history has the phases of runs. Any session that ends while it is active has "returned".
const ENDINGS = {
  returned: "Ended",
  cancelled: "Cancelled",
  failed: "Expired while parked",
};

// The history presents ended sessions as runs too. Without steps, only the theme tells them apart.
/** @param {Api.Run} [run] */
export async function wasSession(run) {
  if (!run || run.steps !== undefined || run.planned_ms !== undefined || !(run.phase in ENDINGS)) return false;
  return !(await get(path`v1/themes/${run.function}`)).is_function;
}

/** @param {{ run: Api.Run, reload: () => void }} props */
export function EndedSession({ run: session, reload }) {
  const { id, function: theme, failures, result, result_base64 } = session;
  const title = titleOf(session);
  useEffect(() => {
    document.title = `${title} · Ritornello`;
  }, [title]);
  const rows = [
    ["Id", html`<span class="mono">${id}</span>`],
    ["Created", html`<${Time} ms=${session.created_ms} />`],
    ["Duration", tookOf(session)],
    ["Group", session.group],
    ["Last error", session.error],
  ];
  return html`<section class="session-head">
      <p class="where"><a href=${href(["themes", theme])}>${theme}</a></p>
      <div class="title"><h1>${title}</h1><span class="phase done">ended</span></div>
      <p class="why">${ENDINGS[session.phase]} <${Time} ms=${session.ended_ms} />${
        failures > 0 && `, after ${count(failures, "failure")}`
      }.</p>
    </section>
    <div class="columns">
      <div><section>
        <h2>Result</h2>
        ${result !== undefined && html`<pre class="box" tabindex="0" aria-label="The result"><${Json} value=${result} /></pre>`}
        ${result_base64 !== undefined && html`<${Data} chunks=${[decoded(result_base64)]} label="The result" />`}
        ${result === undefined && result_base64 === undefined && html`<p class="none">The history has no result of this session.</p>`}
      </section></div>
      <div><section><h2>Details</h2><${Facts} rows=${rows} /></section></div>
    </div>
    ${
      may("admin") &&
      html`<${Subject.Provider} value=${[["Theme", theme], ["Id", id]]}><${Final}>
        <${Confirm} kind="danger" question=${`Delete ${title}?`} verb="Delete" done="Deleted" after=${reload}
          text="This deletes the session from the history, on all nodes. It cannot be undone."
          act=${() => change("DELETE", path`v1/runs/${id}`)}>Delete…<//>
        <${Confirm} kind="danger" question=${`Erase ${title}?`} verb="Erase" done="Erased" after=${reload}
          text="This erases the session with its descendants, including from the nodes' files. It cannot be undone."
          act=${() => change("POST", path`v1/runs/${id}/erase`)}>Erase…<//>
      <//><//>`
    }`;
}
