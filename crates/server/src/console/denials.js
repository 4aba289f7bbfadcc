// @ts-check
// The record of the last 14 days by bucket: who was denied, whom a shadow would deny, and who asks for the most.

import { h } from "./dom.js";
import { changed } from "./model.js";
import * as f from "./format.js";
import { MEANINGS } from "./activity.js";
import { Reading, exact, gauge, query, shortTime, table, utc } from "./office.js";
import { bucketAnchor, empty, isOneRegion, warningList } from "./parts.js";

/**
 * @typedef {import("./office.js").Drawing} Drawing
 * @typedef {import("./office.js").Policy} Policy
 * @typedef {{ policy: string, reason: string, bucket: string, values: Record<string, string>, what: string, requests: number, first: string, last: string, regions: string[] }} Denials One bucket's, for one reason.
 * @typedef {{ reason: string, requests: number, unnamed: number }} Total
 * @typedef {{ bucket: string, what: string, asked: number, limit: number, per: string, at: string, unit?: import("./money.js").Unit }} Peak
 * @typedef {{ from: string, denials: Denials[], more: boolean, totals: Total[], busiest: Peak[], incomplete: string[] }} Report Its `totals` are of the whole policy.
 * @typedef {{ denials: Denials[], totals: Total[], isShadow: boolean }} Kind Either real denials or a shadow's.
 */

const WOULD_DENY = "would_deny";
const REFRESH_MS = 10_000;
const ROWS_FEW = 20;
const ROWS_MANY = 200;

/** @type {Reading<Report>} */
const reading = new Reading();
/** The policy for which the user has asked for more rows. */
let unfolded = "";

/**
 * @param {Policy} policy
 * @returns {Drawing}
 */
export function policyDenials(policy) {
  const rows = unfolded === policy.name ? ROWS_MANY : ROWS_FEW;
  reading.follow(`v1/denials?${query({ policy: policy.name })}`, REFRESH_MS, `limit=${rows}`);
  /** @type {(isShadow: boolean) => string} */
  const title = (isShadow) => (isShadow ? "Would deny" : "Who was denied");
  const report = reading.value;
  if (!report) return h("section", { class: "record", key: "record" }, h("h2", {}, title(Boolean(policy.shadow))), reading.notice());
  const since = `since ${shortTime(report.from)} UTC`;
  const lists = kinds(policy, report).map(({ denials, totals, isShadow }) => [
    h("h2", {}, title(isShadow)),
    totals.length === 0 ? none(isShadow, since) : h("p", { class: "muted" }, `It ${isShadow ? "would deny" : "denied"} ${totals.map(totalWords).join(", ")} ${since}.`),
    warningList(totals.filter(({ unnamed }) => unnamed > 0).map(unnamedWords)),
    denials.length > 0 && denialTable(title(isShadow), denials, true),
  ]);
  return [h("section", { class: "record", key: "record" }, lists, warningList(gaps(report)), report.more && more(policy)), peaks(policy, report.busiest)];
}

/**
 * @param {Policy} policy
 * @param {string} bucket
 * @returns {{ what?: string, values?: Record<string, string>, section: Drawing }} Whose it is, if the record says so, and its denials.
 */
export function bucketDenials(policy, bucket) {
  reading.follow(`v1/denials?${query({ policy: policy.name, bucket })}`, REFRESH_MS);
  /** @type {(isShadow: boolean) => string} */
  const title = (isShadow) => (isShadow ? "Would deny" : "When and why it was denied");
  /** @type {(...content: Drawing[]) => Drawing} */
  const section = (...content) => h("section", { class: "record", key: "record" }, content);
  const report = reading.value;
  if (!report) return { section: section(h("h2", {}, title(Boolean(policy.shadow))), reading.notice()) };
  // Each window of a quota has a bucket of its own.
  const since = `${policy.window_end_ms ? "in this window " : ""}since ${shortTime(report.from)} UTC`;
  const shown = kinds(policy, report).filter(({ denials }, at) => at === 0 || denials.length > 0);
  const lists = shown.map(({ denials, isShadow }) => [
    h("h2", {}, title(isShadow)),
    denials.length === 0 ? none(isShadow, since) : [h("p", { class: "muted" }, `Requests ${since}:`), denialTable(title(isShadow), denials, false)],
  ]);
  const crowded = report.totals.some(({ unnamed }) => unnamed > 0) ? ["Some of its requests may count under no name: an hour keeps only so many buckets of a policy."] : [];
  const [first] = report.denials;
  return { what: (first ?? report.busiest[0])?.what, values: first?.values, section: section(lists, warningList([...crowded, ...gaps(report)])) };
}

