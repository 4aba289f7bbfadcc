// The overview: the regions, and how each policy's limit is shared and used. With one region nothing is shared,
// and customers come first.

import { h } from "./dom.js";
import { api, hottest, model, policyOf, reason, unitOf } from "./model.js";
import * as f from "./format.js";
import { badge, bar, bucketAnchor, busiest, deniedTitle, empty, health, isOneRegion, limitRate, limitWords, offeredWords, onPartition, policyLink, regionName, regionNames, runningMode, shares, stale, sums, total, withoutWaiting } from "./parts.js";
import { sparkline } from "./chart.js";
import { confirm } from "./dialog.js";
import { report } from "./notice.js";
import { finder } from "./customers.js";
import { rankings } from "./matches.js";
import { pauseSection, pausesOf } from "./pauses.js";

/** The most policies drawn at once. */
const SHOWN = 60;
const BUCKETS_SHOWN = 8;
let filter = "";
let redraw = () => {};

export function overview(again) {
  redraw = again;
  const { regions, policies } = model.state;
  const hasCustomers = isOneRegion() && policies.some((policy) => policy.customer_key);
  return [
    h("h1", { class: "unseen" }, "Overview"),
    hasCustomers && finder(),
    h(
      "section",
      { "aria-labelledby": "regions", key: "regions" },
      h("h2", { id: "regions" }, Object.keys(regions ?? {}).length === 1 ? "Region" : "Regions"),
      h("div", { class: "regions" }, Object.entries(regions ?? {}).map(([name, region]) => regionCard(name, region))),
    ),
    pauseSection(BUCKETS_SHOWN),
    hasCustomers && rankings(),
    h("section", { "aria-labelledby": "policies", key: "policies" }, policiesHead(policies), policyCards(policies)),
    hotSection(),
  ];
}

function regionCard(name, region) {
  const is = health(name, region);
  const said = region.said ?? {};
  const totals = total(Object.values(model.state.traffic ?? {}).map((traffic) => traffic.regions?.[name] ?? {}));
  const passed = region.requests ?? { admitted: 0, denied: 0 };
  const lawful = passed.denied * totals.lawfulShare;
  const store = said.store ?? {};
  const silent = !region.reachable;
  const hasPeers = Object.keys(model.state.regions).length > 1;
  const fact = (term, ...value) => h("div", {}, h("dt", {}, term), h("dd", {}, value));
  return h(
    "article",
    { class: `card region ${is.kind} ${silent ? "silent" : ""}`, key: name, "aria-label": `Region ${name}: ${is.text}`, "data-region": name, "data-health": is.text },
    h(
      "header",
      {},
      h("h3", {}, regionName(name)),
      hasPeers && region.role === "leader" && h("span", { class: "badge lead", title: "Its log is the cluster's" }, "Leader"),
      region.role === "learner" && badge("plain", "Learner", "Follows the log without a vote"),
      region.witness && badge("plain", "Witness", "Votes, has no part of any limit, and serves nobody"),
      region.standing === "leaving" && badge("warn", "Leaving"),
      hasPeers && region.me && h("span", { class: "badge plain" }, "You are here"),
    ),
    h("p", { class: "health" }, badge(is.kind, is.text), is.detail && h("span", { class: "muted" }, ` ${is.detail}`)),
    h(
      "dl",
      { class: hasPeers ? "facts" : "facts in-a-row" },
      hasPeers && fact("Round trip", region.me ? "here" : silent ? "–" : f.trip(region.rtt_us)),
      (!region.witness || store.kind === "redis") && fact("Store", storeWords(store)),
      !region.witness && [
        fact("Requests admitted", h("b", {}, f.rate(passed.admitted))),
        (totals.lawful_denied > 0 || !isOneRegion()) && fact(totals.lawful_denied > 0 ? "In the last minute" : "Decides without waiting", withoutWaiting(totals)),
        fact("Denied, by the policies", h("b", {}, f.rate(passed.denied - lawful))),
        fact("Denied, within the limit", h("b", { class: lawful > 0 ? "denies" : "" }, f.rate(lawful))),
      ],
    ),
    [...(store.away ?? []), ...(store.limitations ?? [])].map((limitation) => h("p", { class: "muted small limitation" }, badge("warn", "Redis"), ` ${limitation}`)),
    !silent && daemons(name, said, region.witness),
    model.mayChange &&
      region.role === "voter" &&
      region.reachable &&
      h("button", { class: "quiet", onclick: () => lead(name) }, "Make it the leader…"),
  );
}

