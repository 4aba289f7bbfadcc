// Components that several views share.

import { h } from "./dom.js";
import { hottest, model, policyOf } from "./model.js";
import * as f from "./format.js";

/** Regions differ in shape as well as in colour. */
const SHAPES = ["●", "■", "▲", "◆", "▼", "★", "✚", "◗", "⬟"];

export function regionNames() {
  const serving = Object.entries(model.state?.regions ?? {}).filter(([, region]) => !region.witness);
  return serving.map(([name]) => name).sort();
}

/** Whether one region serves all callers. Then nothing is shared, and nothing can be cut off. */
export function isOneRegion() {
  return regionNames().length === 1;
}

export function regionIndex(name) {
  // Witnesses have no traffic, so they come after the serving regions.
  const at = regionNames().indexOf(name);
  return (at < 0 ? SHAPES.length - 1 : at) % SHAPES.length;
}

export function colour(name) {
  return `var(--region-${regionIndex(name)})`;
}

export function shape(name) {
  return h("span", { class: "shape", style: { color: colour(name) }, "aria-hidden": "true" }, SHAPES[regionIndex(name)]);
}

export function regionName(name) {
  return h("span", { class: "region-name" }, shape(name), " ", name);
}

/** A status label. `kind` is `ok`, `warn`, `bad` or `plain`. */
export function badge(kind, text, title) {
  const mark = { ok: "✓", warn: "!", bad: "✕" }[kind];
  return h("span", { class: `badge ${kind}`, title }, mark && h("span", { class: "mark", "aria-hidden": "true" }, mark), text);
}

/** Whether the region that serves this page has lost the majority. Those that it cannot hear may be well. */
export function isAlone() {
  const regions = Object.values(model.state.regions ?? {});
  return regions.some((region) => region.me && region.said?.quorum === false) && regions.some((region) => !region.reachable);
}

/** What can be said from here of a region that does not answer. */
export function silence() {
  return isAlone() ? { kind: "plain", text: "No answer" } : { kind: "bad", text: "Cut off" };
}

/** A daemon's sentence, with what it has in backticks as code. */
export function sentence(text) {
  return text.split("`").map((part, at) => (at % 2 === 1 ? h("code", {}, part) : part));
}

export function warningList(texts) {
  return texts.map((text) => h("p", { class: "warning" }, badge("warn", "Warning"), " ", sentence(text)));
}

/** A region's health: a label, a severity and the age of its last report. */
export function health(name, region) {
  if (!region.reachable) {
    const age = region.age_ms === undefined || region.age_ms === null ? "never heard" : `last heard ${f.duration(region.age_ms)} ago`;
    return { ...silence(), detail: age };
  }
  if (region.me && isAlone() && region.said.store?.attached) return { kind: "bad", text: "Cut off", detail: "reaches no majority" };
  if (!region.me && (region.age_ms === undefined || region.age_ms === null)) {
    return { kind: "plain", text: "Reachable", detail: "has not reported yet" };
  }
  if (region.said?.store && !region.said.store.attached) {
    return { kind: "bad", text: "Store away", detail: region.said.store.why ?? "not attached" };
  }
  if (region.said?.not_ready?.length) return { kind: "warn", text: "Not ready", detail: region.said.not_ready.join("; ") };
  const own = region.said?.degraded?.find(({ cause }) => cause === "disk" || cause === "enforcement");
  if (own) return { kind: "bad", text: "Degraded", detail: own.detail };
  if (region.said && region.said.quorum === false) return { kind: "bad", text: "No quorum", detail: "goes on with what it holds" };
  if (region.said?.degraded?.some(({ cause }) => cause === "policy_file")) return { kind: "warn", text: "Degraded", detail: "its policy file is not in force" };
  return { kind: "ok", text: "Healthy", detail: "" };
}

/** The policy's change of mode, reserve or weights that waits for the next window, if it has one. */
export function layoutChange(policy) {
  return model.state.layout_changes?.find((change) => change.policy === policy.name);
}

export function layoutWords({ policy, mode, from_ms: from, waits_for: awaited }) {
  const once = awaited.length > 0 ? `, once acknowledged by ${awaited.join(", ")}` : "";
  return `${policy} stays ${mode} with its former shares until its window ends. The new ones hold from ${f.dateTime(from)}${once}.`;
}

/** The mode by which the policy decides now. */
export function runningMode(policy) {
  return layoutChange(policy)?.mode ?? policy.mode;
}

/** Breaks a policy's limit into segments `[{ kind, region, value }]` and a total, in the policy's unit. */
export function shares(policy, traffic) {
  const books = traffic?.books;
  const unit = policy.rate > 0 ? "rate" : "burst";
  const show = shown(unit, policy);
  if (runningMode(policy) === "split") {
    const segments = policy.parts.map((part) => ({ kind: "part", region: part.region, value: part[unit] }));
    return { unit, show, whole: policy[unit], segments, buckets: 1 };
  }
  if (books) return { ...ledgerShares(books, unit, policy), show, buckets: traffic.buckets };
  const reserved = policy.parts.reduce((sum, part) => sum + part[unit] + (unit === "burst" ? part.overdraft : 0), 0);
  const whole = policy[unit] + (unit === "burst" ? policy.overshoot : 0);
  const segments = [
    { kind: "reserve", value: reserved },
    { kind: "free", value: Math.max(0, whole - reserved) },
  ];
  return { unit, show, whole, segments, buckets: 0 };
}

