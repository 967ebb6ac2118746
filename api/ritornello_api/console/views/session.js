// One session: what it does, why it is stuck, and buttons to repair it.

import { html, useEffect, useMemo, useRef, useState } from "../vendor/preact.js";
import { change, get, may, path } from "../app/api.js";
import { Data, decoded } from "../app/data.js";
import { QUESTION, isAnswer, journalOf } from "../app/journal.js";
import { useLive } from "../app/live.js";
import { Act, Confirm, Dialog, Empty, Loaded, Phase, Time } from "../app/parts.js";
import { href } from "../app/routing.js";
import { durationAdvice, exact, now, parseDuration } from "../app/time.js";
import {
  CAUSES,
  TROUBLE,
  bytes,
  count,
  lastCause,
  reasonOf,
  themeOf,
  titleOf,
} from "../app/words.js";
import { Messages, Send } from "./messages.js";
import { Output } from "./output.js";
import { Asked } from "./questions.js";
import { Run } from "./run.js";

const YEARS_MS = 2 * 365 * 86_400_000; // a run that is due later has no time: sleeps take up to a year

// Large sessions are reloaded less often.
/** @param {Api.SessionView | null} [session] */
const pauseMs = (session) => ((session?.size_bytes ?? 0) > 100_000 ? 30_000 : 2000);

export function Session({ where }) {
  const live = useLive(
    async () => {
      try {
        return await get(where);
      } catch (error) {
        if (error.status === 404) return null;
        throw error;
      }
    },
    [where],
    pauseMs,
  );
  const last = useRef();
  if (live.value) last.current = live.value;
  return html`<${Loaded} live=${live}>${(session) =>
    session
      ? html`<${Found} session=${session} reload=${live.reload} />`
      : html`<${Gone} last=${last.current} />`}<//>`;
}

/** @param {{ last?: Api.SessionView }} props */
function Gone({ last }) {
  return html`<${Empty}
    title=${last ? `${titleOf(last)} no longer exists` : "There is no such session"}>
    <p>${last ? "It has finished, or somebody has removed it." : "It may have finished or been removed."}</p>
    <p><a href=${href(["sessions"], last && { theme: themeOf(last) })}>Other sessions${last && ` of ${themeOf(last)}`}</a></p>
  <//>`;
}

/** @param {{ session: Api.SessionView, reload: () => void }} props */
function Found({ session, reload }) {
  const chunks = useMemo(
    () => (session.chunks ?? []).map(decoded),
    [session.revision, session.chunks?.length],
  );
  const journal = useMemo(
    () => (session.phase === "done" ? null : journalOf(chunks, session.messages)),
    [chunks, session.phase],
  );
  const [isOpen, setOpen] = useState(false);
  const theme = themeOf(session);
  const title = titleOf(session);
  useEffect(() => {
    document.title = `${title} · Ritornello`;
  }, [title]);
  const hasFailed = TROUBLE.has(lastCause(session)?.cause ?? "");
  const waits = session.phase === "stored" && !hasFailed && journal ? waitsOf(session, journal) : null;
  const awaited = waits?.message;
  return html`<section class="session-head">
      <p class="where"><a href=${href(["themes", theme])}>${theme}</a></p>
      <div class="title">
        <h1>${title}</h1>
        <${Phase} name=${session.phase} />
      </div>
      <${Why} session=${session} waits=${waits} hasTrace=${Boolean(journal?.trouble)} />
      ${
        may("operate") &&
        html`<${Actions} session=${session} awaited=${isAnswer(awaited) ? undefined : awaited}
          reload=${reload} />`
      }
    </section>
    <div class="columns">
      <div>
        ${
          session.messages?.some((one) => one.name === QUESTION) &&
          html`<${Asked} session=${session} reload=${reload} />`
        }
        <${Output} session=${session} />
        ${
          journal
            ? html`<${Run} journal=${journal} session=${session} reload=${reload} />`
            : html`<section>
              <h2>${session.phase === "done" ? "Result" : "Data"}</h2>
              <${Data} chunks=${chunks} label=${session.phase === "done" ? "The result" : "The data"} />
            </section>`
        }
        ${session.messages && html`<${Messages} journal=${journal} session=${session} reload=${reload} />`}
        ${
          journal &&
          html`<details onToggle=${(event) => setOpen(event.target.open)}>
            <summary>All stored data</summary>
            ${isOpen && html`<${Data} chunks=${chunks} label="All stored data" />`}
          </details>`
        }
      </div>
      <div>
        <${History} session=${session} />
        <${Details} session=${session} />
      </div>
    </div>`;
}

// The number of failures since the last success.
/** @param {Api.SessionView} session */
function failures(session) {
  let times = 0;
  for (const one of [...session.history].reverse()) {
    if (one.cause === "requested") break;
    if (TROUBLE.has(one.cause)) times += one.times;
  }
  return times;
}

