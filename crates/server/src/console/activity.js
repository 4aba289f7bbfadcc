// @ts-check
// A customer's balances, and its denials with their reasons.

import { h } from "./dom.js";
import * as f from "./format.js";
import { badge, empty, isOneRegion, regionName } from "./parts.js";
import { exact, gauge, policies, shortTime, table, utc, valuesText } from "./office.js";

/**
 * @typedef {import("./office.js").Drawing} Drawing
 * @typedef {import("./money.js").Unit} Unit
 * @typedef {{ amount: number, expires: string }} Expiring
 * @typedef {{ policy: string, values: Record<string, string>, limit: number, top_ups: number, used: number | null, remaining: number | null, debt: number | null, withheld?: number | null, held?: number | null, abandoned?: number | null, end: string | null, unit?: Unit, expiring?: Expiring[], expired?: number }} Balance
 * @typedef {{ minute: string, minutes: number, policy: string, reason: string, region: string, count: number, repeats: number, shared: boolean, cost: number | null, remaining: number | null, unit?: Unit }} Denial
 * @typedef {{ registered: boolean, balances: Balance[], denials: Denial[], denied_requests: number, from: string, incomplete: string[], history?: import("./terms.js").Change[] }} Activity
 * @typedef {Denial & { first: number, last: number }} Episode Its `cost` and `remaining` are those of its last denial.
 */

/** Earlier episodes are folded away. */
const EPISODES_SHOWN = 8;
const MINUTE_MS = 60_000;
/** A longer pause ends an episode. */
const PAUSE_MS = 10 * MINUTE_MS;
/** These reasons deny a request whatever it costs. */
const STOPS = ["suspended", "paused"];

/** @type {Record<string, string>} */
export const MEANINGS = {
  over_limit: "the cost did not fit its limit",
  yielded: "it left a shared limit to other classes or tenants",
  paused: "a caller had paused its limit",
  suspended: "it was suspended",
  no_lease: "our fault: its tokens did not reach the region in time",
  withheld: "our fault: its tokens count as spent after a loss of data",
  store_unavailable: "our fault: the region's Redis did not answer",
  too_many_buckets: "the region took no new buckets",
};

/** @type {Record<string, string>} Where a limit that is not the customer's own needs other words. */
const SHARED_MEANINGS = { over_limit: "the cost did not fit a limit that it shares", paused: "a caller had paused a limit that it shares", suspended: "another customer in its request was suspended" };

/**
 * @param {Activity} activity
 * @returns {Drawing}
 */
export function balanceCards({ balances, registered }) {
  const cards = [...balances].sort(byValues).map((balance) => balanceCard(balance, registered));
  return h("div", { class: balances.some(({ unit }) => unit) ? "balances money" : "balances" }, cards);
}

/**
 * Orders one policy's buckets, and leaves the policies in their order.
 * @param {Balance} a
 * @param {Balance} b
 * @returns {number}
 */
function byValues(a, b) {
  const [first, second] = [a, b].map(({ policy }) => policies().findIndex(({ name }) => name === policy));
  return first - second || JSON.stringify(a.values).localeCompare(JSON.stringify(b.values));
}

/**
 * @param {Balance} balance
 * @param {boolean} isRegistered
 * @returns {Drawing}
 */
function balanceCard({ policy, values, limit, top_ups: added, used, remaining, debt, withheld, held, abandoned, end, unit, expiring = [], expired = 0 }, isRegistered) {
  const name = [policy, valuesText(Object.entries(values))].join(" ").trim();
  const { holds, cost, prepaid } = policies().find((known) => known.name === policy) ?? {};
  /** @type {(...content: unknown[]) => Drawing} */
  const card = (...content) => h("article", { class: "card balance", key: name, "aria-label": `Balance of ${name}` }, h("h3", { class: "bucket" }, name), content);
  // A removed customer's limit is 0, so what it had paid for and spent would read as a debt.
  if (prepaid && !isRegistered) {
    const past = added > 0 && `It was topped up by ${exact(added, unit)}${used === null ? "" : `, and has used ${exact(used, unit)}`}. The rest works again once it is registered.`;
    return card(h("p", {}, "Only registered customers have credit."), h("p", { class: "muted small" }, past || (Boolean(used) && `It has used ${exact(used ?? 0, unit)}.`)));
  }
  const taken = remaining === null ? null : limit - remaining;
  const spent = used ?? taken;
  const size = h("b", {}, f.count(limit, unit));
  const verb = holds === "permits" ? " in use" : " used";
  const notes = [!unit && cost, holds === "burst" && "a burst, which refills", end && `until ${shortTime(end)} UTC`, added > 0 && `${exact(added, unit)} of it from top-ups`, expired > 0 && `${exact(expired, unit)} has expired`, abandoned && `${exact(abandoned, unit)} given back by estimates that lapsed`];
  const left = debt ? badge("bad", `owes ${exact(debt, unit)}`) : remaining === null ? "What is left is not known" : [h("b", {}, exact(remaining, unit)), ` of ${exact(limit, unit)} left`];
  return card(
    h("p", { class: "size" }, spent === null ? ["A limit of ", size] : [h("b", {}, f.count(spent, unit)), " of ", size, h("span", { class: "muted" }, verb)]),
    gauge(debt ? 1 : (taken ?? 0), debt ? 1 : limit),
    h("p", {}, left, withheld ? [" ", badge("warn", `${exact(withheld, unit)} withheld`)] : null, held ? [" ", badge("plain", `${exact(held, unit)} held by open estimates`)] : null),
    expiring.length > 0 && h("ul", { class: "expiring small", key: "expiring" }, expiring.map(({ amount, expires }) => h("li", {}, h("b", {}, exact(amount, unit)), ` expires on ${shortTime(expires)} UTC`))),
    h("p", { class: "muted small" }, notes.filter(Boolean).join(" · ")),
  );
}

