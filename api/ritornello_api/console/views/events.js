// A live list of events. After a restart of the node, the list continues where it stopped.

import { html, useEffect, useRef, useState } from "../vendor/preact.js";
import { follow, pause } from "../app/api.js";
import { isHidden } from "../app/live.js";
import { Empty, Failure, Field, NoPage } from "../app/parts.js";
import { href, refine, route } from "../app/routing.js";
import { useStore } from "../app/store.js";
import { exact, now, timeOfDay } from "../app/time.js";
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

export default function Events() {
  const { parts, query } = useStore(route);
  const [isPaused, setPaused] = useState(false);
  const { events, isConnected, error } = useEvents(query, isPaused);
  const change = (name, value) => refine(["events"], { ...query, [name]: value.trim() });
  if (parts.length > 1) return html`<${NoPage} />`;
  return html`<section>
    <div class="bar">
      <h1>Events</h1>
      <span class="note"
        role="status">${error ? "Stopped" : isPaused ? "Paused" : isConnected ? "Live" : "Connecting…"}</span>
      <button type="button"
        onClick=${() => setPaused(!isPaused)}>${isPaused ? "Resume" : "Pause"}</button>
    </div>
    <form class="filters" onSubmit=${(event) => event.preventDefault()}>
      <label><span>Theme</span>
        <${Field} value=${query.theme} placeholder="all"
          onChange=${(event) => change("theme", event.target.value)} />
      </label>
      <label><span>Event</span>
        <select onChange=${(event) => change("kind", event.target.value)}>
          <option value="">everything</option>
          ${Object.entries(KINDS).map(
            ([kind, text]) => html`<option value=${kind}
            selected=${kind === query.kind}>${text}</option>`,
          )}
        </select>
      </label>
    </form>
    ${error && html`<${Failure} error=${error} />`}
    ${
      events.length
        ? html`<div class="scroll"><table class="events">
          <thead><tr><th>Time</th><th class="wide">Theme</th><th>Session</th><th>Event</th></tr></thead>
          <tbody>${events.map((one) => html`<${Row} key=${one.place} one=${one} />`)}</tbody>
        </table></div>`
        : !error &&
          html`<${Empty} title="No events yet">
          <p>New events appear here as they happen.</p>
        <//>`
    }
  </section>`;
}

function Row({ one }) {
  if (one.isGap) {
    return html`<tr><td title=${exact(one.ms)}>${timeOfDay(one.ms)}</td>
      <td colspan="3" class="note">Some earlier events may be missing, because the node no longer has them.</td></tr>`;
  }
  return html`<tr>
    <td title=${exact(one.ms)}>${timeOfDay(one.ms)}</td>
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
      if (event === "resync") news.push({ isGap: true, place: `${id} gap`, ms: now() });
      const one = event in KINDS && { ...JSON.parse(data), kind: event, place: id, ms: now() };
      if (one && (theme || !isOfBroker(one))) news.push(one);
      setState((before) => (before.isConnected ? before : { ...before, isConnected: true }));
    };
    const listen = async () => {
      while (!closing.signal.aborted) {
        let pauseMs = RETRY_MS;
        try {
          await follow("v1/events", { theme, kind, from: last.current }, closing.signal, hear);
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
