// @ts-check
// The list of customers, and each customer's page.

import { h } from "./dom.js";
import { changed, model } from "./model.js";
import * as f from "./format.js";
import { badge, empty, policyLink } from "./parts.js";
import { Listing, Reading, choice, customerLink, field, locked, policies, shortTime, submitted, table } from "./office.js";
import { amountText, customerPath, edit, plans, remove, restart, suspend, topUp } from "./terms.js";
import { activitySections } from "./activity.js";
import { usageTable } from "./usage.js";

/**
 * @typedef {import("./office.js").Drawing} Drawing
 * @typedef {import("./terms.js").Customer} Customer
 * @typedef {import("./activity.js").Activity} Activity
 */

const REFRESH_MS = 2_000;

/** @type {Listing<{ customers: Customer[], next: string | null }>} */
const listing = new Listing();
/** @type {Reading<Customer & Activity>} */
const shown = new Reading();
/** @type {Reading<Activity>} Of a name that is not registered. */
const stranger = new Reading();
/** @type {Listing<import("./usage.js").Page>} */
const usage = new Listing();
let plan = "";

/**
 * @param {string | undefined} name
 * @returns {Drawing}
 */
export function customersView(name) {
  const lock = locked();
  if (lock) return [h("h1", {}, "Customers"), lock];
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
    await dialog();
    for (const reading of [listing, shown, usage]) reading.expire();
    changed();
  };
  return model.token !== undefined && h("button", { type: "button", class: kind, key: text, onclick }, text);
}

/** @returns {Drawing} */
function list() {
  listing.select("v1/customers", { plan });
  const customers = listing.value?.customers;
  const rows = customers?.map((customer) =>
    h(
      "tr",
      { key: customer.name },
      h("th", { scope: "row", class: "bucket" }, h("a", { href: customerLink(customer.name) }, customer.name)),
      h("td", {}, customer.plan ?? "–"),
      h("td", { class: "window" }, customer.anchor ? shortTime(customer.anchor) : "–"),
      h("td", {}, Object.entries(customer.limits).map(([policy, amount]) => `${policy}: ${amountText(amount)}`).join("; ") || "–"),
      h("td", {}, state(customer)),
    ),
  );
  const hint = policies().some((policy) => policy.customer_key) ? "Callers without a record have the policies' own limits." : "No policy has a `customer_key`.";
  const titles = ["Customer", "Plan", "Anchor (UTC)", "Own limits", "State"];
  return [
    h("h1", {}, "Customers"),
    h(
      "form",
      { class: "card lookup", key: "customers", role: "search", "aria-label": "Find customers", onsubmit: find },
      field("Name", "name", ""),
      choice("Plan", "plan", plan, plans(), "all"),
      h("button", { type: "submit", class: "primary" }, "Find"),
      action("New customer…", () => edit(undefined, "")),
    ),
    h("section", {}, listing.notice(), rows && (rows.length > 0 ? table("Registered customers", titles, rows) : empty("No customers to show.", hint)), listing.pager()),
  ];
}

/** @param {SubmitEvent} event */
function find(event) {
  const fields = submitted(event);
  plan = fields.plan ?? "";
  listing.expire();
  if (fields.name) location.hash = customerLink(fields.name);
  else changed();
}

/**
 * @param {Customer} customer
 * @returns {Drawing}
 */
function state(customer) {
  return customer.suspended ? badge("bad", "suspended") : badge("ok", "active");
}

/**
 * @param {string} name
 * @returns {Drawing}
 */
function customerPage(name) {
  shown.follow(customerPath(name), REFRESH_MS);
  // The daemon finds a customer's rows at once only where every policy with usage has a `customer_key`.
  const isCheap = policies().every((policy) => policy.customer_key || !policy.keeps_usage);
  usage.select("v1/usage", { customer: name }, isCheap ? REFRESH_MS : undefined);
  const [customer, rows] = [shown.value, usage.value?.usage];
  if (shown.problem) stranger.follow(`${customerPath(name)}/activity`, REFRESH_MS);
  const activity = shown.problem ? stranger.value : customer;
  const actions = customer
    ? [
        action("Edit…", () => edit(customer, name)),
        action(customer.suspended ? "Resume…" : "Suspend…", () => suspend(customer)),
        action("Restart…", () => restart(customer)),
        action("Remove…", () => remove(customer), "danger"),
      ]
    : shown.problem && action("Register…", () => edit(undefined, name));
  const anchor = customer?.anchor ? `windows from ${shortTime(customer.anchor)} UTC` : "the calendar's windows";
  const facts = customer && [state(customer), h("span", { class: "muted" }, `${customer.plan ? `plan ${customer.plan}` : "no plan"}, ${anchor}`)];
  return [
    h("div", { class: "section-head title" }, h("h1", { class: "bucket" }, name), facts),
    h("div", { key: "actions" }, shown.notice(), h("div", { class: "buttons" }, actions)),
    activity && activitySections(activity),
    customer && h("section", { key: "limits" }, h("h2", {}, "Limits"), limitTable(customer)),
    h("section", { key: "usage" }, h("h2", {}, "Usage"), usage.notice(), rows && (rows.length > 0 ? usageTable(rows) : empty("Nothing was counted yet.")), usage.pager()),
    customer?.history && h("section", { key: "history" }, h("h2", {}, "History"), historyTable(customer)),
  ];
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
    return [h("tr", { key: policy.name }, h("th", { scope: "row" }, link), h("td", {}, f.grouped(amountText(amount))), h("td", { class: "window" }, source), h("td", {}, add))];
  });
  return table("Limits in force", ["Policy", "Limit without top-ups", "From", "Actions"], rows);
}

/**
 * @param {Customer} customer
 * @returns {Drawing}
 */
function historyTable({ history = [] }) {
  const rows = history.map(({ at, change, by, reason }) => h("tr", {}, [at ? f.dateTime(at) : "–", change, by, reason].map((text) => h("td", { class: "bucket" }, text))));
  return table("Changes, the newest first", ["Time", "Change", "By", "Reason"], rows);
}