/** Formats a policy's `rate` or `burst`. */
function shown(unit, policy) {
  return (micro) => (unit === "rate" ? f.microRate : f.tokens)(micro, policy?.unit);
}

/** Like `shares`, for a bucket's ledger. */
export function ledgerShares(books, unit, policy) {
  const segments = [
    { kind: "reserve", value: books[`reserved_${unit}`] },
    ...books.lent.filter((lent) => lent[unit] > 0).map((lent) => ({ kind: "lease", region: lent.region, value: lent[unit] })),
    { kind: "free", value: Math.max(0, books[`free_${unit}`]) },
  ];
  const show = shown(unit, policy);
  return { unit, show, whole: books[`whole_${unit}`], segments, frozen: books.frozen, over: Math.max(0, -books[`free_${unit}`]) };
}

const KINDS = { reserve: "reserve", lease: "lease", free: "free pool", part: "part" };

/** A stacked bar with a text legend below it. */
export function bar({ whole, segments, show, over, frozen }, label) {
  const total = Math.max(whole, segments.reduce((sum, segment) => sum + segment.value, 0), 1);
  const named = (segment) => (segment.region ? `${segment.region} ${segment.kind === "part" ? "" : "lease "}`.trim() : KINDS[segment.kind]);
  const words = segments.map((segment) => `${named(segment)} ${show(segment.value)}`).join(", ");
  return h(
    "div",
    { class: "share" },
    h(
      "div",
      { class: "bar", role: "img", "aria-label": `${label}: ${words} of ${show(whole)}` },
      segments
        .filter((segment) => segment.value > 0)
        .map((segment) =>
          h(
            "span",
            {
              class: `segment ${segment.kind}`,
              key: `${segment.kind}-${segment.region ?? ""}`,
              title: `${named(segment)}: ${show(segment.value)}`,
              style: { "flex-grow": String(segment.value / total), ...(segment.region && { "--colour": colour(segment.region) }) },
            },
            segment.region ? SHAPES[regionIndex(segment.region)] : "",
          ),
        ),
    ),
    h(
      "ul",
      { class: "legend" },
      segments
        .filter((segment) => segment.value > 0 || segment.kind !== "part")
        .map((segment) =>
          h(
            "li",
            { key: `${segment.kind}-${segment.region ?? ""}` },
            segment.region ? shape(segment.region) : h("span", { class: `swatch ${segment.kind}`, "aria-hidden": "true" }),
            ` ${segment.region ?? KINDS[segment.kind]} `,
            h("b", {}, show(segment.value)),
          ),
        ),
      over > 0 && h("li", { key: "over" }, badge("warn", `${show(over)} lent above it, until leases end`)),
      frozen && h("li", { key: "frozen" }, badge("bad", "frozen: the ledger does not balance")),
    ),
  );
}

/** The traffic of all reporting regions: rates in thousandths of a token per second, and the last minute's decisions. */
export function sums(traffic) {
  return total(Object.entries(traffic?.regions ?? {}).filter(([name]) => model.state.regions?.[name]?.reachable).map(([, rate]) => rate));
}

/** The sum of these rates. `lawfulShare` is the part of `denied` that a fault has caused. */
export function total(rates) {
  const sum = (value) => rates.reduce((all, rate) => all + (value(rate) ?? 0), 0);
  const fields = ["admitted", "denied", "fallbacks", "decisions", "waited", "lawful_denied"].map((field) => [field, sum((rate) => rate[field])]);
  const [lawful, denied] = [sum((rate) => (rate.denied ?? 0) * lawfulShare(rate.recent)), sum((rate) => rate.denied)];
  return { ...Object.fromEntries(fields), lawfulShare: denied > 0 ? lawful / denied : 0 };
}

function lawfulShare(recent) {
  if (!recent) return 0;
  const lawful = recent.no_lease + recent.withheld + recent.store_unavailable + recent.too_many_buckets;
  return lawful / (lawful + recent.over_limit);
}

/**
 * The share of the last minute's decisions that did not wait for a lease. A quick denial within the limit is no
 * success, so their number takes its place.
 */
export function withoutWaiting({ decisions = 0, waited = 0, lawful_denied: denied = 0 }) {
  const title = `${f.count(waited)} of ${f.plural(decisions, "decision")} had to wait in the last minute`;
  if (denied > 0) return h("b", { class: "denies", title }, `${f.plural(denied, "request")} denied within the limit`);
  return h("b", { class: "without-waiting", title }, f.percent(decisions - waited, decisions));
}

/** What a cut-off region does under the policy. `undefined` if a partition changes nothing. */
export function onPartition(policy) {
  if (policy.rate === undefined || policy.rate === null || runningMode(policy) === "split") return undefined;
  return policy.on_partition || undefined;
}

