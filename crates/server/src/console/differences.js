// @ts-check
// What a change of policies does: its differences, and what must be confirmed first.

import { h } from "./dom.js";
import { money } from "./money.js";
import { badge, bound } from "./parts.js";

/**
 * @typedef {import("./office.js").Drawing} Drawing
 * @typedef {import("./money.js").Unit} Unit
 * @typedef {{ name: string, before: string | null, after: string | null, guaranteed_before: string | null, guarantees_after: string | null, impact?: { denied: number, denied_before: number, denied_later: number, text: string } }} Change
 * @typedef {{ version: number, changes?: Change[], large_removal?: string | null, money?: { text: string }[], warnings?: string[] }} Plan The answer to a dry run.
 */

/**
 * @param {Plan} plan
 * @returns {string[]} What it does to money.
 */
export function stakesOf({ money: stakes = [] }) {
  return stakes.map(({ text }) => text);
}

/**
 * @param {Plan} plan
 * @returns {string[]} The gravest first.
 */
export function warningsOf(plan) {
  return [...new Set([...stakesOf(plan), ...(plan.large_removal ? [plan.large_removal] : []), ...(plan.warnings ?? [])])];
}

/**
 * The query and precondition of a change whose dry run the user has confirmed. They accept no money at stake that the user has not seen.
 * @param {Plan} plan
 * @param {string} reason
 * @returns {{ query: URLSearchParams, headers: Record<string, string> }}
 */
export function confirmed(plan, reason) {
  const query = new URLSearchParams({ reason, ...(plan.money?.length ? { max_at_stake: "any" } : {}) });
  return { query, headers: { "if-match": `"${plan.version - 1}"` } };
}

/**
 * @param {Map<string, string>} policy
 * @returns {Unit | undefined}
 */
function unitIn(policy) {
  const unit = fields(policy.get("unit"));
  const symbol = unit.get("symbol")?.replace(/^"(.*)"$/, "$1");
  return symbol === undefined ? undefined : { symbol, per: Number(unit.get("per")) };
}

/**
 * @param {Map<string, string>} policy
 * @param {string} key
 * @returns {string[]} Its value, and the same in money if it has amounts.
 */
function readings(policy, key) {
  const [text, unit] = [policy.get(key), unitIn(policy)];
  if (text === undefined) return [];
  const amounts = /"(?:\\.|[^"\\])*"|\b(quota|rate|burst): (\d+)/g;
  const priced = unit && ["limit", "plans"].includes(key) ? text.replace(amounts, (all, name, tokens) => (name ? `${name}: ${money(Number(tokens), unit)}` : all)) : text;
  return priced === text ? [text] : [text, priced];
}

/**
 * @param {Change} change
 * @returns {Drawing}
 */
export function changeCard(change) {
  const [before, after] = [fields(change.before), fields(change.after)];
  const how = !change.before ? ["ok", "new"] : !change.after ? ["bad", "removed"] : ["warn", "changed"];
  const rows = [...new Set([...before.keys(), ...after.keys()])].map((key) => ({ key, old: readings(before, key), now: readings(after, key) }));
  const [old, now] = [change.guaranteed_before, change.guarantees_after].map((text) => (text ? [bound(text)] : []));
  const differing = [...rows, { key: "at most, in T seconds", old, now }].filter((row) => String(row.old) !== String(row.now));
  /** @type {(kind: string, texts: string[]) => Drawing} */
  const cell = (kind, texts) => (texts.length === 0 ? h("td", {}, "–") : h("td", { class: kind }, h("span", { class: "unseen" }, kind === "gone" ? "before: " : "after: "), texts.map((text) => h("div", {}, text))));
  return h(
    "article",
    { class: "card change", key: change.name, "aria-label": `${change.name}: ${how[1]}` },
    h("h3", {}, change.name, " ", badge(how[0], how[1])),
    h(
      "table",
      {},
      h("thead", {}, h("tr", {}, ["Key", "Before", "After"].map((text) => h("th", { scope: "col" }, text)))),
      h("tbody", {}, differing.map((row) => h("tr", { key: row.key }, h("th", { scope: "row" }, row.key), cell("gone", row.old), cell("come", row.now)))),
    ),
    impactNote(change),
  );
}

/**
 * @param {Change} change
 * @returns {Drawing} Whom the new limit would deny, if a dry run has said so.
 */
export function impactNote({ name, after, impact }) {
  if (!impact) return "";
  const isWorse = impact.denied + impact.denied_later > impact.denied_before;
  return h("p", { class: "note impact" }, isWorse && badge("warn", fields(after).has("shadow") ? "would deny more" : "denies more"), ` ${name}: ${impact.text}.`);
}

/**
 * @param {string | null | undefined} text A mapping of YAML on one line, such as `{ a: b, c: { d: e } }`.
 * @returns {Map<string, string>} Its outermost keys and values.
 */
function fields(text) {
  const found = new Map();
  if (!text) return found;
  const inner = text.replace(/^\{ ?/, "").replace(/ ?\}$/, "");
  let depth = 0;
  let quoted = false;
  let start = 0;
  /** @param {number} end */
  const add = (end) => {
    const field = inner.slice(start, end).trim();
    const colon = field.indexOf(":");
    if (colon > 0) found.set(field.slice(0, colon), field.slice(colon + 1).trim());
    start = end + 1;
  };
  for (let i = 0; i < inner.length; i++) {
    const c = inner[i];
    if (quoted) {
      if (c === "\\") i++;
      else if (c === '"') quoted = false;
    } else if (c === '"') quoted = true;
    else if (c === "{" || c === "[") depth++;
    else if (c === "}" || c === "]") depth--;
    else if (c === "," && depth === 0) add(i);
  }
  add(inner.length);
  return found;
}
