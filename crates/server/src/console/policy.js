// One policy: its guarantee, its traffic, whom it denies, and how much each region would admit in a partition.

import { h } from "./dom.js";
import { hottest, model, policyOf } from "./model.js";
import * as f from "./format.js";
import { badge, bar, bound, bucketName, empty, holds, isOneRegion, layoutChange, layoutWords, limitRate, limitWords, offeredWords, regionName, regionNames, runningMode, shares, silence, stale, sums, withoutWaiting } from "./parts.js";
import { chart } from "./chart.js";
import { policyDenials } from "./denials.js";
import { table } from "./office.js";
import { hotTable } from "./overview.js";
import { pauseSection } from "./pauses.js";

const PAUSES_SHOWN = 20;

export function policyView(name) {
  const policy = policyOf(name);
  if (!policy) return [h("h1", {}, name), empty("There is no such policy.", "It may have been removed: the events say when.")];
  const traffic = model.state.traffic?.[name];
  const limited = policy.rate !== undefined && policy.rate !== null;
  const hot = hottest(name);
  return [
    h(
      "div",
      { class: "section-head title" },
      h("h1", {}, policy.name),
      h("span", { class: `badge mode ${limited ? policy.mode : "plain"}` }, policy.mode),
      policy.shadow && badge("plain", "shadow", "It only counts"),
      h("span", { class: "muted" }, `${policy.domain} · ${policy.matches}`),
    ),
    limited && promise(policy),
    pauseSection(PAUSES_SHOWN, name),
    h(
      "section",
      { "aria-labelledby": "passes" },
      h("h2", { id: "passes" }, "What passes"),
      chart(name, limited ? limitRate(policy, traffic) : undefined, limited ? limitWords(policy, traffic) : ""),
    ),
    policyDenials(policy),
    limited && h("section", { "aria-labelledby": "shared" }, h("h2", { id: "shared" }, "How it is shared", runningMode(policy) !== "split" && stale() && h("small", { class: "muted" }, ` ${stale()}`)), sharedBars(policy, traffic)),
    limited && runningMode(policy) !== "split" && waiting(policy, traffic),
    limited && !isOneRegion() && policy.on_partition !== "local" && cutOff(policy, hot),
    h(
      "section",
      { "aria-labelledby": "hottest" },
      h("h2", { id: "hottest" }, "Hottest buckets"),
      hot.length ? hotTable(hot, false) : empty("No region lists a bucket of this policy among its busiest."),
    ),
  ];
}

function withoutPlan(policy) {
  return policy.customer_key ? " without a plan" : "";
}

function promise(policy) {
  const cut = {
    strict: "Never more than that, whatever is partitioned, restarted or lost. A region that is cut off goes on with its reserve.",
    approximate: "Never more than that. A region that is cut off goes on with its reserve and its part of the overshoot.",
    split: "Each region has a fixed part, and needs no word from the others.",
  }[runningMode(policy)];
  const unit = policy.unit ? "" : policy.cost ? ` of ${policy.cost}` : policy.holds === "burst" ? " tokens" : "";
  const chosen = {
    keep: policy.rate || policy.slides_over_ms ? `${cut} For an hour it also keeps a part of its lease (on_partition: keep).` : cut,
    local: "A region that is cut off serves the whole limit, less what it knows to be used (on_partition: local).",
  }[policy.on_partition];
  return h(
    "div",
    { class: "promise" },
    policy.shadow && h("p", {}, "A shadow lets every request pass. If it were enforced:"),
    h("p", {}, /\bT\b/.test(policy.guarantee) ? "In any window of T seconds all" : "All", " regions together admit at most ", h("b", {}, bound(policy.guarantee)), `${unit} for each bucket${withoutPlan(policy)}.`),
    offeredWords(policy).slice(1).map((words) => h("p", {}, words)),
    policy.customer_key && h("p", {}, "A customer may have a limit of its own."),
    policy.slides_over_ms && h("p", {}, `Each token counts for ${f.duration(policy.slides_over_ms)} after its use, and is then free in any region.`),
    policy.window_end_ms && h("p", { class: "window-end" }, `The running window ends at ${f.dateTime(policy.window_end_ms)}${policy.customer_key ? ", unless a customer has an anchor" : ""}.`),
    layoutChange(policy) && h("p", { class: "next-window" }, layoutWords(layoutChange(policy))),
    h("p", { class: "muted" }, chosen ?? cut, ` While its store is away a region ${{ allow: "lets everything through", allow_and_count: "lets everything through and charges it later", deny: "denies", local: "counts in memory" }[policy.on_store_failure]} (on_store_failure: ${policy.on_store_failure}).`),
  );
}