// What a stored run waits for besides its time, and until when. Null if it only sleeps.
/** @type {(session: Api.SessionView, journal: any) => any} */
function waitsOf(session, { call, entries, awaits, line }) {
  const message = entries.find((one) => one.wait)?.wait;
  const isPlanned = call.at && !entries.length; // the next run of a schedule
  const hasWaited = !isPlanned && session.history.at(-1)?.cause === "requested";
  const isForEver = hasWaited && (session.due_ms ?? 0) - session.updated_ms > YEARS_MS;
  const runs = awaits || (isForEver && !message && !line ? "another run" : "");
  if (!message && !runs && !line) return null;
  // With a `line`, the run is due earlier, only to try that line again.
  const ends = entries.map((one) => ((one.wait ?? one.sleep) ? one.until : 0));
  const nextMs = Math.min(...ends.filter((one) => one > session.updated_ms));
  const untilMs = isForEver || line ? nextMs : session.due_ms;
  return { message, runs, line, untilMs: Number.isFinite(untilMs) ? untilMs : undefined };
}

function Waits({ message, runs, line, untilMs }) {
  const parts = [
    message && (isAnswer(message) ? "for an answer" : html`for the message <b>${message}</b>`),
    runs && html`for <b>${runs}</b>`,
    line && html`at <b>${line}</b>`,
  ].filter(Boolean);
  const otherwise = message && !runs && !line ? "If none arrives" : "At the latest";
  return html`Waits ${parts.map((part, at) => [at > 0 && " and ", part])}.${
    untilMs && html` ${otherwise}, it continues <${Time} ms=${untilMs} />.`
  }`;
}

/** @param {{ session: Api.SessionView, waits: any, hasTrace: boolean }} props */
function Why({ session, waits, hasTrace }) {
  const last = lastCause(session);
  const isTrouble = last && TROUBLE.has(last.cause);
  const times = failures(session);
  const due = html`<${Time} ms=${session.due_ms ?? 0} />`;
  const says = {
    parked: () =>
      html`Parked <${Time} ms=${session.updated_ms} />${
        times > 1 ? `, after ${times} failures in a row` : ""
      }. It stays parked until somebody unparks or removes it.`,
    ready: () => html`Due ${due}. <${Queue} session=${session} />`,
    stored: () =>
      waits
        ? html`<${Waits} ...${waits} />`
        : html`Comes back ${due}${times ? `, after ${count(times, "failure")}` : ""}.`,
    active: () => html`A worker is working on it. The last progress was <${Time}
        ms=${session.updated_ms} />. If the worker
      stops responding, another one gets it <${Time} ms=${session.deadline_ms} />.`,
    done: () => html`Finished <${Time} ms=${session.updated_ms} />.`,
  };
  return html`<p class="why">${says[session.phase]()}</p>
    ${
      isTrouble &&
      session.phase !== "done" &&
      html`<div class="error-text">
      <p class="mono">${reasonOf(last)}</p>
      ${
        !hasTrace &&
        html`<p class="note">The worker's log has more details: search it for <b>${titleOf(session)}</b>.</p>`
      }
    </div>`
    }`;
}

// A sentence about the policy's limit that may delay due sessions, or "" if there is none.
/** @param {Api.ThemeAnswer} theme */
function limitOf({ active, policy }) {
  const { max_active: most, max_starts_per_minute: starts } = policy;
  if (most && active >= most) return `Its policy allows ${most} active at a time.`;
  return starts ? `Its policy allows ${count(starts, "start")} per minute.` : "";
}

// The reason why a due session still waits.
/** @param {{ session: Api.SessionView }} props */
function Queue({ session }) {
  const theme = themeOf(session);
  const { value } = useLive(
    /** @returns {Promise<Api.ThemeAnswer>} */ () => get(path`v1/themes/${theme}`),
    [theme],
  );
  if (!value) return "It waits for a worker.";
  const link = html`<a href=${href(["themes", theme])}>${theme}</a>`;
  const limit = limitOf(value);
  if (value.paused) return html`No worker gets it, because ${link} is paused.`;
  if (limit) return html`${link} is held back. ${limit}`;
  // `oldest_due_ms` ignores sessions that wait for their group.
  const most = value.policy.max_active_per_group;
  if (session.group && (session.due_ms ?? 0) < (value.oldest_due_ms ?? Infinity)) {
    if (value.policy.in_order) {
      return html`It waits for earlier sessions of its group <b>${session.group}</b>: the policy of
        ${link} lets them go one at a time.`;
    }
    if (!most || !value.active) {
      return html`Its group <b>${session.group}</b> is paused, until the session that has paused it is due.`;
    }
    return html`It waits for others of its group <b>${session.group}</b>: the policy of ${link}
      allows ${most} active at a time in each group.`;
  }
  if (value.active)
    return html`The workers of ${link} are busy: ${count(value.ready, "session")} wait for them.`;
  return html`No worker takes sessions of ${link}. Are its workers running?`;
}

