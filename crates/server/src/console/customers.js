// @ts-check
// The list of customers, and each customer's page.

import { h } from "./dom.js";
import { changed, model } from "./model.js";
import * as f from "./format.js";
import { badge, empty, policyLink, warningList } from "./parts.js";
import { Listing, Reading, choice, customerLink, exact, field, policies, query, shortTime, submitted, table } from "./office.js";
import { amountText, cancel, customerPath, edit, plans, remove, restart, suspend, topUp } from "./terms.js";
import { balanceCards, denialList, lastDenial } from "./activity.js";
import { SEARCH, matchTable, standing } from "./matches.js";
import { statementTable } from "./statement.js";
import { timeAxis, timeline } from "./timeline.js";
import { usageTable, usageWarnings } from "./usage.js";

/**
 * @typedef {import("./office.js").Drawing} Drawing
 * @typedef {import("./terms.js").Customer} Customer
 * @typedef {import("./activity.js").Activity} Activity
 * @typedef {import("./matches.js").Matches} Matches
 */

const REFRESH_MS = 2_000;
const TERMS_REFRESH_MS = 5_000;
const SIMILAR_REFRESH_MS = 30_000;
/** More rows of usage are folded away. */
const ROWS_SHOWN = 6;
/** @type {Record<string, string>} The values of `sort`, besides the name. */
const ORDERS = { "share used": "used", denials: "denied" };

/** @type {Listing<Matches>} */
const listing = new Listing();
/** @type {Reading<Activity>} */
const activity = new Reading();
/** @type {Reading<Customer>} Only a registered customer has them. */
const terms = new Reading();
/** @type {Listing<import("./usage.js").Page>} */
const usage = new Listing();
/** @type {Reading<import("./statement.js").Statement>} */
const statement = new Reading();
/** @type {Reading<Matches>} What an unknown name may have meant. */
const similar = new Reading();
/** @type {Record<string, string>} */
let search = {};
/** A search was submitted, and its answer has not been shown yet. */
let isSearching = false;
/** The last name that had use or denials. A shorter time on its page may hide them. */
let caller = "";

/**
 * @param {string | undefined} name
 * @returns {Drawing}
 */
export function customersView(name) {
  return name ? customerPage(name) : list();
}

/**
 * A button for a dialog that changes customers.
 * @param {string} text
 * @param {() => Promise<unknown>} dialog
 * @param {string} [kind]
 * @returns {Drawing}
 */
function action(text, dialog, kind = "quiet") {
  const onclick = async () => {
    const page = location.hash;
    await dialog();
    // It may have been removed.
    if (location.hash !== page) activity.forget();
    for (const reading of [listing, activity, terms, usage, statement]) reading.expire();
    changed();
  };
  return model.mayChange && h("button", { type: "button", class: kind, key: text, onclick }, text);
}

/** @returns {Drawing} */
function list() {
  const name = search.name ?? "";
  listing.select(SEARCH, { name, plan: search.plan ?? "", sort: ORDERS[search.sort ?? ""] ?? "" });
  const { customers, total = 0 } = listing.value ?? {};
  const isNamed = customers?.some((match) => match.name.toLowerCase() === name.toLowerCase());
  if (customers && isSearching) {
    isSearching = false;
    if (total === 1 && isNamed) location.hash = customerLink(customers[0].name);
  }
  const hint = policies().some((policy) => policy.customer_key) ? "A free user is listed once it has usage or is denied." : "No policy has a `customer_key`.";
  return [
    h("h1", {}, "Customers"),
    h(
      "form",
      { class: "card lookup", key: "customers", role: "search", "aria-label": "Find customers", onsubmit: find },
      nameField(name),
      choice("Plan", "plan", search.plan ?? "", plans(), "all"),
      choice("Sort by", "sort", search.sort ?? "", Object.keys(ORDERS), "name"),
      h("button", { type: "submit", class: "primary" }, "Find"),
      action("New customer…", () => edit(undefined, "")),
    ),
    h(
      "section",
      {},
      listing.notice(),
      customers && (total > 0 ? [h("p", { class: "muted" }, `${exact(total)} found`), matchTable("Customers", customers)] : empty("No customers to show.", hint)),
      listing.pager(),
      customers && name && !isNamed && h("p", { key: "exactly" }, h("a", { class: "bucket", href: customerLink(name) }, `Look up exactly “${name}”`)),
    ),
  ];
}

