// Open questions of runs, each with a button for each choice.

import { html } from "../vendor/preact.js";
import { change, get, may, path } from "../app/api.js";
import { useLive } from "../app/live.js";
import { Act, Empty, Loaded, NoPage, Time } from "../app/parts.js";
import { href, route } from "../app/routing.js";
import { useStore } from "../app/store.js";
import { themeOf } from "../app/words.js";

const EVERY_MS = 2000;

export default function Questions() {
  const { parts } = useStore(route);
  const live = useLive(() => get("v1/questions"), [], EVERY_MS);
  if (parts.length > 1) return html`<${NoPage} />`;
  return html`<section>
    <h1>Questions</h1>
    <${Loaded} live=${live}>${({ questions, cursor }) =>
      questions.length
        ? html`<${List} questions=${questions} reload=${live.reload} hasLinks />
          ${cursor && html`<p class="note">More questions appear as these are answered.</p>`}`
        : html`<${Empty} title="No open questions">
          <p>A function asks one with <code>app.ask</code>.</p>
        <//>`}<//>
  </section>`;
}

// The open questions of one run.
/** @param {{ id: string, reload: () => void }} props */
export function Asked({ id, reload }) {
  const { value } = useLive(() => get("v1/questions", { session: id }), [id], EVERY_MS);
  if (!value?.questions.length) return null;
  return html`<section><${List} questions=${value.questions} reload=${reload} /></section>`;
}

/** @param {{ questions: Api.QuestionView[], reload: () => void, hasLinks?: boolean }} props */
function List({ questions, reload, hasLinks }) {
  const answer = (id, choice) =>
    change("POST", path`v1/questions/${id}/answer`, { json: { choice } }).finally(reload);
  return html`<ul class="cards questions">${questions.map(
    (one) => html`<li key=${one.id}>
      <p class="text">${one.text}</p>
      <p class="note">
        ${
          hasLinks &&
          html`<a href=${href(["runs", one.session])}>${themeOf(one)}/${one.key ?? one.session}</a> `
        }
        ${one.until_ms !== null && html`ends <${Time} ms=${one.until_ms} />`}
      </p>
      ${
        may("operate")
          ? html`<div class="buttons">${one.choices.map(
              (choice) =>
                html`<${Act} act=${() => answer(one.id, choice)} done=${`Answered: ${choice}`}>${choice}<//>`,
            )}</div>`
          : html`<p class="note">Your token cannot answer. The choices: ${one.choices.join(", ")}</p>`
      }
    </li>`,
  )}</ul>`;
}
