// A live list of events, which begins with the recent ones. After a restart of the node, the list
// continues where it stopped.

import { html, useEffect, useRef, useState } from "../vendor/preact.js";
import { follow, pause } from "../app/api.js";
import { Filters } from "../app/filters.js";
import { isHidden } from "../app/live.js";
import { Empty, Failure, NoPage } from "../app/parts.js";
import { href, refine, route } from "../app/routing.js";
import { useStore } from "../app/store.js";
import { dateOf, exact, timeOfDay } from "../app/time.js";
import { isOfBroker, themeOf } from "../app/words.js";

const KEPT = 200;
const TOGETHER_MS = 250; // time between updates of the page
const RETRY_MS = 1000;

const KINDS = {
  created: "created",
  acquired: "acquired by a worker",
  appended: "progress saved",
  replaced: "data replaced",
  stored: "stored for later",
  ready: "due",
  parked: "parked",
  done: "done",
  removed: "removed",
  message: "received a message",
  published: "published a value",
  policy_changed: "policy changed",
};

/** @type {import("../app/filters.js").FilterTable} */
const FILTERS = {
  theme: { label: "Theme", any: "all" },
  kind: { label: "Event", choices: { "": "everything", ...KINDS } },
};

export default function Events() {
  const { parts, query } = useStore(route);
  const [isPaused, setPaused] = useState(false);
  const filters = { theme: query.theme, kind: query.kind };
  const { events, isConnected, error } = useEvents(filters, isPaused);
  const change = (name, value) => refine(["events"], { ...filters, [name]: value });
  if (parts.length > 1) return html`<${NoPage} />`;
  return html`<section>
    <div class="bar">
      <h1>Events</h1>
      <span class="note"
        role="status">${error ? "Stopped" : isPaused ? "Paused" : isConnected ? "Live" : "Connecting…"}</span>
      <button type="button"
        onClick=${() => setPaused(!isPaused)}>${isPaused ? "Resume" : "Pause"}</button>
    </div>
    <${Filters} table=${FILTERS} query=${filters} change=${change} />
    ${error && html`<${Failure} error=${error} />`}
    ${
      events.length
        ? html`<div class="scroll"><table class="events">
          <thead><tr><th>Time</th><th class="wide">Theme</th><th>Session</th><th>Event</th></tr></thead>
          <tbody>${events.map((one) => html`<${Row} key=${one.place} one=${one} />`)}</tbody>
        </table></div>`
        : !error &&
          html`<${Empty} title="No events yet">
          <p>This node has seen none recently. New events appear here as they happen.</p>
        <//>`
    }
  </section>`;
}

function Row({ one }) {
  if (one.isGap) {
    return html`<tr><td colspan="4" class="note">Some earlier events may be missing, because the node no longer has them.</td></tr>`;
  }
  return html`<tr>
    <td><time datetime=${dateOf(one.at_ms).toISOString()} title=${exact(one.at_ms)}>${timeOfDay(one.at_ms)}</time></td>
    <td class="wide"><a class="plain" href=${href(["themes", themeOf(one)])}>${themeOf(one)}</a></td>
    <td>${one.id && html`<a href=${href(["sessions", one.id])}>${one.key ?? one.id}</a>`}</td>
    <td><span class="kind ${one.kind}">${KINDS[one.kind] ?? one.kind}</span></td>
  </tr>`;
}

// The events of a stream, newest first. The stream is opened again whenever it ends. It is closed
// while the page is hidden, because a browser opens only six connections to a server, for all tabs.
function useEvents({ theme, kind }, isPaused) {
  const [state, setState] = useState(
    /** @type {{ events: any[], isConnected?: boolean, error?: Api.Problem }} */ ({ events: [] }),
  );
  const last = useRef(); // the place from which the stream continues
  const isOpen = !useStore(isHidden) && !isPaused;
  useEffect(() => {
    last.current = undefined;
    setState({ events: [] });
  }, [theme, kind]);
  useEffect(() => {
    if (!isOpen) return undefined;
    const closing = new AbortController();
    let news = [];
    const hear = ({ id, event, data }) => {
      last.current = id ?? last.current;
      if (event === "resync") news.push({ isGap: true, place: `${id} gap` });
      const one = event in KINDS && { ...JSON.parse(data), kind: event, place: id };
      if (one && (theme || !isOfBroker(one))) news.push(one);
      setState((before) => (before.isConnected ? before : { ...before, isConnected: true }));
    };
    const listen = async () => {
      while (!closing.signal.aborted) {
        let pauseMs = RETRY_MS;
        try {
          const start = last.current ? { from: last.current } : { last: KEPT };
          await follow("v1/events", { theme, kind, ...start }, closing.signal, hear);
        } catch (error) {
          if (closing.signal.aborted) return;
          // Without a status, the connection was lost while the stream was open.
          if (error.status !== undefined && !error.retryable) {
            setState((before) => ({ ...before, error }));
            return;
          }
          pauseMs = error.retry_after_ms ?? RETRY_MS;
        }
        if (closing.signal.aborted) return;
        setState((before) => ({ ...before, isConnected: false }));
        await pause(pauseMs);
      }
    };
    const show = () => {
      if (!news.length) return;
      const fresh = news.reverse();
      news = [];
      setState((before) => ({ ...before, events: [...fresh, ...before.events].slice(0, KEPT) }));
    };
    const showing = setInterval(show, TOGETHER_MS);
    setState((before) => ({ events: before.events }));
    listen();
    return () => {
      closing.abort();
      clearInterval(showing);
      show();
    };
  }, [theme, kind, isOpen]);
  return state;
}