function sharedBars(policy, traffic) {
  const share = shares(policy, traffic);
  const first = bar(share, share.unit === "rate" ? "Rate" : holds(policy));
  if (share.unit !== "rate" || runningMode(policy) === "split" || !traffic?.books) {
    const whose = traffic?.books ? "the buckets with demand" : `each bucket${withoutPlan(policy)}`;
    return h("div", { class: "card" }, h("h3", {}, `${share.unit === "rate" ? "Rate" : holds(policy)} of ${whose}`), first);
  }
  const burst = shares({ ...policy, rate: 0 }, traffic);
  const of = share.buckets === undefined || share.buckets === null ? "the busiest buckets" : f.plural(share.buckets, "bucket");
  return h(
    "div",
    { class: "pair" },
    h("div", { class: "card" }, h("h3", {}, `Rate of ${of} with demand`), first),
    h("div", { class: "card" }, h("h3", {}, `Burst of ${of} with demand`), bar(burst, "Burst")),
  );
}

/** The last minute's decisions by region, and how many of them waited for a lease. */
function waiting(policy, traffic) {
  const row = (key, name, counts = {}, silent = false) =>
    h(
      "tr",
      { key, class: silent ? "silent" : "" },
      h("th", { scope: "row" }, name),
      h("td", { class: "n" }, withoutWaiting(counts)),
      h("td", { class: "n" }, f.count(counts.decisions ?? 0)),
      h("td", { class: "n" }, f.count(counts.waited ?? 0)),
    );
  const rows = regionNames().map((name) => row(name, regionName(name), traffic?.regions?.[name], !model.state.regions[name].reachable));
  const numeric = ["Without waiting", "Decisions", "Waited"];
  const usual = policy.shadow || policy.wait_ms === 0 ? "This policy lets no request wait." : `A request that finds too little in its region waits up to ${f.count(policy.wait_ms)} ms for a lease.`;
  const rule = policy.mode === "split" ? "Until the window ends, requests wait for leases as before." : usual;
  return h(
    "section",
    { "aria-labelledby": "waiting" },
    h("h2", { id: "waiting" }, "Decided without waiting"),
    h("p", { class: "muted" }, `${rule} In the last minute:`),
    table("Decisions of the last minute", ["Region", ...numeric], [...rows, row("*", "Together", sums(traffic))], numeric),
  );
}

/** Admissions in a partition for the hottest (or an unused) bucket: at once, during the lease, after it. */
function cutOff(policy, hot) {
  const bucket = hot[0];
  const later = policy.on_partition === "keep" && (policy.rate || policy.slides_over_ms) ? "Without its kept lease" : "From then on";
  return h(
    "section",
    { "aria-labelledby": "cutoff" },
    h("h2", { id: "cutoff" }, "If a region were cut off now"),
    h("p", { class: "muted" }, bucket ? ["it would still admit, of the hottest bucket ", h("b", {}, bucketName(policy.name, bucket)), ":"] : `it would still admit, of each bucket${withoutPlan(policy)}:`),
    h(
      "div",
      { class: "scroll", tabindex: "0", role: "region", "aria-label": "What each region would still admit" },
      h(
        "table",
        {},
        h(
          "thead",
          {},
          h("tr", {}, ["Region", "At once", "While its lease runs", later].map((text, i) => h("th", { scope: "col", class: i ? "n" : "" }, text))),
        ),
        h("tbody", {}, (bucket?.own ?? policy).parts.map((part) => cutOffRow(policy, part, bucket?.regions?.[part.region], Boolean(bucket)))),
      ),
    ),
  );
}

function cutOffRow(policy, part, hot, known) {
  const region = model.state.regions[part.region];
  const silent = region && !region.reachable;
  const level = hot?.level ?? undefined;
  const atOnce = level !== undefined ? f.tokens(level, policy.unit) : known ? `at most ${f.tokens(part.burst + part.overdraft, policy.unit)}` : f.tokens(part.burst + part.overdraft, policy.unit);
  const lease = hot?.lease;
  const flow = (rate, burst) => (policy.slides_over_ms ? `${f.tokens(burst + part.overdraft, policy.unit)} in any ${f.duration(policy.slides_over_ms)}` : f.microRate(rate, policy.unit));
  const leased = lease ? `${flow(lease.rate + part.rate, lease.burst + part.burst)} for ${f.duration(lease.left_ms)}` : "no lease";
  return h(
    "tr",
    { key: part.region, class: silent ? "silent" : "" },
    h("th", { scope: "row" }, regionName(part.region), silent && [" ", badge(silence().kind, `${silence().text} ${region.age_ms ? `for ${f.duration(region.age_ms)}` : ""}`)]),
    h("td", { class: "n" }, atOnce),
    h("td", { class: "n" }, leased),
    h("td", { class: "n" }, flow(part.rate, part.burst)),
  );
}
