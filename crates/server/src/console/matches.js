// @ts-check
// Lists of customers with their use and denials, as a search finds them and as the first page ranks them.

import { h } from "./dom.js";
import { unitOf } from "./model.js";
import * as f from "./format.js";
import { badge, empty } from "./parts.js";
import { Reading, customerLink, exact, gauge, query, table } from "./office.js";

/**
 * @typedef {import("./office.js").Drawing} Drawing
 * @typedef {{ name: string, registered: boolean, plan: string | null, suspended: boolean, fullest: { policy: string, used: number, limit: number } | null, denied_requests: number }} Match
 * @typedef {{ customers: Match[], total: number, next: string | null }} Matches
 */

export const SEARCH = "v1/customer-search";
const REFRESH_MS = 5_000;
const RANKED = "5";

/** @type {Reading<Matches>} */
const fullest = new Reading();
/** @type {Reading<Matches>} */
const denied = new Reading();

/**
 * @param {{ registered: boolean, suspended: boolean }} customer
 * @returns {Drawing}
 */
export function standing({ registered, suspended }) {
  if (!registered) return badge("plain", "free user", "It is not registered, so it has the policies' own limits");
  return suspended ? badge("bad", "suspended") : badge("ok", "active");
}

/**
 * @param {string} label
 * @param {Match[]} matches
 * @returns {Drawing}
 */
export function matchTable(label, matches) {
  const rows = matches.map((match) => {
    const quota = match.fullest;
    const share = quota && [gauge(quota.used, quota.limit), h("b", {}, f.percent(quota.used, quota.limit)), h("span", { class: "muted" }, ` of ${f.count(quota.limit, unitOf(quota.policy))} in ${quota.policy}`)];
    return h(
      "tr",
      { key: match.name },
      h("th", { scope: "row", class: "bucket" }, h("a", { href: customerLink(match.name) }, match.name)),
      h("td", {}, match.plan ?? "–"),
      h("td", {}, standing(match)),
      h("td", { class: "long used" }, share ?? "–"),
      h("td", { class: "n" }, exact(match.denied_requests)),
    );
  });
  return table(label, ["Customer", "Plan", "State", "Share used", "Denied in 24 hours"], rows, ["Denied in 24 hours"]);
}

/** @returns {Drawing} The customers that may soon write to support. */
export function rankings() {
  fullest.follow(`${SEARCH}?${query({ sort: "used", limit: RANKED })}`, REFRESH_MS);
  denied.follow(`${SEARCH}?${query({ sort: "denied", limit: RANKED })}`, REFRESH_MS);
  /** @type {(title: string, reading: Reading<Matches>, counts: (match: Match) => unknown, none: string) => Drawing} */
  const ranking = (title, reading, counts, none) => {
    const found = reading.value?.customers.filter(counts);
    return h("section", { key: title }, h("h2", {}, title), reading.notice(), found && (found.length > 0 ? matchTable(title, found) : empty(none)));
  };
  return [
    ranking("Customers closest to a limit", fullest, (match) => match.fullest, "No customer has used a quota that counts usage."),
    ranking("Customers with the most denials", denied, (match) => match.denied_requests, "No customer was denied in the last 24 hours."),
  ];
}
