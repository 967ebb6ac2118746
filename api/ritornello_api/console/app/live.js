// Data that is reloaded regularly while the page is visible.

import { useCallback, useEffect, useRef, useState } from "../vendor/preact.js";
import { store } from "./store.js";

const LOST_MS = 1000; // time between retries while the node does not answer
const EVERY_MS = 5000;
const SETTLE_MS = 1000; // longer than the time between the taps of a double tap
const LIST_REST = 5; // after reading a list, the node rests at least that many times longer

// Whether the page is in the background.
export const isHidden = store(document.hidden);
document.addEventListener("visibilitychange", () => isHidden.set(document.hidden));

// The data on the page that could not be reloaded: when each part was loaded, and the error.
export const staleParts = store(/** @type {{ loadedMs: number, error: Api.Problem }[]} */ ([]));

// The last result of `load`, and the error if a later call of `load` has failed. Both are cleared
// when `inputs` change. `everyMs` is the time between calls, or a function that gets the result and
// the time that it took. With 0, only `reload` loads again.
/**
 * @template T
 * @param {() => Promise<T>} load
 * @param {unknown[]} inputs
 * @param {number | ((value?: T, tookMs?: number) => number)} everyMs
 * @returns {{ value?: T, error?: Api.Problem, reload: () => Promise<void> }}
 */
export function useLive(load, inputs, everyMs = EVERY_MS) {
  const key = JSON.stringify(inputs);
  const [state, setState] = useState(/** @type {{ key?: string, value?: T, error?: Api.Problem, loadedMs?: number }} */ ({}));
  const look = useRef(async () => {});

  useEffect(() => {
    const pauseMs = typeof everyMs === "function" ? everyMs : () => everyMs;
    let timer;
    let turn = 0;
    setState({ key });
    look.current = async () => {
      const mine = ++turn;
      clearTimeout(timer);
      if (document.hidden) return;
      const beginMs = Date.now();
      let nextMs = pauseMs();
      try {
        const value = await load();
        if (mine !== turn) return;
        setState({ key, value, loadedMs: Date.now() });
        nextMs = pauseMs(value, Date.now() - beginMs);
      } catch (error) {
        if (mine !== turn) return;
        if (error.status === undefined) console.error(error);
        setState((before) => ({ ...before, error }));
        if (error.retryable) nextMs = error.retry_after_ms ?? LOST_MS;
      }
      if (nextMs) timer = setTimeout(look.current, nextMs);
    };

    const seen = () => document.hidden || look.current();
    document.addEventListener("visibilitychange", seen);
    look.current();
    return () => {
      turn = Infinity;
      look.current = async () => {}; // an action that ends later may still call `reload`
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", seen);
    };
  }, [key]);

  // The state belongs to the earlier inputs until the effect has run.
  const { value, error, loadedMs } = state.key === key ? state : {};
  useEffect(() => {
    if (!error || !loadedMs) return undefined;
    const part = { loadedMs, error };
    staleParts.set([...staleParts.value, part]);
    return () => staleParts.set(staleParts.value.filter((other) => other !== part));
  }, [error]);

  const reload = useCallback(() => look.current(), []);
  return { value, error, reload };
}

// Reload whenever `version` changes. Unlike with new inputs, the old value stays meanwhile.
export function useReload(reload, version) {
  const loaded = useRef(version);
  useEffect(() => {
    if (loaded.current !== version) reload();
    loaded.current = version;
  }, [version]);
}

// A pause for `useLive` that grows with the work of loading: `rest` times as long, or longer.
export const resting =
  (rest, leastMs = EVERY_MS) =>
  (_value, tookMs = 0) =>
    Math.max(leastMs, rest * tookMs);

// A list that stays live, however many pages `more` has added. Its value has the `pages`, and a
// `cursor` if more follow. With `everyMs` 0, each page is read only once.
/**
 * @template {{ cursor?: string | null }} Page
 * @param {(cursor?: string | null) => Promise<Page>} readPage
 * @param {unknown[]} inputs
 */
export function useLiveList(readPage, inputs, everyMs = EVERY_MS) {
  const key = JSON.stringify(inputs);
  const list = useRef();
  if (list.current?.key !== key) list.current = { key, size: 1, kept: [] };
  const mine = list.current;

  const load = async () => {
    /** @type {Page[]} */
    const pages = [...mine.kept];
    while (!pages.length || (pages.length < mine.size && pages.at(-1)?.cursor)) {
      pages.push(await readPage(pages.at(-1)?.cursor));
    }
    if (!everyMs) mine.kept = pages;
    return { pages, cursor: pages.at(-1)?.cursor };
  };
  const live = useLive(load, inputs, everyMs && resting(LIST_REST, everyMs));
  const more = () => {
    mine.size++;
    return live.reload();
  };
  return { ...live, more };
}

// Rows that never move, for a list whose buttons act without a dialog. New rows go to the end. A row
// that has left `rows` stays in its place as `isGone`, until `clear` is called. That moves the
// other rows, and changes `layout`.
/**
 * @template {{ id: string }} Row
 * @param {Row[]} rows
 */
export function useSteadyRows(rows) {
  const known = useRef(/** @type {Map<string, Row>} */ (new Map())).current;
  const [layout, setLayout] = useState(0);
  for (const row of rows) known.set(row.id, row);

  const ids = new Set(rows.map((row) => row.id));
  const clear = () => {
    known.clear();
    setLayout(layout + 1);
  };
  return { rows: [...known.values()].map((row) => ({ ...row, isGone: !ids.has(row.id) })), layout, clear };
}

// False for a moment after a row has appeared, or its list's `layout` has changed. A tap in that
// moment was aimed at whatever was in its place before.
export function useSettled(layout) {
  const [settled, setSettled] = useState();
  useEffect(() => {
    const timer = setTimeout(() => setSettled(layout), SETTLE_MS);
    return () => clearTimeout(timer);
  }, [layout]);
  return settled === layout;
}
