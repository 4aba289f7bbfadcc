// @ts-check
// What buckets have used in running and past windows.

import { h } from "./dom.js";
import { api, changed, reason } from "./model.js";
import * as f from "./format.js";
import { Mistyped, tokensOf, unitName } from "./money.js";
import { report } from "./notice.js";
import { badge, empty, warningList } from "./parts.js";
import { Listing, choice, customerLink, exact, field, policies, query, shortTime, submitted, table, valuesText } from "./office.js";

/**
 * @typedef {import("./office.js").Drawing} Drawing
 * @typedef {{ policy: string, values: Record<string, string>, start: string | null, end: string | null, used: number, held: number, abandoned: number, limit: number | null, final: boolean, lost: string[], wrong_clock?: boolean, incomplete: boolean, plan?: string | null, unit?: import("./money.js").Unit }} Row
 * @typedef {{ region: string, from: string | null, to: string, open: boolean, policies: string[] }} Gap
 * @typedef {{ usage: Row[], next: string | null, gaps?: Gap[], stale?: string[] }} Page
 */

/** A policy may have keys with the shorter names. */
const [ABOVE, LEFT_BELOW, SUM_BY, SELECT_BY] = ["used.above", "used.left_below", "used.sum_by", "used.select_by"];

const GAPS_SHOWN = 5;

/** @type {Listing<Page>} */
const listing = new Listing();
/** @type {Record<string, string>} */
let filter = {};
/** What is typed for `LEFT_BELOW`, and the policy that the form shows. Both may be ahead of the filter. */
let typed = { left: "", policy: "" };
let formProblem = "";

/** @returns {Drawing} */
export function usageView() {
  listing.select("v1/usage", filter);
  const rows = listing.value?.usage;
  const counted = policies().filter((policy) => policy.keeps_usage).map((policy) => policy.name);
  const form = h(
    "form",
    { class: "card lookup", key: "usage", role: "search", "aria-label": "Select usage", onsubmit: select, onchange: pick },
    choice("Policy", "policy", typed.policy, counted, "all"),
    field("Customer", "customer", filter.customer ?? ""),
    choice("Near the limit", ABOVE, filter[ABOVE] ?? "", ["50%", "80%", "90%", "100%"], "all"),
    field(`Less left than, in ${unitName(selected())}`, LEFT_BELOW, typed.left, { inputmode: "decimal" }),
    field("Sum by", SUM_BY, filter[SUM_BY] ?? "", { placeholder: "Keys, such as customer,model", autocapitalize: "none" }),
    field("From", "from", filter.from ?? "", { type: "date" }),
    field("Before", "to", filter.to ?? "", { type: "date" }),
    choice("Select windows by", SELECT_BY, filter[SELECT_BY] ?? "", ["start", "overlap"], "end"),
    h("button", { type: "submit", class: "primary" }, "Show"),
    h("button", { type: "button", class: "quiet", onclick: download }, "Download CSV"),
  );
  const none = empty(filter[ABOVE] ? `Nobody has used ${filter[ABOVE]} of a limit.` : "No usage to show.", counted.length === 0 && "A policy with `usage` counts it.");
  const problem = [h("p", { class: "problem", role: "alert" }, formProblem), h("p", { class: "muted range" }, rangeWords())];
  return [h("h1", {}, "Usage"), form, problem, h("section", {}, listing.notice(), warningList(usageWarnings(listing.value)), rows && (rows.length > 0 ? usageTable(rows) : none), listing.pager())];
}

/** @returns {string} Which rows the chosen dates select. */
function rangeWords() {
  if (!filter.from && !filter.to) return "";
  if (filter[SELECT_BY] === "overlap") return "Each window that overlaps these dates counts whole, so adjacent ranges may have the same row. Do not add them up.";
  const hasCredit = (filter[SELECT_BY] ? filter.from : filter.to) && policies().some(({ prepaid }) => prepaid);
  return `These windows ${filter[SELECT_BY] || "end"} within the dates, in their policy's time zone, so adjacent ranges add up.${hasCredit ? " Prepaid credit has one row for all time: clear the dates to see it." : ""}`;
}

/** @returns {import("./office.js").Policy | undefined} One of the form's policies, if they all count the same. */
function selected() {
  const all = policies().filter(({ name, keeps_usage: isCounted }) => isCounted && [name, ""].includes(typed.policy));
  return all.every((policy) => unitName(policy) === unitName(all[0]) && policy.unit?.per === all[0].unit?.per) ? all[0] : undefined;
}

/** @param {Event} event */
function pick(event) {
  typed.policy = String(new FormData(/** @type {HTMLFormElement} */ (event.currentTarget)).get("policy"));
  changed();
}

