// The live output of a session.

import { html, useEffect, useRef, useState } from "../vendor/preact.js";
import { follow, path, pause } from "../app/api.js";
import { parse, written } from "../app/data.js";
import { isHidden } from "../app/live.js";
import { useStore } from "../app/store.js";
import { count } from "../app/words.js";

const KEPT = 100_000; // characters on the page
const TOGETHER_MS = 100; // time between updates of the page
const RETRY_MS = 1000;

// Shows nothing until the session has output.
/** @param {{ id: string, isParked: boolean }} props */
export function Output({ id, isParked }) {
  const text = useOutput(id, isParked);
  const box = useRef();
  const isAtEnd = useRef(true);
  useEffect(() => {
    if (box.current && isAtEnd.current) box.current.scrollTop = box.current.scrollHeight;
  }, [text]);
  const scrolled = ({ target }) => {
    isAtEnd.current = target.scrollHeight - target.scrollTop - target.clientHeight < 20;
  };
  if (!text) return null;
  return html`<section>
    <h2>Live output</h2>
    <pre class="cards padded" ref=${box} onScroll=${scrolled} tabindex="0"
      aria-label="Live output">${text}</pre>
  </section>`;
}

// Add an event of the stream to the text. Anything but text gets a line of its own.
function added(text, { event, data }) {
  if (data === undefined || (event && event !== "missed")) return text;
  const value = parse(data);
  if (typeof value === "string") return text + value;
  const missed = () => (value.count ? `${count(value.count, "chunk")} missed` : "output may be missing");
  const line = event ? `[${missed()}]` : written(value);
  return `${text}${text && !text.endsWith("\n") ? "\n" : ""}${line}\n`;
}

// The stream is closed while the page is hidden, because a browser has few connections. It ends
// when the session is parked, and so is opened again when that changes.
function useOutput(id, isParked) {
  const [shown, setShown] = useState("");
  const got = useRef({ id, text: "", place: undefined });
  const isOpen = !useStore(isHidden);
  useEffect(() => {
    if (got.current.id !== id) got.current = { id, text: "", place: undefined };
    if (!isOpen) return undefined;
    const mine = got.current;
    const closing = new AbortController();
    let hasEnded = false;
    const hear = (frame) => {
      mine.place = frame.id ?? mine.place;
      mine.text = added(mine.text, frame);
      if (mine.text.length > 2 * KEPT) mine.text = `[earlier output truncated]\n${mine.text.slice(-KEPT)}`;
      hasEnded ||= frame.event === "ended";
    };
    const listen = async () => {
      while (!hasEnded && !closing.signal.aborted) {
        try {
          await follow(path`v1/sessions/${id}/output`, { from: mine.place }, closing.signal, hear);
        } catch (error) {
          if (error.status !== undefined && !error.retryable) return;
        }
        await pause(RETRY_MS);
      }
    };
    const showing = setInterval(() => setShown(mine.text), TOGETHER_MS);
    listen();
    return () => {
      closing.abort();
      clearInterval(showing);
    };
  }, [id, isOpen, isParked]);
  return shown;
}
