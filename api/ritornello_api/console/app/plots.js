// Plots over time, drawn by uPlot, which index.html loads.

import { html, useEffect, useLayoutEffect, useRef, useState } from "../vendor/preact.js";

const HEIGHT = 120;
const SPAN_S = 600; // minimum width of the time axis
const DAY_S = 86_400;
const TICKS = [
  ...[1, 2, 5, 10, 15, 20, 30, 60, 120, 180, 360, 720].map((one) => one * 60),
  ...[1, 2, 5, 10].map((one) => one * DAY_S),
];
const STEPS = Array.from({ length: 10 }, (_, at) => [1, 2, 5].map((one) => one * 10 ** at)).flat();
const SYNC = "now"; // all plots of a page show values for the same time under the pointer

const isDark = matchMedia("(prefers-color-scheme: dark)");

// `times` are in seconds. Each line has a name, values (null for a gap) and the name of a colour.
// With `barS`, values are bars for that many seconds. A line's caption has its `overall` value, or
// else its last one.
export function Plot({ title, times, lines, show, isWhole, barS }) {
  const place = useRef();
  const plot = useRef();
  const [at, setAt] = useState(null);
  const data = [times, ...lines.map((line) => line.values)];

  // The cleanup of `useEffect` would come after the observer has noticed the removal.
  useLayoutEffect(() => {
    const make = () => {
      plot.current?.destroy();
      plot.current = new uPlot(
        options(place.current, { lines, show, isWhole, barS }, setAt),
        data,
        place.current,
      );
    };
    make();
    const fit = () => plot.current.setSize({ width: place.current.clientWidth, height: HEIGHT });
    const observer = new ResizeObserver(fit);
    observer.observe(place.current);
    isDark.addEventListener("change", make);
    return () => {
      observer.disconnect();
      isDark.removeEventListener("change", make);
      plot.current.destroy();
    };
  }, []);
  useEffect(() => plot.current.setData(data), [times]);

  const last = times.length - 1;
  const told = (line) =>
    "overall" in line
      ? show(at === null ? line.overall : (line.values[at] ?? 0))
      : show(line.values[at ?? last] ?? line.values.findLast((one) => one !== null) ?? 0);
  return html`<figure class="plot">
    <figcaption>
      <span class="title">${title}</span>
      ${lines.map(
        (line) => html`<span class="line ${line.colour}">${line.name} <b>${told(line)}</b></span>`,
      )}
    </figcaption>
    <div ref=${place} aria-hidden="true"></div>
  </figure>`;
}

/** @returns {uPlot.Options} */
function options(element, { lines, show, isWhole, barS = 0 }, setAt) {
  const style = getComputedStyle(element);
  const colour = (name) => style.getPropertyValue(`--${name}`).trim();
  const font = `11px ${style.fontFamily}`;
  const axis = { stroke: colour("ink-2"), font, ticks: { show: false } };
  return {
    width: element.clientWidth,
    height: HEIGHT,
    legend: { show: false },
    padding: [6, 26, 0, 0],
    cursor: { sync: { key: SYNC }, y: false, drag: { x: false, y: false }, points: { size: 7 } },
    scales: {
      x: { range: (_, first, last) => [Math.min(first - barS / 2, last - SPAN_S), last + barS / 2] },
      y: { range: (_, __, most) => [0, Math.max(most * 1.1, 1)] },
    },
    axes: [
      { ...axis, grid: { show: false }, size: 22, space: 70, incrs: TICKS, values: clockTimes },
      {
        ...axis,
        grid: { stroke: colour("line"), width: 1 },
        size: barS && !isWhole ? 76 : 50,
        space: 36,
        incrs: isWhole ? STEPS : undefined,
        values: (_, ticks) => ticks.map(show),
      },
    ],
    series: [
      {},
      ...lines.map((line) => ({
        stroke: colour(line.colour),
        fill: line.isFilled ? `${colour(line.colour)}22` : undefined,
        width: 1.5,
        spanGaps: line.spansGaps,
        points: { show: Boolean(line.hasPoints), size: 4, fill: colour(line.colour) },
        ...(barS && { paths: uPlot.paths.bars?.({ size: [0.7] }), fill: colour(line.colour), width: 0 }),
      })),
    ],
    hooks: { setCursor: [(found) => setAt(found.cursor.idx ?? null)] },
  };
}

const hours = new Intl.DateTimeFormat(undefined, { hour: "2-digit", minute: "2-digit" });
const days = new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric" });
const clockTimes = (_, ticks) =>
  ticks.map((one) => (ticks.at(-1) - ticks[0] > DAY_S ? days : hours).format(one * 1000));
