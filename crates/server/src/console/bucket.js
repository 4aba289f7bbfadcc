// One bucket in every region.

import { h } from "./dom.js";
import { api, hottest, model, policyOf, reason } from "./model.js";
import * as f from "./format.js";
import { badge, bar, bucketLink, bucketName, empty, holds, ledgerShares, regionName, silence } from "./parts.js";
import { bucketDenials } from "./denials.js";
import { hotTable } from "./overview.js";
import { tenantTable } from "./tenants.js";
import { valuesText } from "./office.js";
import { pauseSection, pausesOf } from "./pauses.js";
import { reset } from "./reset.js";

const REFRESH_MS = 2_000;
const PAUSES_SHOWN = 100;
const MICRO = 1_000_000;
let redraw = () => {};
let chosen = "";
/** `{ path, policy, view, what, values, recorded, error }` of the bucket that is shown. */
let shown = {};
let timer;
/** The keys and values of the buckets that were looked up, by path. */
const lookedUp = new Map();

export function bucketView(again, policy, id) {
  redraw = again;
  const path = id && bucketPath(policy, id);
  if (path !== shown.path || policy !== shown.policy) {
    shown = { path, policy };
    chosen = policy ?? chosen;
    if (path) load(shown);
  }
  const record = id && policyOf(policy) ? bucketDenials(policyOf(policy), id) : undefined;
  [shown.values, shown.recorded] = [lookedUp.get(path), record?.values];
  shown.what = shown.values ? valuesText(shown.values) : record?.what || shown.view?.what || pausesOf(policy).find(({ bucket }) => bucket === id)?.what || shown.what;
  return [h("h1", {}, "Buckets"), form(policy), result(policy, id), shown.view && record?.section, !id && [pauseSection(PAUSES_SHOWN), hot()]];
}

function bucketPath(policy, id) {
  return `v1/buckets/${encodeURIComponent(policy)}/${encodeURIComponent(id)}`;
}

/** Stops polling while the view is hidden. */
export function leaveBucket() {
  clearTimeout(timer);
  shown = {};
}

function form(policy) {
  const policies = model.state.policies;
  const name = chosen || policy || policies[0]?.name || "";
  const known = policies.find((p) => p.name === name) ?? policies[0];
  return h(
    "form",
    { class: "card lookup", role: "search", "aria-label": "Look a bucket up", onsubmit: submit },
    h(
      "label",
      {},
      "Policy",
      h(
        "select",
        {
          name: "policy",
          onchange: (event) => {
            chosen = event.target.value;
            redraw();
          },
        },
        policies.map((p) => h("option", { value: p.name, key: p.name, selected: p.name === known?.name }, p.name)),
      ),
    ),
    (known?.keys ?? []).map((key, i) =>
      h(
        "label",
        { key: `${known.name} ${i} ${key}` },
        key,
        h("input", { name: `key ${i}`, required: true, autocomplete: "off", spellcheck: "false" }),
      ),
    ),
    h("button", { type: "submit", class: "primary" }, "Look up"),
  );
}

async function submit(event) {
  event.preventDefault();
  const name = event.target.elements.policy.value;
  const policy = policyOf(name);
  const pairs = (policy?.keys ?? []).map((key, i) => [key, event.target.elements[`key ${i}`]?.value ?? ""]);
  const query = new URLSearchParams(pairs);
  const answer = await api(`v1/buckets/${encodeURIComponent(name)}?${query}`).catch(() => undefined);
  if (answer?.ok) {
    lookedUp.set(bucketPath(name, answer.json.bucket), pairs);
    location.hash = bucketLink(name, answer.json.bucket);
  }
  shown.error = answer?.ok ? undefined : answer ? reason(answer) : "the daemon gives no answer";
  redraw();
}

async function load(bucket) {
  clearTimeout(timer);
  if (!document.hidden && model.state) {
    const answer = await api(bucket.path).catch(() => undefined);
    if (bucket !== shown) return;
    Object.assign(bucket, answer?.ok ? { view: answer.json, error: undefined } : { error: answer ? reason(answer) : "the daemon gives no answer" });
    redraw();
  }
  timer = setTimeout(() => bucket === shown && load(bucket), REFRESH_MS);
}