/** @returns {Drawing} A search for other pages, which leads to the list. */
export function finder() {
  const button = h("button", { type: "submit", class: "primary" }, "Find");
  return h("form", { class: "lookup finder", key: "finder", role: "search", "aria-label": "Find customers", onsubmit: find }, nameField(""), button);
}

/**
 * @param {string} value
 * @returns {Drawing}
 */
function nameField(value) {
  return field("Customer", "name", value, { placeholder: "Any part of its name", autocapitalize: "none" });
}

/** @param {SubmitEvent} event */
function find(event) {
  search = submitted(event);
  search.name = search.name.trim();
  isSearching = true;
  listing.forget();
  if (location.hash === "#/customers") changed();
  else location.hash = "#/customers";
}

/**
 * @param {string} name
 * @returns {Drawing}
 */
function customerPage(name) {
  activity.follow(`${customerPath(name)}/activity`, REFRESH_MS, query({ from: new Date(timeAxis(name).from).toISOString() }));
  const known = activity.value;
  if (!known) return [h("div", { class: "section-head title" }, h("h1", { class: "bucket" }, name)), activity.notice()];
  if (known.registered) terms.follow(customerPath(name), TERMS_REFRESH_MS);
  usage.select("v1/usage", { customer: name }, REFRESH_MS);
  const hasCredit = known.registered && policies().some(({ prepaid, keeps_usage: isCounted }) => prepaid && isCounted);
  if (hasCredit) statement.follow(`${customerPath(name)}/statement`, TERMS_REFRESH_MS);
  const months = (hasCredit && statement.value?.statements) || [];
  const [customer, rows] = [known.registered ? terms.value : undefined, usage.value?.usage];
  const hasCalled = known.denials.length > 0 || known.balances.some(({ limit, remaining }) => remaining !== null && remaining < limit) || Boolean(rows?.length);
  if (hasCalled || known.history) caller = name;
  const isUnknown = !known.registered && caller !== name;
  const balances = () => (activity.value ?? known).balances;
  const actions = customer
    ? [
        action("Edit…", () => edit(customer, name)),
        action(customer.suspended ? "Resume…" : "Suspend…", () => suspend(customer)),
        action("Restart…", () => restart(customer, balances)),
        action("Remove…", () => remove(customer, balances), "danger"),
      ]
    : !known.registered && action("Register…", () => edit(undefined, name));
  const head = [
    h("div", { class: "section-head title" }, h("h1", { class: "bucket" }, name), isUnknown ? rows && badge("warn", "not known") : facts(known, customer)),
    lastDenial(known),
    h("div", { key: "actions" }, known.registered && terms.problem && terms.notice(), h("div", { class: "buttons" }, actions)),
  ];
  if (isUnknown && (rows || !usage.problem)) return [head, rows ? unknownName(name) : usage.notice()];
  return [
    head,
    customer?.scheduled && h("section", { key: "scheduled" }, h("h2", {}, "Scheduled changes"), scheduledTable(customer)),
    known.balances.length > 0 && h("section", { key: "balances" }, h("h2", {}, "Balances"), balanceCards(known)),
    h("section", { key: "timeline" }, timeline(name, known)),
    h("section", { key: "denials" }, h("h2", {}, "When and why it was denied"), denialList(known)),
    customer && h("section", { key: "limits" }, h("h2", {}, "Limits"), limitTable(customer)),
    h("section", { key: "usage" }, h("h2", {}, "Usage"), usage.notice(), warningList(usageWarnings(usage.value)), rows && usageRows(rows)),
    months.length > 0 && h("section", { key: "statement" }, h("h2", {}, "Statement of credit"), statementTable(months)),
    (customer ?? known).history && h("section", { key: "history" }, h("h2", {}, "History"), historyTable(customer ?? known)),
  ];
}

