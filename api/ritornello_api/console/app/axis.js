// The time axis of a waterfall. Long waits are shortened, or a sleep of a day would hide all steps.

const WAITS = 4; // a single wait gets at most this fraction of the time of all work

// `spans` have `fromMs`, `toMs` and `isWork`. `place` turns one of their times into a percentage.
/** @param {{ fromMs: number, toMs: number, isWork: boolean }[]} spans */
export function axisOf(spans) {
  const changes = new Map(); // by time: how many pieces of work begin, less those that end
  for (const { fromMs, toMs, isWork } of spans) {
    changes.set(fromMs, (changes.get(fromMs) ?? 0) + Number(isWork));
    changes.set(toMs, (changes.get(toMs) ?? 0) - Number(isWork));
  }
  const times = [...changes.keys()].sort((a, b) => a - b);
  let working = 0;
  const pieces = times.map((ms, at) => {
    const piece = { ms, lengthMs: ms - (times[at - 1] ?? ms), isWork: working > 0 };
    working += changes.get(ms);
    return piece;
  });
  const workMs = pieces.reduce((sum, one) => sum + (one.isWork ? one.lengthMs : 0), 0);
  const mostMs = Math.max(workMs / WAITS, 50);
  const places = new Map();
  let width = 0;
  for (const { ms, lengthMs, isWork } of pieces) {
    width += isWork ? lengthMs : Math.min(lengthMs, mostMs);
    places.set(ms, width);
  }
  return {
    firstMs: times[0],
    lastMs: times.at(-1),
    isShortened: width < (times.at(-1) - times[0]) * 0.9,
    place: (ms) => (100 * places.get(ms)) / (width || 1),
  };
}