function lead(region) {
  const act = async () => {
    const answer = await api(`v1/regions/${encodeURIComponent(region)}/lead`, { method: "POST" });
    if (!answer.ok) return reason(answer);
    return answer.json.done ? report(`${region} leads.`) : `waiting: ${answer.json.waits_for ?? "ask again"}`;
  };
  return confirm({ title: "Hand leadership over", text: [regionName(region), " is to lead. Leases go on; new ones wait for the moment that it takes."], button: "Hand over", act });
}

/** The member and its replicas. The card's rates are their sum. A standby lists them while it is in charge. */
function daemons(name, said, isStandby) {
  if (!said.replica_count) return "";
  const listed = [...(said.replicas ?? [])].sort((a, b) => a.ready - b.ready || a.name.localeCompare(b.name));
  const notReady = said.replica_count - said.replicas_ready;
  const unlisted = said.replica_count - listed.length;
  const row = (title, daemon, ...more) =>
    h(
      "li",
      {},
      h("b", {}, title),
      !daemon.ready && [" ", badge("warn", "not ready")],
      daemon.policies_version !== said.policies_version && [" ", badge("plain", `policies ${daemon.policies_version}`)],
      h("p", { class: "muted" }, [daemon.version, `up ${f.duration(daemon.uptime_s * 1000)}`, ...more].join(" · ")),
    );
  return h(
    "details",
    { class: "daemons", key: "daemons" },
    h(
      "summary",
      {},
      `${isStandby ? "In charge of" : "Sum of the member and"} ${f.plural(said.replica_count, "replica")}`,
      notReady > 0 && [" ", badge("warn", `${f.count(notReady)} not ready`)],
    ),
    h(
      "ul",
      { tabindex: "0", "aria-label": `Daemons of ${name}` },
      row(isStandby ? "Standby" : "Member", { ...said, ready: !said.not_ready?.length, uptime_s: said.uptime_ms / 1000 }),
      listed.map((replica) => row(replica.name, replica, `requests: ${f.count(replica.allowed_per_s)}/s allowed, ${f.count(replica.denied_per_s)}/s denied`)),
      unlisted > 0 && h("li", { class: "muted" }, `${f.count(unlisted)} more`),
    ),
  );
}

function storeWords(store) {
  if (!store.kind) return "–";
  const kind = store.kind === "redis" ? "Redis" : "in memory";
  if (!store.attached) return badge("bad", `${kind} away`);
  const trip = store.kind === "redis" ? ` · ${f.trip(store.rtt_us)}` : "";
  return [h("span", { title: store.address }, `${store.version ?? kind}${trip}`), store.evicts && [" ", badge("warn", "may evict keys")]];
}

function policiesHead(policies) {
  const version = model.state.policies_version;
  return h(
    "div",
    { class: "section-head" },
    h("h2", { id: "policies" }, "Policies"),
    h("span", { class: "muted" }, `version ${version}`),
    model.state.policies_settled ? "" : badge("warn", "settling", "Not every region goes by this version yet"),
    policies.length > 8 &&
      h("input", {
        type: "search",
        placeholder: "Filter",
        "aria-label": "Filter policies by name",
        oninput: (event) => {
          filter = event.target.value;
          redraw();
        },
      }),
  );
}

function policyCards(policies) {
  if (policies.length === 0) return empty("There are no policies.", "Requests match nothing, and go by `unmatched` in region.yaml.");
  const matching = policies.filter((policy) => policy.name.includes(filter) || policy.domain.includes(filter));
  const recent = new Set(model.frames.flatMap((frame) => Object.keys(frame.policies)));
  const [busy, idle] = [matching.filter(({ name }) => recent.has(name)), matching.filter(({ name }) => !recent.has(name))];
  const more = Math.max(0, busy.length - SHOWN) + Math.max(0, idle.length - SHOWN);
  return [
    h("div", { class: "policies" }, busy.slice(0, SHOWN).map(policyCard)),
    idle.length > 0 &&
      h(
        "div",
        { class: "card idle" },
        h("h3", { class: "muted" }, busy.length > 0 ? "Without demand in the last five minutes" : "No policy has had demand in the last five minutes"),
        h("ul", {}, idle.slice(0, SHOWN).map(idleRow)),
      ),
    more > 0 && h("p", { class: "muted" }, `${f.count(more)} more: filter by name.`),
  ];
}

