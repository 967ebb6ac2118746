// Open questions of runs, each with a button for each choice.

import { html, useEffect, useState } from "../vendor/preact.js";
import { change, get, may, path } from "../app/api.js";
import { useLive, useLiveList, useSettled, useSteadyRows } from "../app/live.js";
import { Act, Empty, Loaded, More, NoPage, Time } from "../app/parts.js";
import { href, route } from "../app/routing.js";
import { useStore } from "../app/store.js";
import { count, themeOf } from "../app/words.js";

const EVERY_MS = 2000;
const QUOTED_CHARS = 120; // of a question, in the confirmation of its answer

export default function Questions() {
  const { parts } = useStore(route);
  const list = useLiveList((cursor) => get("v1/questions", { cursor }), [], EVERY_MS);
  if (parts.length > 1) return html`<${NoPage} />`;
  return html`<section>
    <h1>Questions</h1>
    <${Loaded} live=${list}>${({ pages, cursor }) => {
      const questions = pages.flatMap((page) => page.questions);
      return html`<${List} questions=${questions} isAll=${!cursor} reload=${list.reload} hasLinks />
        ${!questions.length && html`<${Empty} title="No open questions"><p>A function asks one with <code>app.ask</code>.</p><//>`}`;
    }}<//>
    <${More} list=${list} />
  </section>`;
}

// The questions of one run.
/** @param {{ id: string, reload: () => void }} props */
export function Asked({ id, reload }) {
  const { value } = useLive(() => get("v1/questions", { session: id }), [id], EVERY_MS);
  if (!value) return null;
  return html`<section><${List} questions=${value.questions} isAll=${!value.cursor} reload=${reload} /></section>`;
}

/** @param {{ questions: Api.QuestionView[], isAll: boolean, reload: () => void, hasLinks?: boolean }} props */
function List({ questions, isAll, reload, hasLinks }) {
  const { rows, layout, clear } = useSteadyRows(questions);
  if (!rows.length) return null;
  const goneCount = rows.length - questions.length;
  // A question of an older run can push another one to the next page.
  const goneText = isAll ? "No longer open" : "Closed, or on a later page";
  return html`<ul class="cards questions">
      ${rows.map((one) => html`<${Question} key=${one.id} question=${one} layout=${layout} goneText=${goneText} hasLink=${hasLinks} reload=${reload} />`)}
    </ul>
    ${goneCount > 0 && html`<p><button type="button" onClick=${clear}>Hide ${count(goneCount, "closed question")}</button></p>`}`;
}

// A row keeps its height when it closes, so the buttons below it do not move.
/** @param {{ question: Api.QuestionView & { isGone: boolean }, layout: number, goneText: string, hasLink?: boolean, reload: () => void }} props */
function Question({ question, layout, goneText, hasLink, reload }) {
  const { id, text, choices, until_ms, isGone } = question;
  const isSettled = useSettled(layout);
  const [sending, setSending] = useState();
  const [chosen, setChosen] = useState();
  useEffect(() => void (isGone || setChosen()), [isGone]); // a repair can open it again

  const run = `${themeOf(question)}/${question.key ?? question.session}`;
  const quoted = text.length > QUOTED_CHARS ? `${text.slice(0, QUOTED_CHARS)}…` : text;
  const isClosed = isGone || chosen !== undefined;
  const open = until_ms === null ? "Open" : html`Open, and ends <${Time} ms=${until_ms} />`;
  let state = isGone ? goneText : open;
  if (sending !== undefined) state = html`Sending <b>${sending}</b>…`;
  if (chosen !== undefined) state = html`You answered <b>${chosen}</b>`;

  // One answer at a time, because the retries of two would race.
  async function answer(choice) {
    setSending(choice);
    try {
      await change("POST", path`v1/questions/${id}/answer`, { json: { choice } });
      setChosen(choice);
    } finally {
      setSending();
      reload();
    }
  }
  const isLocked = isClosed || sending !== undefined || !isSettled;
  const button = (choice) => html`<${Act} isSpent=${isLocked} act=${() => answer(choice)}
    done=${`Answered “${choice}” for ${run}: ${quoted}`}>${choice}<//>`;
  return html`<li class=${isClosed ? "closed" : ""}>
    <p class="text">${text}</p>
    ${hasLink && html`<p class="note"><a href=${href(["runs", question.session])}>${run}</a></p>`}
    <p class="note state">${state}</p>
    ${
      may("operate")
        ? html`<div class="buttons">${choices.map(button)}</div>`
        : html`<p class="note">Your token cannot answer. The choices: ${choices.join(", ")}</p>`
    }
  </li>`;
}
