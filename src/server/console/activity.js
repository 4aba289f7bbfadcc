// @ts-check
// A customer's balances, and its denials of the last hour.

import { h } from "./dom.js";
import { badge, empty, regionName } from "./parts.js";
import { exact, shortTime, table } from "./office.js";

/**
 * @typedef {import("./office.js").Drawing} Drawing
 * @typedef {{ policy: string, values: Record<string, string>, limit: number, top_ups: number, used: number | null, remaining: number | null, debt: number | null, end: string | null }} Balance
 * @typedef {{ minute: string, policy: string, reason: string, region: string, count: number }} Denial
 * @typedef {{ balances?: Balance[], denials?: Denial[], incomplete?: string[] }} Activity
 */

/** Earlier denials are folded away. */
const DENIALS_SHOWN = 10;

/** @type {Record<string, string>} */
const MEANINGS = {
  over_limit: "the cost did not fit its limit",
  suspended: "it was suspended",
  no_lease: "our fault: its tokens did not reach the region in time",
  withheld: "our fault: its tokens count as spent after a loss of data",
  store_unavailable: "our fault: the region's Redis did not answer",
  too_many_buckets: "the region took no new buckets",
};

/**
 * @param {Activity} activity
 * @returns {Drawing}
 */
export function activitySections({ balances = [], denials = [], incomplete = [] }) {
  const [latest, earlier] = [denials.slice(0, DENIALS_SHOWN), denials.slice(DENIALS_SHOWN)];
  return [
    balances.length > 0 && h("section", { key: "balances" }, h("h2", {}, "Balances"), balanceTable(balances)),
    h(
      "section",
      { key: "denials" },
      h("h2", {}, "Denied in the last hour"),
      incomplete.length > 0 && h("p", { class: "note" }, `Denials in ${incomplete.join(", ")} may be missing.`),
      latest.length > 0 ? denialTable("Denials, the newest first", latest) : empty("No request was denied."),
      earlier.length > 0 && h("details", { key: "earlier" }, h("summary", {}, `${exact(earlier.length)} more`), denialTable("Earlier denials", earlier)),
    ),
  ];
}

/**
 * @param {Balance[]} balances
 * @returns {Drawing}
 */
function balanceTable(balances) {
  const rows = balances.map(({ policy, values, limit, top_ups: added, used, remaining, debt, end }) => {
    const name = [policy, ...Object.entries(values).map(([key, value]) => `${key}=${value}`)].join(" ");
    const left = debt ? badge("bad", `owes ${exact(debt)}`) : remaining === null ? "not known" : h("b", {}, exact(remaining));
    const numbers = [left, used === null ? "–" : exact(used), exact(limit), added ? exact(added) : "–"];
    return h("tr", { key: name }, h("th", { scope: "row", class: "bucket" }, name), numbers.map((cell) => h("td", { class: "n" }, cell)), h("td", { class: "window" }, end ? shortTime(end) : "–"));
  });
  const numeric = ["Remaining", "Used", "Limit", "Of it top-ups"];
  return table("Balances in all regions together", ["Policy", ...numeric, "Until (UTC)"], rows, numeric);
}

/**
 * @param {string} label
 * @param {Denial[]} denials
 * @returns {Drawing}
 */
function denialTable(label, denials) {
  const rows = denials.map(({ minute, policy, reason, region, count }) =>
    h(
      "tr",
      { key: `${minute} ${policy} ${reason} ${region}` },
      h("th", { scope: "row" }, minute.slice(11, 16)),
      h("td", { class: "n" }, exact(count)),
      h("td", { class: "window" }, policy),
      h("td", { class: "window" }, h("code", {}, reason), h("span", { class: "muted" }, ` ${MEANINGS[reason] ?? ""}`)),
      h("td", {}, regionName(region)),
    ),
  );
  return table(label, ["Minute (UTC)", "Requests", "Policy", "Reason", "Region"], rows, ["Requests"]);
}
