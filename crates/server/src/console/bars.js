// @ts-check
// Stacked bars over a time axis, which several panels can share.

import { h } from "./dom.js";
import * as f from "./format.js";
import { exact, table, utc } from "./office.js";

/**
 * @typedef {import("./office.js").Drawing} Drawing
 * @typedef {{ from: number, to: number, step: number }} Axis In milliseconds. `step` is an hour or a day.
 * @typedef {{ start: number, end: number, series: string, amount: number }} Amount
 * @typedef {{ start: number, end: number, sum: number, parts: Map<string, number> }} Bar
 * @typedef {{ title: string, amounts: Amount[], unit?: import("./money.js").Unit, height: number, none: string, colours?: Record<string, string>, knownFrom?: number }} Panel
 */

export const HOUR_MS = 3_600_000;
export const DAY_MS = 24 * HOUR_MS;
/** The palette's entries, in an order in which neighbours differ. Further series become one. */
const PALETTE = [0, 2, 7, 4, 3, 6];
const OTHERS = "all others";
const TICKS_MAX = 7;

/**
 * Two panels with one axis are above each other, so their times line up.
 * @param {Axis} axis
 * @param {Panel} panel
 * @returns {Drawing}
 */
export function barPanel(axis, { title, amounts, unit, height, none, colours = {}, knownFrom = axis.from }) {
  const totals = seriesTotals(amounts.filter(({ amount }) => amount > 0));
  const names = [...totals.keys()];
  const bars = stack(axis, amounts, (series) => (totals.has(series) ? series : OTHERS));
  const top = niceTop(Math.max(2, ...bars.map((bar) => bar.sum)));
  /** @type {(name: string) => string} */
  const colour = (name) => colours[name] ?? (names.indexOf(name) < PALETTE.length ? `var(--region-${PALETTE[names.indexOf(name)]})` : "var(--reserve-a)");
  /** @type {(bar: Bar) => Drawing} */
  const column = (bar) => {
    const present = names.filter((name) => bar.parts.get(name));
    const words = [spanWords(bar), ...present.map((name) => `${name}: ${exact(bar.parts.get(name) ?? 0, unit)}`)].join("\n");
    const parts = present.map((name) => h("span", { style: { "flex-grow": String((bar.parts.get(name) ?? 0) * 1000 / bar.sum), background: colour(name) } }));
    return h("div", { class: "column", key: String(bar.start), title: words, style: { ...place(axis, bar), height: `${(100 * bar.sum) / top}%` } }, parts);
  };
  const legend = names.map((name) => h("li", { key: name }, h("span", { class: "swatch", style: { background: colour(name) } }), ` ${name} `, h("b", {}, exact(totals.get(name) ?? 0, unit))));
  const rows = bars.map((bar) => h("tr", { key: String(bar.start) }, h("th", { scope: "row" }, spanWords(bar)), names.map((name) => h("td", { class: "n" }, exact(bar.parts.get(name) ?? 0, unit)))));
  return h(
    "div",
    { class: "panel", key: title },
    h("div", { class: "panel-head" }, h("h3", { class: "bucket" }, title), h("ul", { class: "legend" }, legend)),
    h(
      "div",
      { class: "plot columns", role: "img", "aria-label": `${title}: ${bars.length > 0 ? `at most ${exact(Math.max(...bars.map((bar) => bar.sum)), unit)}` : none}`, style: { height: `${height}px` } },
      knownFrom > axis.from && h("div", { class: "unknown", key: "unknown", style: place(axis, { start: axis.from, end: knownFrom }) }, "not kept"),
      bars.length > 0 ? bars.map(column) : h("p", { class: "muted", key: "none", style: place(axis, { start: knownFrom, end: axis.to }) }, none),
      bars.length > 0 && [1, 0.5].map((part) => h("span", { class: "tick", key: `tick ${part}`, style: { top: `${100 - 100 * part}%` } }, f.count(top * part, unit))),
    ),
    h("div", { class: "dates", "aria-hidden": "true" }, ticks(axis)),
    bars.length > 0 && h("details", { class: "numbers", key: "numbers" }, h("summary", {}, "As a table"), table(title, ["Time (UTC)", ...names], rows.reverse(), names)),
  );
}

/**
 * @param {Amount[]} amounts
 * @returns {Map<string, number>} The largest series first, and one for those that get no colour.
 */
function seriesTotals(amounts) {
  /** @type {Map<string, number>} */
  const all = new Map();
  for (const { series, amount } of amounts) all.set(series, (all.get(series) ?? 0) + amount);
  const sorted = [...all].sort((a, b) => b[1] - a[1] || a[0].localeCompare(b[0]));
  const totals = new Map(sorted.slice(0, PALETTE.length));
  for (const [, amount] of sorted.slice(PALETTE.length)) totals.set(OTHERS, (totals.get(OTHERS) ?? 0) + amount);
  return totals;
}

/**
 * A window that is much shorter than the axis' step joins that step's bar. Any other has a bar of its own.
 * @param {Axis} axis
 * @param {Amount[]} amounts
 * @param {(series: string) => string} shownAs
 * @returns {Bar[]} The oldest first.
 */
function stack({ step }, amounts, shownAs) {
  /** @type {Map<number, Bar>} */
  const bars = new Map();
  for (const { start, end, series, amount } of amounts.filter(({ amount }) => amount > 0)) {
    const begin = end - start <= step / 2 ? Math.floor(start / step) * step : start;
    const bar = bars.get(begin) ?? { start: begin, end: end - start <= step / 2 ? begin + step : end, sum: 0, parts: new Map() };
    bar.parts.set(shownAs(series), (bar.parts.get(shownAs(series)) ?? 0) + amount);
    bar.sum += amount;
    bars.set(begin, bar);
  }
  return [...bars.values()].sort((a, b) => a.start - b.start);
}

/**
 * @param {Axis} axis
 * @param {{ start: number, end: number }} span
 * @returns {{ left: string, width: string }}
 */
function place({ from, to }, { start, end }) {
  const [left, right] = [start, end].map((time) => (100 * (Math.min(to, Math.max(from, time)) - from)) / (to - from));
  return { left: `${left}%`, width: `${right - left}%` };
}

/**
 * Labels below the middle of some steps, counted from the last.
 * @param {Axis} axis
 * @returns {Drawing}
 */
function ticks({ from, to, step }) {
  const steps = (to - from) / step;
  const every = Math.ceil(steps / TICKS_MAX);
  return Array.from({ length: Math.ceil(steps / every) }, (_, index) => {
    const start = to - (index * every + 1) * step;
    const text = step === DAY_MS ? new Date(start).toLocaleDateString("en", { month: "short", day: "numeric", timeZone: "UTC" }) : utc(start).slice(11);
    return h("span", { class: index % 2 === 1 && "wide", style: { left: `${(100 * (start + step / 2 - from)) / (to - from)}%` } }, text);
  });
}

/**
 * @param {Bar} bar
 * @returns {string}
 */
function spanWords({ start, end }) {
  const [first, last] = [start, end].map((time) => (start % DAY_MS === 0 && end % DAY_MS === 0 ? utc(time).slice(0, 10) : utc(time)));
  return end - start === DAY_MS || end - start === HOUR_MS ? first : `${first} to ${last}`;
}

/**
 * @param {number} most
 * @returns {number} A round number that is no smaller, and whose half is whole.
 */
function niceTop(most) {
  const power = 10 ** Math.floor(Math.log10(most));
  return [1, 1.2, 1.6, 2, 3, 4, 6, 8, 10].map((n) => Math.round(n * power)).find((n) => n >= most && n % 2 === 0) ?? most;
}
