// The policy history: who changed what and why, and rollbacks.

import { h } from "./dom.js";
import { api, changed, model, reason } from "./model.js";
import * as f from "./format.js";
import { badge, empty, warningList } from "./parts.js";
import { confirm, reasonField } from "./dialog.js";
import { report } from "./notice.js";
import { changeCard, confirmed, impactNote, stakesOf, warningsOf } from "./differences.js";

const SHOWN_MAX = 10;
const RETRY_MS = 2_000;

let loaded;
/** The version in force when the history was last requested. */
let requested;
let problem;
/** The version whose differences are shown, with those differences. */
let opened;

export function historyView() {
  if (requested !== model.state.policies_version) load();
  return [
    h("div", { class: "section-head title" }, h("h1", {}, "Policy history"), loaded && h("span", { class: "muted" }, `version ${loaded.version} is in force`)),
    problem && h("p", { class: "note", role: "alert", key: "problem" }, problem),
    loaded && !loaded.oldest_version && empty("The history begins once every region is upgraded and reachable."),
    loaded?.oldest_version && h("div", { class: "changes history", key: "history" }, [...loaded.history, { version: loaded.oldest_version }].map(entryCard)),
  ];
}

/** Resolves to the response's JSON, or shows why there is none. */
async function request(path, options) {
  const answer = await api(`v1/policies/${path}`, options).catch(() => undefined);
  problem = answer?.ok ? undefined : answer ? reason(answer) : "The daemon does not answer.";
  return answer?.ok ? answer.json : undefined;
}

async function load() {
  requested = model.state.policies_version;
  const fresh = await request("history");
  if (!fresh?.oldest_version) setTimeout(() => (requested = undefined), RETRY_MS);
  loaded = fresh ?? loaded;
  changed();
}

function entryCard(entry, index) {
  const { version } = entry;
  const isOpen = opened?.version === version;
  const kinds = [["ok", "new", entry.added], ["warn", "changed", entry.changed], ["bad", "removed", entry.removed]].filter(([, , list]) => list?.length);
  return h(
    "article",
    { class: "card", key: version, "aria-label": `Version ${version}` },
    h("h2", {}, `Version ${version} `, entry.restores && badge("plain", `rollback to ${entry.restores}`)),
    entry.at && h("p", { class: "muted" }, h("time", { datetime: entry.at }, f.dateTime(entry.at)), ` by ${entry.by} via ${entry.region}`),
    h("p", {}, entry.added ? entry.reason || "No reason was given." : "The oldest version that is kept."),
    kinds.map(([level, kind, list]) => h("p", { key: kind }, badge(level, kind), " ", names(list))),
    h(
      "div",
      { class: "buttons" },
      kinds.length > 0 && h("button", { class: "quiet", "aria-expanded": String(isOpen), onclick: () => toggle(version) }, `Differences of version ${version}`),
      index > 0 && model.mayChange && h("button", { class: "quiet", onclick: () => rollBack(version) }, `Roll back to version ${version}…`),
    ),
    isOpen && h("div", { class: "changes" }, opened.changes.map(changeCard)),
  );
}

function names(list) {
  return list.slice(0, SHOWN_MAX).join(", ") + (list.length > SHOWN_MAX ? ` and ${list.length - SHOWN_MAX} more` : "");
}

async function toggle(version) {
  opened = opened?.version === version ? undefined : await request(`history/${version}`);
  changed();
}

async function rollBack(version) {
  const plan = await request(`rollback/${version}?dry_run=1`, { method: "POST" });
  changed();
  if (!plan) return;
  const effects = (plan.changes ?? []).map((change) => `${!change.before ? "adds" : !change.after ? "removes" : "changes"} ${change.name}`);
  const act = async (typed) => {
    const { query, headers } = confirmed(plan, typed("reason"));
    const answer = await api(`v1/policies/rollback/${version}?${query}`, { method: "POST", headers });
    if (!answer.ok) return `${reason(answer)}${[409, 412].includes(answer.status) ? ". Cancel, and begin again to see what it would change now." : ""}`;
    return report(`Policies version ${answer.json.version} is in force.`, warningsOf(answer.json));
  };
  const text = `In every region, this ${names(effects) || "changes nothing"}.${stakesOf(plan).length > 0 ? " That changes what customers pay or have paid for." : ""}`;
  await confirm({ title: `Roll back to version ${version}`, text, button: "Roll back", kind: "danger", fields: [warningList(warningsOf(plan)), ...(plan.changes ?? []).slice(0, SHOWN_MAX).map(impactNote), reasonField()], act });
}
