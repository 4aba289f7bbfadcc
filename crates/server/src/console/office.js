// @ts-check
// What the pages of customers and usage share: reading lists, and showing them page by page.

import { h } from "./dom.js";
import { api, changed, model, reason } from "./model.js";
import { money } from "./money.js";

/**
 * @typedef {Node | string | false | null | undefined | unknown[]} Drawing
 * @typedef {import("./money.js").Unit} Unit
 * @typedef {{ name: string, mode: string, customer_key?: string | null, plans?: string[], keeps_usage?: boolean, holds?: string, limit: string, plan_limits?: Record<string, string>, shadow?: boolean, cost?: string | null, unit?: Unit, prepaid?: boolean, window_end_ms?: number | null, keys: string[] }} Policy
 */

/** The rows of one page. */
const PAGE_ROWS = 100;
const LIST_REFRESH_MS = 30_000;
/** An answer may take the daemon a walk over a whole table. So the next read waits this many times as long as the last took. */
const REST_FACTOR = 10;

/** @returns {Policy[]} */
export function policies() {
  return model.state.policies;
}

/**
 * The latest answer to a GET, which is sent again while a page shows it.
 * @template T
 */
export class Reading {
  /** @type {T | undefined} */
  value;
  /** @type {string | undefined} */
  problem;
  #path = "";
  #detail = "";
  #due = 0;
  #sent = 0;

