// @ts-check
// The dialogs that change a customer.

import { say } from "./dom.js";
import { api, reason } from "./model.js";
import { confirm } from "./dialog.js";
import { reasonField } from "./change.js";
import { decimal, tokensOf, unitName } from "./money.js";
import { choice, customerLink, exact, field, policies, query } from "./office.js";

/**
 * @typedef {import("./money.js").Unit} Unit
 * @typedef {{ quota?: number, concurrent?: number, rate?: string, burst?: number }} Amount
 * @typedef {{ at: string | null, by: string, reason: string, change: string }} Change
 * @typedef {{ name: string, plan: string | null, anchor: string | null, suspended: boolean, limits: Record<string, Amount>, revision: number, in_force?: Record<string, Amount>, history?: Change[] }} Customer
 * @typedef {{ path: string, method: string, body?: object, headers?: Record<string, string>, done: string, next?: string }} Request
 */

/** @returns {string[]} */
export function plans() {
  return [...new Set(policies().flatMap((policy) => policy.plans ?? []))].sort();
}

/**
 * @param {string} name
 * @returns {string}
 */
export function customerPath(name) {
  return `v1/customers/${encodeURIComponent(name)}`;
}

/**
 * @param {Amount} amount
 * @param {Unit | undefined} unit
 * @param {(tokens: number, unit: Unit | undefined) => string} [number]
 * @returns {string}
 */
export function amountText({ quota, concurrent, rate, burst = 0 }, unit, number = exact) {
  if (!rate) return number(quota ?? concurrent ?? 0, unit);
  const [tokens, per] = rate.split("/");
  return `${number(Number(tokens), unit)}/${per}, burst ${number(burst, unit)}`;
}

/**
 * @param {string} text An own limit as it was typed, such as `2.50` or `0.10/s, burst 5`.
 * @param {import("./office.js").Policy} policy
 * @returns {string | null} The same in tokens.
 */
function ownLimit(text, { name, unit }) {
  if (!text || !unit) return text || null;
  const [, amount, per = "", burst] = /^(.*?)(\/\w+)?(?:,?\s*burst(.*))?$/.exec(text) ?? [];
  const label = `Own limit under ${name}`;
  return `${tokensOf(label, amount, unit)}${per}${burst === undefined ? "" : `, burst ${tokensOf(label, burst, unit)}`}`;
}

/**
 * Shows a dialog, and sends the request that its fields ask for.
 * @param {[string, string, string, string?]} words The title, the text, the button and its kind.
 * @param {import("./office.js").Drawing[]} fields
 * @param {(value: (name: string) => string) => Request} request
 * @returns {Promise<unknown>}
 */