/**
 * @param {Activity} known
 * @param {Customer | undefined} customer
 * @returns {Drawing}
 */
function facts({ registered }, customer) {
  if (!registered) return [standing({ registered, suspended: false }), h("span", { class: "muted" }, "It is not registered, so it has the policies' own limits.")];
  const anchor = customer?.anchor ? `windows from ${shortTime(customer.anchor)} UTC` : "the calendar's windows";
  return customer && [standing({ registered, ...customer }), h("span", { class: "muted" }, `${customer.plan ? `plan ${customer.plan}` : "no plan"}, ${anchor}`)];
}

/**
 * A full balance would make a misspelt name look like a customer in good standing.
 * @param {string} name
 * @returns {Drawing}
 */
function unknownName(name) {
  similar.follow(`${SEARCH}?${query({ name, limit: "10" })}`, SIMILAR_REFRESH_MS);
  const found = similar.value?.customers ?? [];
  return [
    h("p", { class: "note", key: "unknown" }, "This name is not registered, and has no usage or denials. Requests with it would count as those of a free user."),
    found.length > 0 && h("section", { key: "similar" }, h("h2", {}, "Did you mean"), matchTable("Similar names", found)),
  ];
}

/**
 * @param {import("./usage.js").Row[]} rows
 * @returns {Drawing}
 */
function usageRows(rows) {
  if (rows.length === 0) return empty("Nothing was counted yet.");
  const all = [usageTable(rows), usage.pager()];
  return rows.length > ROWS_SHOWN || usage.hasPages ? h("details", { key: "rows" }, h("summary", {}, "All rows, by window"), all) : all;
}

/**
 * @param {Customer} customer
 * @returns {Drawing}
 */
function limitTable(customer) {
  const rows = policies().flatMap((policy) => {
    const amount = customer.in_force?.[policy.name];
    if (!amount) return [];
    const source = customer.limits[policy.name] ? "its own" : policy.plans?.includes(customer.plan ?? "") ? "its plan" : "the policy";
    const add = amount.quota !== undefined && action(`Top up ${policy.name}…`, () => topUp(customer, policy));
    const link = h("a", { href: policyLink(policy.name) }, policy.name);
    return [h("tr", { key: policy.name }, h("th", { scope: "row" }, link), h("td", {}, amountText(amount, policy.unit)), h("td", { class: "window" }, source), h("td", {}, add))];
  });
  return table("Limits in force", ["Policy", "Limit without top-ups", "From", "Actions"], rows);
}

/**
 * @param {Customer} customer
 * @returns {Drawing}
 */
function scheduledTable(customer) {
  /** @type {(change: import("./terms.js").Scheduled) => string} */
  const due = ({ at, until }) => at ?? until ?? "";
  const rows = [...(customer.scheduled ?? [])]
    .sort((a, b) => due(a).localeCompare(due(b)))
    .map((one) => {
      const cells = [f.dateTime(due(one)), one.change, one.by, one.reason].map((text) => h("td", { class: "bucket" }, text));
      return h("tr", { key: String(one.id) }, cells, h("td", {}, action(`Cancel change ${one.id}…`, () => cancel(customer, one))));
    });
  return table("Scheduled changes, the next first", ["Due", "Change", "By", "Reason", "Actions"], rows);
}

/**
 * @param {Customer | Activity} whose
 * @returns {Drawing}
 */
function historyTable({ history = [] }) {
  const rows = history.map(({ at, change, by, reason }) => h("tr", {}, [at ? f.dateTime(at) : "–", change, by, reason].map((text) => h("td", { class: "bucket" }, text))));
  return table("Changes, the newest first", ["Time", "Change", "By", "Reason"], rows);
}
