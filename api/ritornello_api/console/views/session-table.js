// A table of sessions.

import { html } from "../vendor/preact.js";
import { troubleOf } from "../app/failures.js";
import { Key, Phase, Time } from "../app/parts.js";
import { href } from "../app/routing.js";
import { attemptsTitle, isByHand, isLater, lastCause, reasonOf, themeOf, titleOf } from "../app/words.js";
import { ListedCall, mayBeTask } from "./celery.js";

/** @param {{ sessions: Api.SessionView[], hasTheme: boolean }} props */
export function SessionTable({ sessions, hasTheme }) {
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
  if (last && isByHand(last)) return reasonOf(troubleOf(session));
  return last?.cause === "requested" || isLater(last) ? "" : reasonOf(last);
}
