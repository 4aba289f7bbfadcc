// @ts-check
// A customer's use and denials over time, on one axis.

import { h } from "./dom.js";
import { changed, model, unitOf } from "./model.js";
import { Reading, policies, query } from "./office.js";
import { DAY_MS, HOUR_MS, barPanel } from "./bars.js";

/**
 * @typedef {import("./office.js").Drawing} Drawing
 * @typedef {import("./bars.js").Axis} Axis
 * @typedef {import("./usage.js").Page} Page
 * @typedef {{ policy: string, length: number, keys: string[] }} Source
 */

/** @type {Record<string, [number, number]>} The number of steps, and their length. */
const RANGES = { "24 hours": [24, HOUR_MS], "7 days": [7, DAY_MS], "14 days": [14, DAY_MS], "30 days": [30, DAY_MS], "90 days": [90, DAY_MS] };
const REFRESH_MS = 5_000;
const ROWS_MAX = "10000";
/** Red is for what a fault has caused. */
const REASON_COLOURS = {
  over_limit: "var(--region-1)",
  yielded: "var(--region-2)",
  paused: "var(--region-4)",
  suspended: "var(--reserve-a)",
  no_lease: "var(--bad)",
  withheld: "var(--region-3)",
  store_unavailable: "var(--region-5)",
  too_many_buckets: "var(--region-8)",
};
/** @type {[number, string][]} The usual lengths of windows, in days. */
const WINDOWS = [[1 / 24, "hour"], [1, "day"], [7, "week"], [30, "month"], [91, "quarter"], [365, "year"]];

/** @type {Reading<Page>} A sum for each policy and window. */
const windows = new Reading();
/** @type {Reading<Page>} The chosen policy's sums, by window and by the chosen key. */
const split = new Reading();
/** @type {Record<string, string>} */
let chosen = {};

/**
 * Each customer's page opens with all the denials that are kept.
 * @param {string} customer
 * @returns {Axis} It ends with the running hour or day.
 */
export function timeAxis(customer) {
  if (chosen.customer !== customer) chosen = { customer, range: "14 days" };
  const [steps, step] = RANGES[chosen.range];
  const to = (Math.floor(model.state.now_ms / step) + 1) * step;
  return { from: to - steps * step, to, step };
}

/**
 * @param {string} customer
 * @param {import("./activity.js").Activity} activity
 * @returns {Drawing}
 */
export function timeline(customer, { denials, from: denialsFrom }) {
  const axis = timeAxis(customer);
  // A month that began before the axis has a bar too.
  const [path, since] = [`v1/usage?${query({ customer, "used.select_by": "overlap", limit: ROWS_MAX })}`, query({ from: new Date(axis.from).toISOString() })];
  windows.follow(`${path}&used.sum_by=start`, REFRESH_MS, since);
  const all = sources(windows.value);
  const source = all.find(({ policy }) => policy === chosen.policy) ?? all.at(0);
  const key = source?.keys.find((key) => key === chosen.key) ?? source?.keys.at(0);
  if (source && key) split.follow(`${path}&${query({ policy: source.policy, "used.sum_by": `start,values.${key}` })}`, REFRESH_MS, since);
  const reading = key ? split : windows;
  const rows = reading.value?.usage.filter((row) => row.policy === source?.policy) ?? [];
  const used = rows.flatMap(({ start, end, values, used: amount, policy }) =>
    start && end ? [{ start: Date.parse(start), end: Date.parse(end), series: key ? (values[key] ?? "none") : policy, amount }] : [],
  );
  // A request counts once, in the step of its first minute.
  const denied = denials.map(({ minute, reason, count, repeats }) => ({ start: Date.parse(minute), end: Date.parse(minute), series: reason, amount: count - repeats }));
  const per = axis.step === DAY_MS ? "day" : "hour";
  return [
    h(
      "div",
      { class: "section-head" },
      h("h2", {}, "Use and denials"),
      h("div", { class: "choices" }, choose("Policy", "policy", source?.policy, all.map(({ policy }) => policy)), choose("By", "key", key, source?.keys ?? []), choose("Last", "range", chosen.range, Object.keys(RANGES))),
    ),
    h(
      "figure",
      { class: unitOf(source?.policy) ? "chart money" : "chart" },
      barPanel(axis, { title: useTitle(source, key, axis), amounts: used, unit: unitOf(source?.policy), height: 170, none: reading.problem ?? (reading.value ? "No usage was counted in this time." : "Asking…") }),
      reading.value?.next && h("p", { class: "problem", key: "more" }, "There are too many rows, so some are missing here. Choose a shorter time."),
      rows.some((row) => row.lost.length > 0 || row.incomplete) && h("p", { class: "muted small", key: "gaps" }, "Some usage may be missing: the rows below say where."),
      barPanel(axis, { title: `Denied requests per ${per}`, amounts: denied, height: 64, none: "None.", colours: REASON_COLOURS, knownFrom: Date.parse(denialsFrom) }),
    ),
  ];
}

/**
 * The policies that have rows with a window.
 * @param {Page | undefined} page
 * @returns {Source[]} The most detailed first.
 */
function sources(page) {
  /** @type {Map<string, number>} A restart may cut a window short, so the longest tells. */
  const lengths = new Map();
  for (const { policy, start, end } of page?.usage ?? []) {
    if (start && end) lengths.set(policy, Math.max(lengths.get(policy) ?? 0, Date.parse(end) - Date.parse(start)));
  }
  const all = [...lengths].map(([policy, length]) => {
    const known = policies().find(({ name }) => name === policy);
    return { policy, length, keys: known?.keys.filter((key) => key !== (known.customer_key ?? "customer")) ?? [] };
  });
  return all.sort((a, b) => a.length - b.length || b.keys.length - a.keys.length || a.policy.localeCompare(b.policy));
}

/**
 * @param {Source | undefined} source
 * @param {string | undefined} key
 * @param {Axis} axis
 * @returns {string} Such as "Use of tokens per day, by model".
 */
function useTitle(source, key, { step }) {
  if (!source) return "Use";
  const days = (source.length <= step / 2 ? step : source.length) / DAY_MS;
  const window = WINDOWS.find(([usual]) => Math.abs(days / usual - 1) < 0.1)?.[1] ?? "window";
  const cost = !unitOf(source.policy) && policies().find(({ name }) => name === source.policy)?.cost;
  return `Use${cost ? ` of ${cost}` : ""} per ${window}${key ? `, by ${key}` : ""}`;
}

/**
 * A choice, if there is one to make.
 * @param {string} label
 * @param {string} name
 * @param {string | undefined} current
 * @param {string[]} values
 * @returns {Drawing}
 */
function choose(label, name, current, values) {
  /** @param {Event} event */
  const onchange = (event) => {
    chosen[name] = /** @type {HTMLSelectElement} */ (event.target).value;
    changed();
  };
  const options = values.map((value) => h("option", { value, key: `=${value}`, selected: value === current }, value));
  return values.length > 1 && h("label", { class: "inline", key: name }, label, h("select", { name, onchange }, options));
}
