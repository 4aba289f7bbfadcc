// @ts-check
// A customer's prepaid credit, month by month.

import { h } from "./dom.js";
import { exact, table } from "./office.js";

/**
 * @typedef {{ policy: string, values: Record<string, string>, month: string, opening: number, bought: number, granted: number, taken_back: number, spent: number, spent_dated: number, expired: number, closing: number, unit?: import("./money.js").Unit }} Month
 * @typedef {{ statements: Month[] }} Statement
 */

/** The headings of the amounts, by their fields. */
const AMOUNTS = /** @type {const} */ ([
  ["opening", "Opening"],
  ["bought", "Bought"],
  ["granted", "Granted"],
  ["taken_back", "Taken back"],
  ["spent", "Spent"],
  ["spent_dated", "Of which dated"],
  ["expired", "Expired"],
  ["closing", "Closing"],
]);

/**
 * @param {Month[]} months
 * @returns {import("./office.js").Drawing}
 */
export function statementTable(months) {
  const rows = [...months].reverse().map((row) =>
    h(
      "tr",
      { key: JSON.stringify([row.policy, row.values, row.month]) },
      h("th", { scope: "row" }, row.month),
      h("td", {}, row.policy),
      AMOUNTS.map(([field]) => h("td", { class: "n" }, exact(row[field], row.unit))),
    ),
  );
  const headings = AMOUNTS.map(([, heading]) => heading);
  return table("Credit by month, the newest first", ["Month (UTC)", "Policy", ...headings], rows, headings);
}
