// Who takes a shared bucket, and who yields.

import { h } from "./dom.js";
import * as f from "./format.js";
import { gauge, table } from "./office.js";

/**
 * Rates are in micro-tokens per second.
 * @typedef {{ region: string, class: string, tenant: string | null, asked: number, admitted: number, yielded: number }} Tenant
 */

/**
 * @param {Tenant[]} tenants
 * @param {import("./money.js").Unit} [unit]
 * @returns {import("./office.js").Drawing}
 */
export function tenantTable(tenants, unit) {
  const all = tenants.reduce((sum, { admitted }) => sum + admitted, 0);
  const rates = ["Asks for", "Gets", "Yields"];
  const rows = [...tenants].sort((a, b) => b.admitted - a.admitted).map((tenant) => row(tenant, all, unit));
  const label = "Who takes this bucket";
  return h("section", { class: "tenants" }, h("h3", {}, label), table(label, ["Tenant", "Class", "Region", ...rates, "Part of all that passes"], rows, rates));
}

/**
 * @param {Tenant} tenant
 * @param {number} all What all tenants get together.
 * @param {import("./money.js").Unit} [unit]
 * @returns {import("./office.js").Drawing}
 */
function row({ region, class: kind, tenant, asked, admitted, yielded }, all, unit) {
  const name = tenant || h("span", { class: "muted" }, tenant === null ? "all others" : "not named");
  return h(
    "tr",
    { key: JSON.stringify([region, kind, tenant]) },
    h("th", { scope: "row" }, name),
    h("td", {}, kind),
    h("td", {}, region),
    [asked, admitted, yielded].map((rate) => h("td", { class: "n" }, f.microRate(rate, unit))),
    h("td", {}, gauge(admitted, all), " ", f.percent(admitted, all)),
  );
}