/** @param {SubmitEvent} event */
function select(event) {
  const fields = submitted(event);
  [typed, formProblem] = [{ left: fields[LEFT_BELOW].trim(), policy: fields.policy }, ""];
  try {
    filter = { ...fields, [LEFT_BELOW]: typed.left && String(tokensOf("Less left than", typed.left, selected()?.unit)) };
  } catch (error) {
    if (!(error instanceof Mistyped)) throw error;
    formProblem = error.message;
  }
  listing.expire();
  changed();
}

/**
 * Saves all rows that the form selects. A link could not send the token.
 * @param {MouseEvent} event
 */
async function download(event) {
  const form = /** @type {HTMLFormElement} */ (/** @type {HTMLButtonElement} */ (event.currentTarget).form);
  // A half-typed date is not submitted, which would leave the former selection.
  if (!form.reportValidity()) return;
  form.requestSubmit();
  if (formProblem) return;
  const path = `v1/usage?${query(filter)}`;
  const answer = await api(`${path}&format=csv`).catch(() => undefined);
  formProblem = answer?.ok ? "" : answer ? reason(answer) : "The export broke off.";
  changed();
  if (!answer?.ok) return;
  // Without the byte order mark, spreadsheets misread UTF-8.
  const href = URL.createObjectURL(new Blob(["\uFEFF", answer.text], { type: "text/csv" }));
  h("a", { href, download: "usage.csv" }).click();
  URL.revokeObjectURL(href);
  const isDoubtful = Number(answer.headers.get("usage-gaps")) > 0 || answer.headers.has("usage-stale");
  const warnings = isDoubtful ? usageWarnings((await api(`${path}&limit=1`).catch(() => undefined))?.json) : [];
  report("The usage was saved as usage.csv.", isDoubtful && warnings.length === 0 ? ["The file may lack some usage. Export it again."] : warnings);
}

/**
 * @param {Page | undefined} page
 * @returns {string[]} What its rows may lack. A bucket that was used only in a gap has no row to mark.
 */
export function usageWarnings(page) {
  const { gaps = [], stale = [] } = page ?? {};
  const missing = gaps.slice(0, GAPS_SHOWN).map(({ region, from, to, open, policies: names }) => {
    const mend = open ? ` A replica is still silent: once it has stopped, run \`quorate gaps end ${region}\`.` : "";
    return `Some usage of ${region}${from ? ` from ${shortTime(from)}` : ""} until ${shortTime(to)} UTC may be missing${names.length > 0 ? `, in ${names.join(", ")}` : ""}.${mend}`;
  });
  const more = gaps.length > GAPS_SHOWN ? [`There are ${gaps.length} gaps in all: see \`quorate gaps list\`.`] : [];
  return [...stale.map((why) => `Open rows may lack the latest requests: ${why}.`), ...missing, ...more];
}

/**
 * @param {Row[]} rows
 * @returns {Drawing}
 */
export function usageTable(rows) {
  const cells = rows.map((row) =>
    h(
      "tr",
      { key: JSON.stringify([row.policy, row.values, row.start]) },
      h("th", { scope: "row", class: "bucket" }, bucket(row)),
      h("td", {}, row.policy),
      h("td", {}, row.plan ?? "–"),
      h("td", { class: "window long" }, row.start && row.end ? `${shortTime(row.start)} to ${shortTime(row.end)}` : "prepaid"),
      h("td", { class: row.limit && row.used > row.limit ? "n denies" : "n" }, exact(row.used, row.unit)),
      h("td", { class: "n" }, row.limit === null ? "–" : exact(row.limit, row.unit)),
      h("td", { class: "n" }, row.limit === null ? "–" : f.percent(row.used, row.limit)),
      h(
        "td",
        {},
        row.final ? badge("ok", "final") : badge("plain", "open"),
        row.held > 0 && badge("plain", `${exact(row.held, row.unit)} held`),
        row.abandoned > 0 && badge("warn", `${exact(row.abandoned, row.unit)} abandoned`),
        row.lost.length > 0 && badge("warn", row.wrong_clock ? "the clock was wrong" : `data was lost in ${row.lost.join(", ")}`),
        row.incomplete && badge("bad", "other buckets are missing"),
      ),
    ),
  );
  return table("Usage by window", ["Bucket", "Policy", "Plan", "Window (UTC)", "Used", "Limit", "Share", "State"], cells, ["Used", "Limit", "Share"]);
}

/**
 * @param {Row} row
 * @returns {Drawing}
 */
function bucket({ policy, values }) {
  const text = valuesText(Object.entries(values)) || "all";
  const customer = values[policies().find(({ name }) => name === policy)?.customer_key ?? ""];
  return customer ? h("a", { href: customerLink(customer) }, text) : text;
}