  /**
   * @param {string} path
   * @param {number} refreshMs
   * @param {string} [detail] More of the query. When only this changes, the last answer stays until the next arrives.
   */
  follow(path, refreshMs, detail = "") {
    if (detail !== this.#detail) [this.#detail, this.#due] = [detail, 0];
    if (path !== this.#path) [this.#path, this.#due, this.value, this.problem] = [path, 0, undefined, undefined];
    if (Date.now() >= this.#due) void this.#read(refreshMs);
  }

  /** Reads again when the page is next drawn. */
  expire() {
    this.#due = 0;
  }

  /** Also drops the last answer. */
  forget() {
    this.#path = "";
  }

  /** @returns {Drawing} What stands in for a missing value. */
  notice() {
    return this.problem ? h("p", { class: "note", role: "alert" }, this.problem) : !this.value && h("p", { class: "muted" }, "Asking…");
  }

  /** @param {number} refreshMs */
  async #read(refreshMs) {
    const [sent, sentAt] = [++this.#sent, Date.now()];
    this.#due = Infinity;
    const answer = await api(this.#detail ? `${this.#path}${this.#path.includes("?") ? "&" : "?"}${this.#detail}` : this.#path).catch(() => undefined);
    if (sent !== this.#sent) return;
    this.value = answer?.ok ? answer.json : undefined;
    this.problem = answer?.ok ? undefined : answer ? reason(answer) : "The daemon does not answer.";
    this.#due = Date.now() + Math.max(refreshMs, Math.min(LIST_REFRESH_MS, REST_FACTOR * (Date.now() - sentAt)));
    changed();
  }
}

/**
 * One page of a list.
 * @template {{ next: string | null }} T
 * @extends {Reading<T>}
 */
export class Listing extends Reading {
  #selection = "";
  /** @type {string[]} The cursors that led to this page. */
  #cursors = [];

  /**
   * @param {string} path
   * @param {Record<string, string>} filter
   * @param {number} [refreshMs]
   */
  select(path, filter, refreshMs = LIST_REFRESH_MS) {
    const selection = `${path}?${query({ ...filter, limit: String(PAGE_ROWS) })}`;
    if (selection !== this.#selection) [this.#selection, this.#cursors] = [selection, []];
    this.follow(`${selection}&${query({ after: this.#cursors.at(-1) ?? "" })}`, refreshMs);
  }

  /** @returns {boolean} */
  get hasPages() {
    return this.#cursors.length > 0 || Boolean(this.value?.next);
  }

  /** @returns {Drawing} */
  pager() {
    const [cursors, next] = [this.#cursors, this.value?.next];
    /** @type {(text: string, to: string[]) => Drawing} */
    const turn = (text, to) => h("button", { class: "quiet", key: text, onclick: () => this.#turn(to) }, text);
    return h("div", { class: "buttons" }, cursors.length > 0 && turn("Previous page", cursors.slice(0, -1)), next && turn("Next page", [...cursors, next]));
  }

  /** @param {string[]} cursors */
  #turn(cursors) {
    this.#cursors = cursors;
    changed();
  }
}

/**
 * A query of the parameters that are not empty.
 * @param {Record<string, string>} parameters
 * @returns {string}
 */
export function query(parameters) {
  return String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)));
}

/**
 * @param {SubmitEvent} event
 * @returns {Record<string, string>} The fields of the form, which stays on the page.
 */
export function submitted(event) {
  event.preventDefault();
  const fields = new FormData(/** @type {HTMLFormElement} */ (event.target));
  return Object.fromEntries([...fields].map(([name, value]) => [name, String(value)]));
}

/**
 * @param {string} label
 * @param {string} name
 * @param {string} value
 * @param {Record<string, string | boolean>} [more] Other attributes.
 * @returns {Drawing}
 */
export function field(label, name, value, more = {}) {
  return h("label", { key: name }, label, h("input", { name, value, autocomplete: "off", spellcheck: "false", ...more }));
}

/**
 * @param {string} label
 * @param {string} name
 * @param {string} chosen
 * @param {string[]} values
 * @param {string} none The text of the empty value.
 * @returns {Drawing}
 */
export function choice(label, name, chosen, values, none) {
  const options = ["", ...values].map((value) => h("option", { value, key: `=${value}`, selected: value === chosen }, value || none));
  return h("label", { key: name }, label, h("select", { name }, options));
}

/**
 * On a narrow screen each row becomes a card, in which the cells repeat their titles.
 * @param {string} label
 * @param {string[]} titles
 * @param {Drawing[]} rows
 * @param {string[]} [numeric] The titles of the columns with numbers.
 * @returns {Drawing}
 */
export function table(label, titles, rows, numeric = []) {
  const head = titles.map((title) => h("th", { scope: "col", class: numeric.includes(title) && "n" }, title));
  const body = /** @type {HTMLTableSectionElement} */ (h("tbody", {}, rows));
  for (const row of body.rows) for (const cell of row.cells) cell.dataset.title = titles[cell.cellIndex];
  return h("div", { class: "scroll office", key: label, role: "region", "aria-label": label, tabindex: "0" }, h("table", {}, h("thead", {}, h("tr", {}, head)), body));
}

/**
 * A bar for the share that is used. The text beside it has the numbers.
 * @param {number} used
 * @param {number} limit
 * @returns {Drawing}
 */
export function gauge(used, limit) {
  const share = limit > 0 ? Math.min(1, used / limit) : 0;
  const level = share >= 1 ? "full" : share >= 0.8 ? "high" : "";
  return h("span", { class: `gauge ${level}`, "aria-hidden": "true" }, h("span", { style: { width: `${100 * share}%` } }));
}

/**
 * @param {number} ms Since the Unix epoch.
 * @returns {string} Such as `2027-03-28 09:41`.
 */
export function utc(ms) {
  return new Date(ms).toISOString().slice(0, 16).replace("T", " ");
}

/**
 * @param {string} name
 * @returns {string}
 */
export function customerLink(name) {
  return `#/customers/${encodeURIComponent(name)}`;
}

/**
 * Invoices need every digit.
 * @param {number} n
 * @param {Unit} [unit]
 * @returns {string}
 */
export function exact(n, unit) {
  return unit ? money(n, unit) : n.toLocaleString("en");
}

/**
 * @param {number} tokens
 * @param {Policy} policy
 * @returns {string} With what it counts, such as `$2.50` or `900 words`.
 */
export function sumText(tokens, policy) {
  return policy.unit ? money(tokens, policy.unit) : `${exact(tokens)} ${policy.cost ?? (policy.holds === "permits" ? "permits" : "tokens")}`;
}

/**
 * @param {[string, string][]} values A bucket's keys and values.
 * @returns {string} A value that could be misread is in quotes.
 */
export function valuesText(values) {
  return values.map(([key, value]) => `${key}=${/[,="]|^\s|\s$|^$/.test(value) ? JSON.stringify(value) : value}`).join(", ");
}

/**
 * @param {string} time In RFC 3339, in UTC.
 * @returns {string} Without the parts that are zero.
 */
export function shortTime(time) {
  return time.replace(/(\.0+)?Z$/, "").replace(/T00:00:00$|:00$/, "").replace("T", " ");
}