/**
 * @param {Activity} activity
 * @returns {Drawing} The short answer, which fits the first screen of a phone.
 */
export function lastDenial({ denials }) {
  const all = episodes(denials);
  // Denials are counted by the minute, so any cause in the last one may have been the last. Those that stop every request come first.
  const last = all.filter((episode) => episode.last === all[0].last).sort((a, b) => Number(STOPS.includes(b.reason)) - Number(STOPS.includes(a.reason)));
  const causes = last.filter((episode, at) => at === last.findIndex(({ policy, reason }) => reason === episode.reason && (policy === episode.policy || reason === "suspended")));
  if (causes.length === 0) return undefined;
  const time = ["Last denied on ", h("b", {}, `${utc(all[0].last)} UTC`)];
  if (causes.length === 1) return h("p", { class: "last-denial", key: "last" }, time, " ", causeWords(causes[0]));
  return h("div", { class: "last-denial", key: "last" }, h("p", {}, time, `, for ${causes.length} reasons in that minute:`), h("ul", {}, causes.map((cause) => h("li", {}, causeWords(cause)))));
}

/**
 * @param {Denial} denial
 * @returns {Drawing}
 */
function causeWords(denial) {
  const { policy, reason, cost, remaining, unit } = denial;
  const amounts = cost !== null && remaining !== null && !STOPS.includes(reason) && [" It needed ", h("b", {}, exact(cost, unit)), ", with ", h("b", {}, exact(remaining, unit)), " left."];
  return ["by ", h("b", {}, policy), `: ${meaning(denial) ?? reason}.`, amounts];
}

/**
 * @param {Denial} denial
 * @returns {string | undefined}
 */
function meaning({ reason, shared }) {
  return (shared ? SHARED_MEANINGS[reason] : undefined) ?? MEANINGS[reason];
}

/**
 * @param {Activity} activity
 * @returns {Drawing}
 */
export function denialList({ denials, denied_requests: requests, from, incomplete }) {
  const all = episodes(denials);
  const [latest, earlier] = [all.slice(0, EPISODES_SHOWN), all.slice(EPISODES_SHOWN)];
  return [
    incomplete.length > 0 && h("p", { class: "note" }, `Denials in ${incomplete.join(", ")} may be missing.`),
    latest.length > 0 && h("p", { class: "muted denied-total", key: "total" }, `${exact(requests)} ${requests === 1 ? "request was" : "requests were"} denied since ${shortTime(from)} UTC.`, denials.some(({ repeats }) => repeats > 0) && " One that several limits denied is listed under each."),
    latest.length > 0 ? episodeTable("Denials, the newest first", latest) : empty(`No request was denied since ${shortTime(from)} UTC.`),
    earlier.length > 0 && h("details", { key: "earlier" }, h("summary", {}, `${exact(earlier.length)} more`), episodeTable("Earlier denials", earlier)),
  ];
}

/**
 * Joins the denials that have one cause and follow each other.
 * @param {Denial[]} denials The newest first.
 * @returns {Episode[]} The one that ended last comes first.
 */
function episodes(denials) {
  /** @type {Episode[]} */
  const all = [];
  /** @type {Map<string, Episode>} */
  const earliest = new Map();
  for (const denial of denials) {
    const { minute, minutes, policy, reason, region, count } = denial;
    const [first, cause] = [Date.parse(minute), `${policy} ${reason} ${region}`];
    const [last, later] = [first + (minutes - 1) * MINUTE_MS, earliest.get(cause)];
    if (later && later.first - last <= PAUSE_MS) {
      Object.assign(later, { first, last: Math.max(last, later.last), count: later.count + count });
    } else {
      const episode = { ...denial, first, last };
      earliest.set(cause, episode);
      all.push(episode);
    }
  }
  return all.sort((a, b) => b.last - a.last);
}

/**
 * @param {string} label
 * @param {Episode[]} list
 * @returns {Drawing}
 */
function episodeTable(label, list) {
  const rows = list.map((episode) => {
    const { first, last, policy, reason, region, count, shared, cost, remaining, unit } = episode;
    const [begin, end] = [utc(first), utc(last)];
    const until = first === last ? "" : ` to ${begin.slice(0, 10) === end.slice(0, 10) ? end.slice(11) : end}`;
    return h(
      "tr",
      { key: `${first} ${policy} ${reason} ${region}` },
      h("th", { scope: "row" }, begin, until),
      h("td", { class: "n" }, exact(count)),
      h("td", { class: "window" }, policy, shared && [" ", badge("plain", "shared", "This limit is not the customer's own")]),
      [cost, remaining].map((tokens) => h("td", { class: "n" }, tokens === null ? "–" : exact(tokens, unit))),
      h("td", { class: "long" }, h("code", {}, reason), h("span", { class: "muted" }, ` ${meaning(episode) ?? ""}`)),
      !isOneRegion() && h("td", {}, regionName(region)),
    );
  });
  return table(label, ["Time (UTC)", "Requests", "Policy", "Last cost", "Left then", "Reason", ...(isOneRegion() ? [] : ["Region"])], rows, ["Requests", "Last cost", "Left then"]);
}
