// The page shell: header, routing, and the banner for a lost connection.

import { announce, closeDialogs, draw, h } from "./dom.js";
import { hottest, model, start, watch, watchEvents } from "./model.js";
import * as f from "./format.js";
import { badge, isAlone, layoutWords, sentence, withholds } from "./parts.js";
import { notice } from "./notice.js";
import { overview } from "./overview.js";
import { policyView } from "./policy.js";
import { bucketView, leaveBucket } from "./bucket.js";
import { eventsView } from "./events.js";
import { accessButtons, signInForm } from "./access.js";
import { changeView, fillEditor } from "./change.js";
import { historyView } from "./history.js";
import { customersView } from "./customers.js";
import { usageView } from "./usage.js";

const VIEWS = [
  ["overview", "Overview"],
  ["buckets", "Buckets"],
  ["customers", "Customers"],
  ["usage", "Usage"],
  ["events", "Events"],
  ["history", "History"],
  ["change", "Change"],
];
/** The severity and title of the causes that are not just a warning of degradation. */
const DEGRADATIONS = { disk: ["bad", "Degraded"], enforcement: ["bad", "Degraded"], clock: ["bad", "Wrong time"], fail_open: ["warn", "Fails open"], policy_file: ["warn", "Policy file"] };
const THEMES = ["auto", "light", "dark"];

let view = "";