function dialog([title, text, button, kind], fields, request) {
  /** @type {(elements: HTMLFormControlsCollection, close: (done: boolean) => void) => Promise<string | void>} */
  const act = async (elements, close) => {
    const { path, method, body, headers, done, next } = request((name) => /** @type {HTMLInputElement} */ (elements.namedItem(name)).value.trim());
    const answer = await api(path, { method, body: JSON.stringify(body), headers: { "content-type": "application/json", ...headers } });
    if (!answer.ok) return reason(answer).replace(/^#\//, "");
    say(done);
    if (next) location.hash = next;
    return close(true);
  };
  return confirm(title, text, button, act, [...fields, reasonField()], kind);
}

/**
 * Changes a customer unless somebody else has done so meanwhile, or registers one.
 * @param {Customer | undefined} customer
 * @param {string} name
 * @returns {Promise<unknown>}
 */
export function edit(customer, name) {
  const sold = policies().filter((policy) => policy.customer_key && policy.mode !== "unlimited");
  const own = sold.map((policy) => {
    const amount = customer?.limits[policy.name];
    return field(`Own limit under ${policy.name}, in ${unitName(policy)} (empty: its plan's)`, `limit ${policy.name}`, amount ? amountText(amount, policy.unit, decimal) : "");
  });
  const fields = [
    !customer && field("Name", "name", name, { required: true }),
    choice("Plan", "plan", customer?.plan ?? "", plans(), "none"),
    field("Anchor, such as 2026-03-17 (empty: the calendar's windows)", "anchor", customer?.anchor ?? ""),
    own,
  ];
  const title = customer ? "Edit the customer" : "New customer";
  return dialog([title, "What it has used stays counted. The change is in force within seconds.", "Save"], fields, (value) => {
    const given = customer?.name ?? value("name");
    const limits = Object.fromEntries(sold.map((policy) => [policy.name, ownLimit(value(`limit ${policy.name}`), policy)]));
    return {
      path: `${customerPath(given)}?${query({ reason: value("reason") })}`,
      method: customer ? "PATCH" : "PUT",
      headers: { [customer ? "if-match" : "if-none-match"]: customer ? `"${customer.revision}"` : "*" },
      body: { plan: value("plan") || null, anchor: value("anchor") || null, limits },
      done: `${given} was saved.`,
      next: customerLink(given),
    };
  });
}

/**
 * Suspends a customer, or ends its suspension.
 * @param {Customer} customer
 * @returns {Promise<unknown>}
 */
export function suspend({ name, suspended }) {
  const [verb, effect] = suspended ? ["Resume", "decided by its limits again"] : ["Suspend", "denied in every region"];
  return dialog([`${verb} the customer`, `The checks of ${name} will be ${effect}.`, verb], [], (value) => ({
    path: `${customerPath(name)}?${query({ reason: value("reason") })}`,
    method: "PATCH",
    body: { suspended: !suspended },
    done: `${name} is ${suspended ? "active" : "suspended"}.`,
  }));
}

/**
 * @param {Customer} customer
 * @returns {Promise<unknown>}
 */
export function restart({ name }) {
  const text = `The running days, weeks, months, quarters and years of ${name} end, with their top-ups, and full ones begin now. The same id restarts only once.`;
  return dialog(["Restart the customer", text, "Restart"], [field("Id, such as the subscription's number", "id", "", { required: true })], (value) => ({
    path: `${customerPath(name)}/restart`,
    method: "POST",
    body: { id: value("id"), reason: value("reason") },
    done: `${name} was restarted.`,
  }));
}

/**
 * @param {Customer} customer
 * @returns {Promise<unknown>}
 */
export function remove({ name }) {
  return dialog(["Remove the customer", `${name} keeps its counts, and gets the policies' own limits.`, "Remove", "danger"], [], (value) => ({
    path: `${customerPath(name)}?${query({ reason: value("reason") })}`,
    method: "DELETE",
    done: `${name} was removed.`,
    next: "#/customers",
  }));
}

/**
 * @param {Customer} customer
 * @param {import("./office.js").Policy} policy
 * @returns {Promise<unknown>}
 */
export function topUp({ name }, policy) {
  // The page knows a redacted name only by its hash, which names no bucket.
  const asked = policy.keys.filter((key) => key !== policy.customer_key || name.startsWith("#"));
  const fields = [
    asked.map((key) => field(key, `key ${key}`, "", { required: true })),
    field(`Amount, in ${unitName(policy)} (negative: take a top-up back)`, "amount", "", { required: true }),
    policy.prepaid && field("Expires, in UTC (empty: never)", "expires", "", { type: "datetime-local" }),
    field("Id, such as the invoice's number", "id", "", { required: true }),
  ];
  return dialog([`Top up ${policy.name}`, `${name} gets this much more ${policy.prepaid ? "credit" : "in the running window"}. The same id adds only once.`, "Top up"], fields, (value) => {
    const values = Object.fromEntries(policy.keys.map((key) => [key, asked.includes(key) ? value(`key ${key}`) : name]));
    const amount = tokensOf("Amount", value("amount"), policy.unit);
    const expires = policy.prepaid && value("expires") ? `${value("expires")}:00Z` : undefined;
    const shown = policy.unit ? exact(Math.abs(amount), policy.unit) : `${exact(Math.abs(amount))} ${unitName(policy)}`;
    return {
      path: `v1/buckets/${encodeURIComponent(policy.name)}/add?${query(values)}`,
      method: "POST",
      body: { amount, expires, id: value("id"), reason: value("reason") },
      done: amount < 0 ? `${shown} was taken back from ${name}.` : `${name} was topped up by ${shown}.`,
    };
  });
}
