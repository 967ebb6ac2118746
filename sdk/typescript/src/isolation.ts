// Poison isolation: a job that kills its process must park only itself.
//
// When a worker dies, all its jobs fail, and are redelivered together. One death says little, so a
// job becomes a suspect in its third attempt, or in its last. A suspect shares its process with no
// other job whose worker has died. The rules are those of Python's workers.

import type { SessionView } from "./types.js";

export const UNSTARTED = "handed back unstarted";
export const ISOLATED =
  `${UNSTARTED}: it waits for a process without another session whose worker has died`;

const UNCONFIRMED = `${UNSTARTED}: unless its worker confirms the last attempt`;
const SUSPECT_ATTEMPT = 3;
const WAIT_MAX_MS = 600_000; // a handler may never end, so it keeps others out only for this long

/** The jobs in this process whose last worker has died. All workers share it. */
const survivors = new Set<SessionView>();

export function isLastAttempt(view: SessionView): boolean {
  return view.history.at(-1)?.reason === UNCONFIRMED;
}

export function isSuspect(view: SessionView): boolean {
  return hasLostWorker(view) && (view.attempts >= SUSPECT_ATTEMPT || isLastAttempt(view));
}

/** Returns whether a job may run in this process. If so, it counts as running until `leave`. */
export function enter(view: SessionView): boolean {
  if (!hasLostWorker(view)) return true;
  const hasRival = isSuspect(view) ? survivors.size > 0 : [...survivors].some(isSuspect);
  if (hasRival && waitedMs(view) < WAIT_MAX_MS) return false;
  survivors.add(view);
  return true;
}

export function leave(view: SessionView): void {
  survivors.delete(view);
}

/** When an excluded job returns. Jobs that wait long spread out, or they would starve the queue. */
export function returnAfterS(view: SessionView): number {
  return 1 + (Math.random() * waitedMs(view)) / 5_000;
}

function hasLostWorker({ history }: SessionView): boolean {
  const lastAttempt = history.findLast(({ reason }) => !reason.startsWith(UNSTARTED));
  return lastAttempt?.cause === "stale" || lastAttempt?.cause === "disconnected";
}

function waitedMs({ history }: SessionView): number {
  const lastEnd = history.findLast(({ reason }) => reason !== UNCONFIRMED);
  return lastEnd?.reason === ISOLATED ? lastEnd.last_ms - lastEnd.first_ms : 0;
}