/** @param {{ session: Api.SessionView, awaited?: string, reload: () => void }} props */
function Actions({ session, awaited, reload }) {
  const [dialog, setDialog] = useState();
  const { id, phase } = session;
  const name = titleOf(session);
  const close = () => {
    setDialog();
    reload();
  };
  return html`<div class="buttons">
    ${
      awaited &&
      html`<button type="button" class="primary"
      onClick=${() => setDialog("send")}>Send ${awaited}…</button>`
    }
    ${
      phase === "parked" &&
      html`<${Act} kind="primary" act=${() => change("POST", path`v1/sessions/${id}/unpark`)}
      done=${`${name} is due now`} after=${reload}>Unpark<//>`
    }
    ${
      phase === "stored" &&
      html`<${Act} kind=${awaited ? "" : "primary"}
        act=${() => change("POST", path`v1/sessions/${id}/store`, { json: { repeat_after: 0 } })}
      done=${`${name} is due now`} after=${reload}>Bring forward<//>`
    }
    ${
      (phase === "stored" || phase === "ready") &&
      html`<button type="button" onClick=${() => setDialog("later")}>Postpone…</button>`
    }
    ${
      phase !== "done" &&
      !awaited &&
      html`<button type="button"
      onClick=${() => setDialog("send")}>Send a message…</button>`
    }
    ${
      phase === "active" &&
      html`<${Confirm}
      question=${`Take ${name} from its worker?`} verb="Take it"
      text="Another worker gets it at once, and continues from the saved progress. Do this if its worker hangs."
      act=${() =>
        change("POST", path`v1/sessions/${id}/store`, {
          json: { epoch: session.epoch, repeat_after: 0, reason: "taken from its worker by hand" },
        })}
      done=${`${name} is due now`} after=${reload}>Take from its worker…<//>`
    }
    ${
      phase !== "active" &&
      html`<${Confirm}
      kind="danger" question=${`Remove ${name}?`} text="Its data is deleted. This cannot be undone."
        verb="Remove"
      act=${() => change("DELETE", path`v1/sessions/${id}`)} done=${`${name} was removed`}
        after=${reload}>Remove…<//>`
    }
    ${dialog === "later" && html`<${Later} session=${session} close=${close} />`}
    ${
      dialog === "send" &&
      html`<${Send} session=${session} awaited=${awaited} close=${close} />`
    }
  </div>`;
}

/** @param {{ session: Api.SessionView, close: () => void }} props */
function Later({ session, close }) {
  const [text, setText] = useState("1h");
  const ms = parseDuration(text);
  return html`<${Dialog} title=${`Postpone ${titleOf(session)}?`} close=${close}>
    <label>Due in <input autofocus value=${text}
      onInput=${(event) => setText(event.target.value)} /></label>
    <p class="note">${ms === null ? durationAdvice(text) : exact(now() + ms)}</p>
    <div class="buttons">
      <button type="button" onClick=${close}>Cancel</button>
      <${Act} kind="primary" disabled=${ms === null} after=${close}
        act=${() => change("POST", path`v1/sessions/${session.id}/store`, { json: { repeat_after: Number(ms) / 1000 } })}
        done=${`${titleOf(session)} is postponed`}>Postpone<//>
    </div>
  <//>`;
}

// The history of a session, newest first.
/** @param {{ session: Api.SessionView }} props */
function History({ session }) {
  const causes = [...session.history].reverse();
  return html`<section>
    <h2>History</h2>
    <ol class="steps history">
      ${causes.map(
        (one, at) => html`<li class=${TROUBLE.has(one.cause) ? "bad" : "ok"}>
          <p>
            ${at === 0 && session.phase === "done" ? "Finished" : (CAUSES[one.cause] ?? one.cause)}${one.times > 1 && html` <b>${one.times} times</b>`}
            <span class="when"><${Time} ms=${one.last_ms} /></span>
          </p>
          ${one.reason && html`<p class="mono note">${one.reason}</p>`}
          ${one.times > 1 && html`<p class="note">first <${Time} ms=${one.first_ms} /></p>`}
        </li>`,
      )}
      <li class="ok"><p>Created <span class="when"><${Time} ms=${session.created_ms} /></span></p></li>
    </ol>
  </section>`;
}

/** @param {{ session: Api.SessionView }} props */
function Details({ session }) {
  const trace = session.traceparent?.split("-")[1];
  const rows = [
    ["Id", html`<span class="mono">${session.id}</span>`],
    ["Attempts", session.attempts],
    ["Priority", session.priority],
    ["Size", bytes(session.size_bytes)],
    ["Revision", session.revision],
    [
      "Group",
      session.group &&
        html`<a href=${href(["sessions"], { group: session.group })}>${session.group}</a>`,
    ],
    ["Trace", trace && html`<span class="mono">${trace}</span>`],
  ];
  return html`<section>
    <h2>Details</h2>
    <dl>${rows
      .filter(([, value]) => value !== undefined && value !== null && value !== "")
      .map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>
  </section>`;
}
