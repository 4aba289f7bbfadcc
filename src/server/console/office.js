// @ts-check
// What the pages of customers and usage share: reading lists, and showing them page by page.

import { h } from "./dom.js";
import { api, changed, model, reason } from "./model.js";
import { unlock } from "./change.js";

/**
 * @typedef {Node | string | false | null | undefined | unknown[]} Drawing
 * @typedef {{ name: string, customer_key?: string | null, plans?: string[], keeps_usage?: boolean, keys: string[] }} Policy
 */

/** The rows of one page. */
const PAGE_ROWS = 100;
/** A list may take the daemon a walk over a whole table, so it is read seldom. */
const LIST_REFRESH_MS = 30_000;

/** @returns {Policy[]} */
export function policies() {
  return model.state.policies;
}

/**
 * Asks for the token, if the daemon shows customers only with one.
 * @returns {Drawing}
 */
export function locked() {
  const button = h("button", { class: "quiet", onclick: unlock }, "Enter the token…");
  return model.state.changes === "token" && model.token === undefined && h("p", { class: "note" }, "Customers and usage are shown only with a token. ", button);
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
  #due = 0;
  #sent = 0;

  /**
   * @param {string} path
   * @param {number} refreshMs
   */
  follow(path, refreshMs) {
    if (path !== this.#path) [this.#path, this.#due, this.value, this.problem] = [path, 0, undefined, undefined];
    if (Date.now() >= this.#due) void this.#read(refreshMs);
  }

  /** Reads again when the page is next drawn. */
  expire() {
    this.#due = 0;
  }

  /** @returns {Drawing} What stands in for a missing value. */
  notice() {
    return this.problem ? h("p", { class: "note", role: "alert" }, this.problem) : !this.value && h("p", { class: "muted" }, "Asking…");
  }

  /** @param {number} refreshMs */
  async #read(refreshMs) {
    const sent = ++this.#sent;
    this.#due = Infinity;
    const answer = await api(this.#path).catch(() => undefined);
    if (sent !== this.#sent) return;
    this.value = answer?.ok ? answer.json : undefined;
    this.problem = answer?.ok ? undefined : answer ? reason(answer) : "The daemon does not answer.";
    this.#due = Date.now() + refreshMs;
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
 * @param {string} label
 * @param {string[]} titles
 * @param {Drawing[]} rows
 * @param {string[]} [numeric] The titles of the columns with numbers.
 * @returns {Drawing}
 */
export function table(label, titles, rows, numeric = []) {
  const head = titles.map((title) => h("th", { scope: "col", class: numeric.includes(title) && "n" }, title));
  return h("div", { class: "scroll office", key: label, role: "region", "aria-label": label, tabindex: "0" }, h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, rows)));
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
 * @returns {string}
 */
export function exact(n) {
  return n.toLocaleString("en");
}

/**
 * @param {string} time In RFC 3339, in UTC.
 * @returns {string} Without the parts that are zero.
 */
export function shortTime(time) {
  return time.replace(/(\.0+)?Z$/, "").replace(/T00:00:00$|:00$/, "").replace("T", " ");
}