function result(policyName, id) {
  const { view, what, error } = shown;
  if (error) return h("p", { class: "problem", role: "alert" }, error);
  if (!id) return "";
  if (!view) return h("p", { class: "muted" }, "Asking every region…");
  const policy = policyOf(policyName);
  return h(
    "section",
    { "aria-labelledby": "bucket", class: "bucket-result" },
    h(
      "div",
      { class: "section-head" },
      h("h2", { id: "bucket" }, bucketName(policyName, { bucket: "Bucket", what })),
      h("span", { class: "muted" }, policyName),
      policy && h("span", { class: `badge mode ${policy.mode}` }, policy.mode),
      view.paused_for_ms && badge("warn", `paused for ${f.duration(view.paused_for_ms)}`),
      h("code", { class: "muted small" }, view.bucket),
      model.mayChange && policy && typeof view.limit === "number" && h("button", { class: "danger", onclick: () => reset(policy, shown) }, "Reset…"),
    ),
    h(
      "p",
      {},
      typeof view.left === "number" && [h("b", {}, f.tokens(view.left, view.unit)), " left in all regions together. "],
      view.slides_over_ms && `Each token counts for ${f.duration(view.slides_over_ms)} after its use. `,
      view.books?.added ? `Operators have ${view.books.added < 0 ? "taken from" : "added to"} this window: ${f.tokens(Math.abs(view.books.added), view.unit)}.` : "",
    ),
    view.books && ledger(view, policy),
    table(view),
    view.tenants && tenantTable(view.tenants, view.unit),
    h("p", { class: "muted small" }, "Refreshed every two seconds. Levels are what each region's own store says."),
  );
}

function ledger({ books: all, limit }, policy) {
  const bars = ["rate", "burst"].filter((unit) => all[`whole_${unit}`] > 0);
  return h(
    "div",
    { class: "pair" },
    bars.map((unit) => {
      const share = ledgerShares(all, unit, policy);
      const name = unit === "rate" ? "Rate" : holds(policy);
      // The ledger also has the overshoot, which nobody was sold.
      const size = unit === "burst" && typeof limit === "number" ? limit * MICRO : share.whole;
      const overshoot = policy?.mode === "approximate" && share.whole > size && h("span", { class: "muted" }, ` and an overshoot of up to ${share.show(share.whole - size)}`);
      return h("div", { class: "card", key: unit }, h("h3", {}, name, " ", h("b", {}, share.show(size)), overshoot), bar(share, name));
    }),
  );
}

function table(view) {
  const slides = Boolean(view.slides_over_ms);
  const head = ["Region", "Holds now", slides ? "In use" : "Refills by", "Reserve", "Lease"];
  const part = (burst, rate) => (slides ? f.tokens(burst, view.unit) : `${f.tokens(burst, view.unit)} + ${f.microRate(rate, view.unit)}`);
  const inUse = (region) => f.tokens(region.cap - region.level, view.unit) + (region.next_free_ms ? `, the next is free in ${f.duration(region.next_free_ms)}` : "");
  return h(
    "div",
    { class: "scroll", tabindex: "0", role: "region", "aria-label": "This bucket in every region" },
    h(
      "table",
      {},
      h("thead", {}, h("tr", {}, head.map((text, i) => h("th", { scope: "col", class: i ? "n" : "" }, text)))),
      h(
        "tbody",
        {},
        view.regions.map((region) => {
          const level = region.level ?? undefined;
          return h(
            "tr",
            { key: region.region, class: region.reachable ? "" : "silent" },
            h("th", { scope: "row" }, regionName(region.region), !region.reachable && [" ", badge(silence().kind, silence().text)]),
            h("td", { class: "n" }, level === undefined ? (region.reachable ? "no answer" : "not known") : `${f.tokens(slides ? Math.max(0, level) : level, view.unit)} of ${f.tokens(region.cap, view.unit)}`),
            h("td", { class: "n" }, level === undefined ? "–" : slides ? inUse(region) : f.microRate(region.rate, view.unit)),
            h("td", { class: "n" }, part(region.reserve_cap, region.reserve_rate)),
            h("td", { class: "n" }, region.lease ? `${part(region.lease.burst, region.lease.rate)} for ${f.duration(region.lease.left_ms)}` : "none"),
          );
        }),
        view.pool_level !== undefined &&
          view.pool_level !== null &&
          h(
            "tr",
            { key: "pool" },
            h("th", { scope: "row" }, "Free pool"),
            h("td", { class: "n" }, f.tokens(view.pool_level, view.unit)),
            h("td", { class: "n" }, slides ? "–" : f.microRate(Math.max(0, view.pool_rate ?? 0), view.unit)),
            h("td", { class: "n" }, "–"),
            h("td", { class: "n" }, "–"),
          ),
      ),
    ),
  );
}

function hot() {
  const all = hottest();
  return h(
    "section",
    { "aria-labelledby": "hottest" },
    h("h2", { id: "hottest" }, "Hottest buckets"),
    all.length ? hotTable(all) : empty("No bucket has had demand within the last minute.", "Send requests, or look one up above."),
  );
}
