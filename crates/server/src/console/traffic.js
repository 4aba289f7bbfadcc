// @ts-check
// What the regions' reports mean: which buckets matter most, what they leave out, and which denials are over.

import { model } from "./model.js";
import { Reading, policies } from "./office.js";
import { sums } from "./parts.js";

/**
 * Rates are in thousandths per second.
 * @typedef {{ policy: string, bucket?: string, admitted?: number, denied: number }} Hot Without `bucket`, it stands for those that no region lists.
 * @typedef {{ admitted: number, denied: number }} Counts
 * @typedef {{ now_ms: number, policies: (Counts & { name: string })[] }} Counters The requests since the daemon started.
 */

const COUNTERS_REFRESH_MS = 2_000;
/** Two readings that are further apart give no present rate. */
const COUNTERS_APART_MS = 40_000;
/** The daemon's advice is about the last ten seconds, and leases take a moment to return. */
const HEALING_MS = 20_000;

/** @type {Reading<Counters>} */
const counters = new Reading();
/** @type {(Counters | undefined)[]} The last two readings. */
let samples = [];

/**
 * Amounts of different policies cannot be compared. So the buckets that deny come first, and the policies take turns.
 * @param {string} [only] One policy.
 * @returns {Hot[]}
 */
export function hottest(only) {
  const placed = policies().flatMap(({ name }) => {
    if (only !== undefined && name !== only) return [];
    /** @type {Hot[]} The daemon has sorted them by demand. */
    const listed = (model.state.hottest ?? []).filter((/** @type {Hot} */ hot) => hot.policy === name);
    const denying = [...listed.filter((hot) => hot.denied > 0), ...unlisted(name, listed)].sort((a, b) => b.denied - a.denied);
    return [denying, listed.filter((hot) => !(hot.denied > 0))].flatMap((list, tier) => list.map((hot, place) => ({ hot, tier, place })));
  });
  return placed.sort((a, b) => a.tier - b.tier || a.place - b.place).map(({ hot }) => hot);
}

/**
 * Regions list their buckets by tokens, so large amounts of another policy can crowd out one that denies.
 * @param {string} policy
 * @param {Hot[]} listed
 * @returns {Hot[]} One entry, if the listed buckets lack most of the policy's denials.
 */
function unlisted(policy, listed) {
  const traffic = model.state.traffic?.[policy];
  const { denied: all } = /** @type {Record<string, number>} */ (sums(traffic));
  const denied = listed.reduce((rest, hot) => rest - hot.denied, all);
  return traffic?.buckets !== listed.length && denied > all / 2 ? [{ policy, denied }] : [];
}

/**
 * @param {import("./office.js").Policy} policy
 * @returns {boolean} Whether it is a meter, of whose traffic the regions report nothing.
 */
export function isUnreported({ name, mode, keeps_usage: isCounted }) {
  return mode === "unlimited" && Boolean(isCounted) && !model.state.traffic?.[name];
}

/**
 * The requests that this daemon alone decides. Unlike the regions' reports, they include those of meters and paused buckets.
 * @param {string} policy
 * @returns {Counts | undefined} Their rates, once they are known.
 */
export function requestsHere(policy) {
  if (model.line === "live") counters.follow("v1/state", COUNTERS_REFRESH_MS);
  if (counters.value !== samples[1]) samples = [samples[1], counters.value];
  const [first, last] = samples.map((sample) => sample?.policies.find(({ name }) => name === policy));
  const ms = (samples[1]?.now_ms ?? 0) - (samples[0]?.now_ms ?? 0);
  if (!first || !last || ms <= 0 || ms > COUNTERS_APART_MS) return undefined;
  /** @type {(field: keyof Counts) => number} */
  const rate = (field) => (Math.max(0, last[field] - first[field]) * 1_000_000) / ms;
  return { admitted: rate("admitted"), denied: rate("denied") };
}

/** @returns {boolean} Whether a partition has just ended, which explains the denials for want of a lease. */
export function isHealing() {
  const { now_ms: now } = model.state;
  const contacts = /** @type {{ kind: string, at_ms: number }[]} */ (model.events).filter(({ kind }) => kind === "peer");
  return model.apartMs !== now && now - Math.max(model.apartMs, contacts.at(-1)?.at_ms ?? 0) < HEALING_MS;
}