function policyCard(policy) {
  const traffic = model.state.traffic?.[policy.name];
  const totals = sums(traffic);
  const limited = policy.rate !== undefined && policy.rate !== null;
  const limit = limited ? limitRate(policy, traffic) : undefined;
  const paused = pausesOf(policy.name).length;
  return h(
    "article",
    { class: `card policy ${isOneRegion() ? "unshared" : ""}`, key: policy.name, "aria-label": `Policy ${policy.name}` },
    h(
      "div",
      { class: "what" },
      h("h3", {}, h("a", { href: policyLink(policy.name) }, policy.name)),
      h(
        "p",
        {},
        h("span", { class: `badge mode ${limited ? policy.mode : "plain"}` }, policy.mode),
        runningMode(policy) !== policy.mode && [" ", badge("plain", `${runningMode(policy)} until the window ends`)],
        policy.shadow && [" ", badge("plain", "shadow", "It only counts")],
        partitionBadge(policy),
        paused > 0 && [" ", badge("warn", `${f.count(paused)} paused`)],
        totals.fallbacks > 0 && [" ", badge("bad", `on_store_failure: ${policy.on_store_failure}`)],
      ),
      limited && offeredWords(policy).map((words) => h("p", { class: "limit-words" }, h("b", {}, words))),
      h("p", { class: "muted small" }, `${policy.domain} · ${policy.matches}`),
    ),
    !isOneRegion() &&
      h(
        "div",
        { class: `shared ${stale() && runningMode(policy) !== "split" ? "stale" : ""}` },
        h("h4", {}, limited ? shareTitle(policy, traffic) : "No limit", limited && runningMode(policy) !== "split" && stale() && ` (${stale()})`),
        limited && bar(shares(policy, traffic), `How ${policy.name} is shared`),
      ),
    h(
      "div",
      { class: "passes" },
      h(
        "div",
        { class: "now" },
        h("span", {}, "admits ", h("b", {}, f.rate(totals.admitted, policy.unit)), !policy.unit && policy.cost && ` ${policy.cost}`, unheard()),
        denials(policy, totals),
      ),
      sparkline(policy.name, limit),
      h("p", { class: "muted small" }, "last 5 min", limited && limitWords(policy, traffic) && ` · ${limitWords(policy, traffic)}`),
      limited && lastMinute(policy, totals),
      limited && busiestWords(policy),
    ),
  );
}

function partitionBadge(policy) {
  const chosen = onPartition(policy);
  const effects = { reserve: "serves only a small part of the limit", keep: "keeps a part of its lease for an hour", local: "serves the whole limit" };
  return chosen && !isOneRegion() && [" ", badge("plain", `on_partition: ${chosen}`, `A region that is cut off ${effects[chosen]}`)];
}

function deniesVerb(policy) {
  return policy.shadow ? "would deny" : "denies";
}

/** Only those that a fault has caused are red. The others have one rate: over the limit, paused, suspended or yielded. */
function denials(policy, { denied, lawfulShare }) {
  const [lawful, verb] = [denied * lawfulShare, `${deniesVerb(policy)} `];
  return h(
    "span",
    { class: "denials" },
    lawful > 0 && h("span", { class: "denies" }, verb, h("b", {}, f.rate(lawful, policy.unit)), " within the limit"),
    h("span", { class: "muted" }, lawful > 0 ? "and " : verb, h("b", {}, f.rate(denied - lawful, policy.unit)), lawful > 0 && " by its rules"),
  );
}

function lastMinute(policy, totals) {
  const hasDenied = totals.lawful_denied > 0;
  if (!hasDenied && (isOneRegion() || runningMode(policy) === "split" || totals.decisions === 0)) return "";
  return h("p", { class: "small" }, withoutWaiting(totals), h("span", { class: "muted" }, hasDenied ? " in the last minute" : " decided without waiting"));
}