/**
 * A policy has both kinds if it has been a shadow for a part of the time.
 * @param {Policy} policy
 * @param {Report} report
 * @returns {Kind[]} Today's comes first.
 */
function kinds(policy, { denials, totals }) {
  const both = [Boolean(policy.shadow), !policy.shadow].map((isShadow) => {
    /** @type {(counted: { reason: string }) => boolean} */
    const belongs = ({ reason }) => (reason === WOULD_DENY) === isShadow;
    return { denials: denials.filter(belongs), totals: totals.filter(belongs), isShadow };
  });
  return both.filter((kind, at) => at === 0 || kind.totals.length > 0);
}

/**
 * @param {boolean} isShadow
 * @param {string} since
 * @returns {Drawing}
 */
function none(isShadow, since) {
  return empty(isShadow ? `No request that it would deny is recorded ${since}.` : `No denial is recorded ${since}.`);
}

/**
 * @param {Total} total
 * @returns {string}
 */
function totalWords({ reason, requests }) {
  return `${exact(requests)} ${requests === 1 ? "request" : "requests"}${reason === WOULD_DENY ? "" : ` with ${reason}`}`;
}

/**
 * @param {Total} total
 * @returns {string}
 */
function unnamedWords({ reason, unnamed }) {
  const which = `${exact(unnamed)} of ${reason === WOULD_DENY ? "them" : `those with \`${reason}\``}`;
  return `${which} ${unnamed === 1 ? "counts" : "count"} under no name: an hour keeps only so many buckets, and an erased customer leaves none.`;
}

/**
 * @param {Report} report
 * @returns {string[]}
 */
function gaps({ incomplete }) {
  return incomplete.length > 0 ? [`Requests in ${incomplete.join(", ")} may be missing.`] : [];
}

/**
 * @param {Policy} policy
 * @returns {Drawing}
 */
function more({ name }) {
  const unfold = () => {
    unfolded = name;
    changed();
  };
  const how = unfolded === name ? h("code", {}, `quorate denials --policy ${name} --rows 2000`) : h("button", { class: "quiet", onclick: unfold }, "Show more");
  return h("p", { class: "muted", key: "more" }, "There are more, with fewer requests. ", how);
}

/**
 * @param {string} label
 * @param {Denials[]} denials
 * @param {boolean} withTenant
 * @returns {Drawing}
 */
function denialTable(label, denials, withTenant) {
  const rows = denials.map((row) => {
    const why = row.reason === WOULD_DENY ? "would deny" : [h("code", {}, row.reason), h("span", { class: "muted" }, ` ${MEANINGS[row.reason] ?? ""}`)];
    return h(
      "tr",
      { key: `${row.bucket} ${row.reason}` },
      withTenant ? [h("th", { scope: "row" }, bucketAnchor(row.policy, row)), h("td", { class: "long" }, why)] : h("th", { scope: "row" }, why),
      h("td", { class: "n" }, exact(row.requests)),
      [row.first, row.last].map((minute) => h("td", { class: "window" }, utc(Date.parse(minute)))),
      !isOneRegion() && h("td", {}, row.regions.join(", ")),
    );
  });
  return table(label, [...(withTenant ? ["Tenant"] : []), "Reason", "Requests", "First (UTC)", "Last (UTC)", ...(isOneRegion() ? [] : ["Regions"])], rows, ["Requests"]);
}

/**
 * @param {Policy} policy
 * @param {Peak[]} busiest
 * @returns {Drawing}
 */
function peaks(policy, busiest) {
  if (busiest.length === 0) return undefined;
  const rows = busiest.map((peak) => {
    const { asked, limit, unit } = peak;
    const share = limit > 0 ? [gauge(asked, limit), h("b", {}, f.percent(asked, limit)), ` of ${exact(limit, unit)}`] : "Its limit is 0";
    return h(
      "tr",
      { key: peak.bucket },
      h("th", { scope: "row" }, bucketAnchor(policy.name, peak)),
      h("td", { class: "n" }, `${exact(asked, unit)} per ${peak.per}`),
      h("td", { class: "long used" }, share),
      h("td", { class: "window" }, utc(Date.parse(peak.at))),
    );
  });
  return h(
    "section",
    { key: "busiest" },
    h("h2", {}, "How much of the limit the busiest tenants ask for"),
    h("p", { class: "muted" }, "The most that each asked for in one period, whether or not it passed, against today's limit."),
    table("Busiest tenants", ["Tenant", "Asked for at most", "Of its limit", "Around (UTC)"], rows, ["Asked for at most"]),
  );
}
