// Line charts of the last minutes.  The page collects their points itself; nodes keep no history.

import { h, svg } from "./dom.js";
import { clockTime, zoneAt } from "./format.js";

/** @typedef {[timeMs: number, value: number | null][]} Series null: no value, which interrupts the line */

const WINDOW_MS = 300_000;
const SPAN_MIN_MS = 30_000;
// A longer time between two points interrupts the line, too.
const GAP_MAX_MS = 15_000;

/** Add a point, and drop those that have left the window. @param {Series} series @param {number} timeMs @param {number | null} value */
export function note(series, timeMs, value) {
  if (timeMs <= (series.at(-1)?.[0] ?? 0)) return;
  series.push([timeMs, value]);
  while (series[0][0] < timeMs - WINDOW_MS) series.shift();
}

/** @param {Series[]} all */
function scales(all) {
  const points = all.flat();
  const end = Math.max(0, ...points.map(([at]) => at));
  const span = Math.max(SPAN_MIN_MS, end - Math.min(end, ...points.map(([at]) => at)));
  const highest = Math.max(0, ...points.map(([, value]) => value ?? 0)) || 2;
  return { end, span, highest };
}

/** @param {Series} series @param {number} end @param {number} span @param {number} top @param {number} number */
function plot(series, end, span, top, number) {
  /** @type {[number, number][][]} */
  const runs = [[]];
  series.forEach(([at, value], position) => {
    if (value === null || at - (series[position - 1]?.[0] ?? at) > GAP_MAX_MS) runs.push([]);
    if (value !== null) runs[runs.length - 1].push([100 - (100 * (end - at)) / span, 100 - (100 * value) / top]);
  });
  const drawn = runs.filter((run) => run.length);
  return svg(
    "g",
    { class: `series-${number}` },
    svg("path", { class: "area", d: drawn.map((run) => `M${run[0][0]},100L${run.join(" ")}V100Z`).join("") }),
    svg("path", { class: "line", d: drawn.map((run) => `M${run.join(" ")}h0`).join("") }),
  );
}

/** @param {Series} series */
export function sparkline(series) {
  const { end, span, highest } = scales([series]);
  return svg(
    "svg",
    { class: "sparkline", viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" },
    plot(series, end, span, highest, 0),
  );
}

/**
 * The legend shows the latest values, or those under the pointer.
 * @param {string} title @param {Record<string, Series>} lines @param {(value: number) => string} show @param {number} base of round numbers
 */
export function chart(title, lines, show, base = 10) {
  const all = Object.values(lines);
  const { end, span, highest } = scales(all);
  const unit = base ** Math.floor(Math.log(highest) / Math.log(base));
  const steps = base === 2 ? [1, 2] : [1, 2, 4, 6, 8, 10];
  const top = unit * (steps.find((step) => unit * step >= highest) ?? base);
  /** @param {Series} series @param {number} moment */
  const valueAt = (series, moment) => {
    const value = series.findLast(([at]) => at <= moment)?.[1];
    return value == null ? "–" : show(value);
  };
  /** @param {PointerEvent & {currentTarget: Element}} event */
  const point = ({ type, clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    const share = type === "pointerleave" ? 1 : (clientX - left) / width;
    currentTarget.querySelector(".cursor")?.setAttribute("d", share < 1 ? `M${100 * share},0V100` : "");
    currentTarget
      .closest("figure")
      ?.querySelectorAll("b")
      .forEach((each, number) => {
        each.textContent = valueAt(all[number], end - span * (1 - share));
      });
  };
  const legend = Object.entries(lines).map(([name, series], number) =>
    h("span", { class: `legend series-${number}` }, name, h("b", {}, valueAt(series, end))),
  );
  const drawing = svg(
    "svg",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true", onpointermove: point, onpointerleave: point },
    svg("path", { class: "grid", d: "M0,0H100M0,50H100M0,100H100" }),
    all.map((series, number) => plot(series, end, span, top, number)).reverse(),
    svg("path", { class: "cursor" }),
  );
  return h(
    "figure",
    { class: "card chart" },
    h("figcaption", {}, h("h2", {}, title), h("div", { class: "row" }, legend)),
    h(
      "div",
      { class: "axis y" },
      [top, top / 2, 0].map((value) => h("span", {}, show(value))),
    ),
    drawing,
    h(
      "div",
      { class: "axis x" },
      [end - span, end].map((at) => h("span", {}, end ? `${clockTime(at).slice(11, 19)} ${zoneAt(at)}` : "–")),
    ),
  );
}