function busiestWords(policy) {
  const found = busiest(policy);
  if (!found) return "";
  const [{ admitted, denied }, percent] = [found.bucket, Math.round(found.part * 100)];
  const passes = percent > 100 ? `admits ${f.rate(admitted, policy.unit)}, out of its burst` : `uses ${percent}% of its rate`;
  const words = denied > 0 ? `${deniesVerb(policy)} ${f.rate(denied, policy.unit)}` : passes;
  return h("p", { class: "small busiest" }, bucketAnchor(policy.name, found.bucket), h("span", { class: "muted" }, ` ${words}`));
}

/** A policy without demand: one line. */
function idleRow(policy) {
  const limited = policy.rate !== undefined && policy.rate !== null;
  return h(
    "li",
    { key: policy.name },
    h("a", { href: policyLink(policy.name) }, policy.name),
    h("span", { class: `badge mode ${limited ? policy.mode : "plain"}` }, policy.mode),
    policy.shadow && badge("plain", "shadow", "It only counts"),
    partitionBadge(policy),
    h("span", {}, limited ? offeredWords(policy).join(" · ") : ""),
    h("span", { class: "muted small" }, `${policy.domain} · ${policy.matches}`),
  );
}

/** Regions whose traffic is missing from the totals. */
function unheard() {
  const away = Object.entries(model.state.regions ?? {}).filter(([, region]) => !region.reachable).map(([name]) => name);
  return away.length > 0 && h("span", { class: "muted small unheard" }, ` without ${away.join(", ")}`);
}

function shareTitle(policy, traffic) {
  const buckets = traffic?.buckets;
  if (!traffic?.books) return policy.customer_key ? "Each bucket without a plan" : "Each bucket";
  if (buckets === 1) return "The one bucket with demand";
  return buckets > 1 ? `${buckets} buckets with demand` : "The busiest buckets";
}

function hotSection() {
  const hot = hottest();
  if (hot.length === 0) return "";
  return h(
    "section",
    { "aria-labelledby": "hottest" },
    h("h2", { id: "hottest" }, "Hottest buckets"),
    hotTable(hot.slice(0, BUCKETS_SHOWN)),
  );
}

/** A table of buckets with their rates and remaining tokens by region. */
export function hotTable(hot, withPolicy = true) {
  const names = regionNames();
  const hasOwn = hot.some((bucket) => bucket.own);
  const areShadows = hot.every((bucket) => bucket.shadow);
  const paused = new Set(pausesOf().map((pause) => pause.bucket));
  const column = (text, props = {}) => h("th", { scope: "col", ...props }, text);
  return h(
    "div",
    { class: "scroll", tabindex: "0", role: "region", "aria-label": "Hottest buckets" },
    h(
      "table",
      {},
      h(
        "thead",
        {},
        h(
          "tr",
          {},
          column("Bucket"),
          withPolicy && column("Policy"),
          hasOwn && column("Limit", { class: "wide" }),
          column("Admitted", { class: "n" }),
          column(deniedTitle(areShadows), { class: "n" }),
          names.map((name) => h("th", { scope: "col", class: "n wide", key: name }, regionName(name), h("small", { class: "muted" }, " admits · left"))),
        ),
      ),
      h(
        "tbody",
        {},
        hot.map((bucket) =>
          h(
            "tr",
            { key: `${bucket.policy} ${bucket.bucket}` },
            h("th", { scope: "row" }, bucketAnchor(bucket.policy, bucket), paused.has(bucket.bucket) && [" ", badge("warn", "paused")]),
            withPolicy && h("td", {}, bucket.policy),
            hasOwn && h("td", { class: "wide" }, f.grouped((bucket.own ?? policyOf(bucket.policy))?.limit ?? "")),
            h("td", { class: "n" }, f.rate(bucket.admitted, unitOf(bucket.policy))),
            h("td", { class: "n" }, bucket.shadow && !areShadows && h("span", { class: "muted" }, "would deny "), f.rate(bucket.denied, unitOf(bucket.policy))),
            names.map((name) => {
              const part = bucket.regions?.[name];
              const silent = !model.state.regions[name].reachable;
              const left = part?.remaining ?? undefined;
              const words = part?.admitted === undefined || left === undefined ? "–" : `${f.rate(part.admitted, unitOf(bucket.policy))} · ${left < 2 ** 63 ? f.count(left, unitOf(bucket.policy)) : "no limit"}`;
              return h("td", { class: `n wide ${silent ? "silent" : ""}`, key: name }, words);
            }),
          ),
        ),
      ),
    ),
  );
}