/**
 * The total limit of all active buckets, in milli-tokens per second; `undefined` if their count is unknown.
 */
export function limitRate(policy, traffic) {
  const buckets = traffic?.buckets ?? undefined;
  if (buckets === undefined) return undefined;
  if (policy.customer_key) return traffic.own_rates > 0 ? traffic.own_rates / 1000 : undefined;
  if (!(policy.rate > 0)) return undefined;
  return (policy.rate / 1000) * Math.max(1, buckets);
}

/** The limit that a policy states, and those of its plans. */
export function offeredWords(policy) {
  const plans = Object.entries(policy.plan_limits ?? {}).map(([plan, limit]) => `${plan}: ${f.grouped(limit)}`);
  const more = (policy.plans?.length ?? 0) - plans.length;
  return plans.length > 0 ? [`no plan: ${f.grouped(policy.limit)}`, ...plans, ...(more > 0 ? [f.plural(more, "more plan")] : [])] : [f.grouped(policy.limit)];
}

export function limitWords(policy, traffic) {
  if (policy.customer_key) {
    const sum = limitRate(policy, traffic);
    return sum ? `limit ${f.rate(sum, policy.unit)} for ${f.plural(traffic.buckets, "busy bucket")}` : "";
  }
  if (!(policy.rate > 0)) return "";
  if (!traffic) return `limit ${f.microRate(policy.rate, policy.unit)}`;
  const buckets = traffic.buckets ?? undefined;
  if (buckets === undefined) return `${f.microRate(policy.rate, policy.unit)} for each bucket (more of them than are followed)`;
  return buckets > 1 ? `limit ${f.microRate(policy.rate, policy.unit)} × ${buckets} buckets` : `limit ${f.microRate(policy.rate, policy.unit)}`;
}

/** A policy's busiest bucket and the fraction of the limit that it uses: `{ bucket, part }`. */
export function busiest(policy) {
  const [bucket] = hottest(policy.name);
  const { rate } = bucket?.own ?? policy;
  if (!bucket || !(rate > 0)) return undefined;
  return { bucket, part: bucket.admitted / (rate / 1000) };
}

/** What a policy's bucket holds: "Burst", "Quota" or "Permits". */
export function holds(policy) {
  return { quota: "Quota", permits: "Permits" }[policy?.holds] ?? "Burst";
}

/** The title of a policy's denials. A shadow denies nothing. */
export function deniedTitle(isShadow) {
  return isShadow ? "Would deny" : "Denied";
}

/** What a quota withholds, as a sentence. */
export function withholds({ policy, tokens, of, until_ms: until, calendar_until_ms: usual, has_customers: sold, causes, in_doubt: doubt, unit }) {
  const part = sold ? `every ${f.count(of, unit)} in a caller's limit` : `${f.count(of, unit)} from every caller`;
  const unknown = sold && until ? "a part of its customers' limits" : "what its callers had leased";
  const what = tokens > 0 ? `up to ${f.count(tokens, unit)} of ${part}` : unknown;
  const words = { restore: "a restore", change: "a change of its shares" };
  const why = causes.map(({ cause, region }) => words[cause] ?? `data loss in ${region}`).join(", ");
  if (doubt) {
    const lacking = `${f.count(doubt.tokens, unit)}${unit ? "" : " tokens"}`;
    const lack = doubt.buckets === 1 ? `1 bucket lacks ${lacking}` : `${f.count(doubt.buckets)} buckets lack ${lacking} together`;
    return `${policy}: ${lack}, after ${why}; see quorate audit.`;
  }
  const anchored = usual ? ` (with an anchor, at most until ${f.dateTime(until)})` : "";
  return `${policy} withholds ${what}${until ? ` until ${f.dateTime(usual ?? until)}${anchored}` : ""}, after ${why}.`;
}

/** The bound, as `100 + 10 T`. */
export function bound(text) {
  return (text ?? "").replace(/ T \/ 1 s\b/, " T");
}

/** A note on the age of this region's ledgers while they are not being updated; empty otherwise. */
export function stale() {
  const me = Object.values(model.state.regions ?? {}).find((region) => region.me);
  return me?.said?.quorum === false ? `as known here ${f.duration(model.state.raft?.age_ms ?? 0)} ago` : "";
}

export function policyLink(name) {
  return `#/policies/${encodeURIComponent(name)}`;
}

export function bucketLink(policy, id) {
  return `#/buckets/${encodeURIComponent(policy)}/${encodeURIComponent(id)}`;
}

/** Whose a bucket is. Its label `what` is only for reading: it may be cut short, hashed or ambiguous. */
export function bucketName(policy, { bucket, what }) {
  return what || (policyOf(policy)?.keys.length === 0 ? "(everybody)" : bucket);
}

/** A bucket's name, as a link to its page. */
export function bucketAnchor(policy, named) {
  return h("a", { href: bucketLink(policy, named.bucket), class: "bucket" }, bucketName(policy, named));
}

export function empty(text, more) {
  return h("div", { class: "empty" }, h("p", {}, text), more && h("p", { class: "muted" }, more));
}