function route() {
  const [name = "", ...rest] = location.hash.replace(/^#\/?/, "").split("/").map(decode);
  return [name || "overview", ...rest];
}

function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

function page() {
  document.body.classList.toggle("lost", model.line === "lost");
  draw(document.getElementById("top"), head());
  draw(document.getElementById("notice"), notice());
  const main = document.getElementById("main");
  if (model.line === "locked") {
    const isNew = !main.querySelector(".sign-in");
    closeDialogs();
    draw(main, signInForm());
    if (isNew) main.querySelector("[name=token]").focus();
    return;
  }
  if (!model.state) {
    draw(main, h("div", { class: "empty" }, h("p", {}, model.line === "lost" ? `No connection: ${model.why || "the daemon gives no answer"}. Trying again…` : "Connecting…")));
    return;
  }
  draw(main, banners(), body());
  fillEditor();
}

function body() {
  const [name, ...rest] = route();
  switch (name) {
    case "policies":
      return policyView(rest[0]);
    case "buckets":
      return bucketView(page, rest[0], rest[1]);
    case "customers":
      return customersView(rest[0]);
    case "usage":
      return usageView();
    case "events":
      return eventsView(page);
    case "history":
      return historyView();
    case "change":
      return changeView(page);
    default:
      return overview(page);
  }
}

function head() {
  const [name] = route();
  const current = name === "policies" ? "overview" : name;
  return [
    h(
      "div",
      { class: "brand" },
      h("a", { href: "#/", class: "logo", "aria-label": "Quorate, overview" }, h("span", { class: "dot", "aria-hidden": "true" }), "Quorate"),
      model.state && h("span", { class: "cluster" }, model.state.cluster, h("span", { class: "muted" }, ` from ${model.state.region}`)),
    ),
    h(
      "nav",
      { "aria-label": "Views" },
      VIEWS.map(([id, title]) => h("a", { href: `#/${id === "overview" ? "" : id}`, key: id, "aria-current": id === current ? "page" : undefined }, title)),
    ),
    h("div", { class: "tools" }, lineBadge(), theme(), accessButtons()),
  ];
}

function lineBadge() {
  if (model.line === "live") return h("span", { class: "line ok", title: "Updates arrive every second" }, h("span", { class: "pulse", "aria-hidden": "true" }), "Live");
  return h("span", { class: "line bad" }, { lost: "Line lost", locked: "Signed out" }[model.line] ?? "Connecting");
}

function theme() {
  const now = document.documentElement.dataset.theme ?? "auto";
  const next = THEMES[(THEMES.indexOf(now) + 1) % THEMES.length];
  const names = { auto: "Auto", light: "Light", dark: "Dark" };
  return h("button", { class: "quiet", title: `Theme: ${names[now]}`, "aria-label": `Theme: ${names[now]}. Switch to ${names[next]}`, onclick: () => setTheme(next) }, { auto: "◐", light: "☀", dark: "☾" }[now]);
}

function setTheme(name) {
  if (name === "auto") delete document.documentElement.dataset.theme;
  else document.documentElement.dataset.theme = name;
  try {
    localStorage.setItem("theme", name);
  } catch {
    // Without storage, the theme lasts until the page closes.
  }
  page();
}

function banners() {
  const state = model.state;
  const all = [];
  const banner = (key, kind, title, text) => all.push(h("div", { class: `banner ${kind}`, key, "data-banner": key }, badge(kind, title), h("span", {}, text)));
  if (model.line === "lost") {
    banner("line", "bad", "Connection lost", `No word from the daemon in ${state.region} for ${f.duration(Date.now() - model.heard)}. What you see is as of ${f.clock(model.heard)}. Trying again…`);
  }
  const regions = Object.entries(state.regions ?? {});
  for (const { region, reason, detail } of state.lawful_denials ?? []) {
    banner(`denials-${region}-${reason}`, "bad", "Denied within the limit", sentence(detail));
  }
  contactBanners(banner, regions);
  for (const [name, region] of regions.filter(([, region]) => region.reachable && region.said?.store && region.said.store.kind && !region.said.store.attached)) {
    banner(`store-${name}`, "bad", "Store away", `${name}: ${region.said.store.why ?? "not attached"}. Requests there go by each policy's on_store_failure.`);
  }
  for (const [name, region] of regions.filter(([, region]) => region.reachable)) {
    const told = ["quorum", "peer", region.said?.store?.attached === false && "enforcement"];
    for (const { cause, detail } of (region.said?.degraded ?? []).filter(({ cause }) => !told.includes(cause))) {
      banner(`${cause}-${name}`, ...(DEGRADATIONS[cause] ?? ["warn", "Degraded"]), sentence(`${name}: ${detail}`));
    }
  }
  if (state.withheld?.length > 0) {
    const shown = state.withheld.slice(0, 3);
    const more = state.withheld_count > shown.length ? ` ${f.count(state.withheld_count - shown.length)} more quotas do too.` : "";
    banner("withheld", "warn", "Withheld", `${shown.map(withholds).join(" ")}${more} See: quorate withheld give-back --help`);
  }
  for (const change of (state.layout_changes ?? []).filter((change) => change.waits_for.length > 0).slice(0, 3)) {
    banner(`layout-${change.policy}`, "warn", "Next window", layoutWords(change));
  }
  for (const { region, source, problem } of (state.gateways ?? []).filter((gateway) => gateway.problem)) {
    banner(`gateway-${region}-${source}`, "warn", "Gateway", sentence(`${region}: the newest configuration of ${source} is not in force: ${problem}`));
  }
  const others = regions.filter(([, region]) => region.reachable && !region.me).flatMap(([name, region]) => (region.said?.warnings ?? []).map((text) => `${name}: ${text}`));
  [...(state.warnings ?? []), ...others].forEach((text, at) => banner(`warning-${at}`, "warn", "Warning", sentence(text)));
  if (hottest().some((bucket) => bucket.books?.frozen)) {
    banner("books", "bad", "Books do not balance", "A bucket is frozen: nothing is lent from it. A person must look: see docs/runbooks.md.");
  }
  return all.length > 0 && h("div", { class: "banners", key: "banners", role: "region", "aria-label": "Warnings" }, all);
}

/** Who cannot reach whom, as far as this region can tell. */
function contactBanners(banner, regions) {
  const { region: here, raft } = model.state;
  const away = regions.filter(([, region]) => !region.reachable);
  const heard = ({ age_ms: age }) => (age === undefined || age === null ? "never heard" : `last heard ${f.duration(age)} ago`);
  const names = away.map(([name, region]) => `${name} (${heard(region)})`).join(", ");
  if (isAlone()) {
    banner("quorum", "bad", "No quorum", `This region cannot reach ${names}. Their customers may be served as usual: open the console there.`);
    return;
  }
  if (regions.some(([, region]) => region.me && region.said?.quorum === false)) {
    banner("quorum", "bad", "No quorum", "This region cannot take part in the cluster, and soon serves only what each policy’s on_partition allows.");
  } else if (!raft?.leader) {
    banner("leader", "warn", "No leader", "An election is under way: no new leases until it is over.");
  }
  if (away.length > 0) {
    banner("away", "bad", "Cut off", `${names} ${away.length === 1 ? "does" : "do"} not answer ${here}. Callers there may be denied: open the console there.`);
  }
}

function moved() {
  // A dialog acts on the page behind it.
  closeDialogs();
  const next = route()[0];
  if (next !== "buckets") leaveBucket();
  const other = next !== view;
  view = next;
  page();
  if (other) {
    scrollTo(0, 0);
    document.getElementById("main").focus({ preventScroll: true });
    const title = VIEWS.find(([id]) => id === next)?.[1] ?? route()[1] ?? "";
    document.title = `${title} · Quorate`;
  }
}

try {
  const kept = localStorage.getItem("theme");
  if (kept && kept !== "auto" && THEMES.includes(kept)) document.documentElement.dataset.theme = kept;
} catch {
  // Storage is blocked, so use the system's theme.
}
view = route()[0];
watch(page);
watchEvents((event) => {
  // Interrupt a screen reader only for warnings and errors.
  if (event.level !== "info") announce(event.text);
});
addEventListener("hashchange", moved);
// The fragment names the page, so following this link would leave it.
document.querySelector(".skip").onclick = (event) => {
  event.preventDefault();
  document.getElementById("main").focus();
};
page();
start();
