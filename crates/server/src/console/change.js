// Actions that change the cluster. Each needs "Allow changes" and a confirmation.

import { h } from "./dom.js";
import { api, model, reason } from "./model.js";
import { unlock } from "./access.js";
import { confirm, reasonField } from "./dialog.js";
import { report } from "./notice.js";
import { badge, bound } from "./parts.js";

let draft = { loaded: false };
let redraw = () => {};

/** The policy editor: edit, check, review the differences, apply. */
export function changeView(again) {
  redraw = again;
  if (!draft.loaded && !draft.loading) loadPolicies();
  return [
    h(
      "div",
      { class: "section-head title" },
      h("h1", {}, "Change policies"),
      draft.version && h("span", { class: "muted" }, `from version ${draft.version}`),
      draft.version && draft.version < model.state.policies_version && badge("warn", `version ${model.state.policies_version} is in force now`),
    ),
    !model.mayChange &&
      h("p", { class: "note" }, "Read-only: allow changes to check and apply. ", h("button", { class: "quiet", onclick: unlock }, "Allow changes…")),
    h("label", { class: "editor" }, h("span", {}, "Policy file (YAML)"), h("textarea", { id: "yaml", spellcheck: "false", rows: "22", readonly: !model.mayChange, oninput: edited })),
    h(
      "div",
      { class: "buttons" },
      h("button", { class: "quiet", onclick: loadPolicies }, "Start over from what is in force"),
      h("button", { class: "primary", disabled: !model.mayChange || draft.busy, onclick: check }, "Check and show what changes"),
    ),
    h("div", { id: "outcome", tabindex: "-1" }, outcome()),
  ];
}

function edited(event) {
  draft.text = event.target.value;
  if (draft.plan || draft.faults || draft.done) {
    draft = { ...draft, plan: undefined, faults: undefined, done: undefined };
    redraw();
  }
}

async function loadPolicies() {
  draft = { loading: true };
  const answer = await api("v1/policies").catch(() => undefined);
  draft = { loaded: Boolean(answer?.ok), version: Number(answer?.etag?.replaceAll('"', "")) || undefined, faults: answer?.ok ? undefined : ["the daemon gives no answer"] };
  draft.text = answer?.ok ? answer.text : "";
  const editor = document.getElementById("yaml");
  if (editor) editor.filled = false;
  redraw();
}

function put(yaml, parameters) {
  const headers = { "content-type": "application/yaml", "if-match": `"${draft.version}"` };
  return api(`v1/policies?${new URLSearchParams(parameters)}`, { method: "PUT", headers, body: yaml });
}

/** Whether a dry run has named money that the change puts at stake. */
export function risksMoney(plan) {
  return plan.money?.length > 0;
}

/** The query of a change whose dry run the user has confirmed. It accepts no money at stake that the user has not seen. */
export function confirmed(plan, why) {
  return { reason: why, ...(risksMoney(plan) && { max_at_stake: "any" }) };
}

async function check() {
  draft = { ...draft, busy: true, plan: undefined, faults: undefined, done: undefined };
  redraw();
  try {
    const yaml = document.getElementById("yaml").value;
    const answer = await put(yaml, { dry_run: 1 });
    if (answer.ok) draft = { ...draft, plan: { yaml, changes: [], ...answer.json } };
    else draft = { ...draft, faults: faults(answer) };
  } catch {
    draft = { ...draft, faults: ["the daemon gives no answer"] };
  }
  draft.busy = false;
  redraw();
  document.getElementById("outcome")?.focus();
}

function faults(answer) {
  const each = (answer.json?.errors ?? []).map((error) => error.detail);
  return each.length ? each : [reason(answer)];
}

async function apply() {
  const [checked, why] = [draft.plan, document.querySelector("#outcome input").value];
  const ask = (title, question, action) => confirm({ title, text: question, button: action, kind: "danger", fields: warningList(checked) });
  if (risksMoney(checked)) {
    if (!(await ask("Money is at stake", "This changes what customers have paid for. Apply it in every region?", "Apply"))) return;
  } else if (checked.large_removal && !(await ask("Remove policies", "Their limits will no longer apply in any region. Remove them?", "Remove"))) return;
  draft = { ...draft, busy: true };
  redraw();
  try {
    const answer = await put(checked.yaml, confirmed(checked, why));
    if (answer.ok) draft = { ...draft, plan: undefined, version: answer.json.version, done: answer.json.version };
    else draft = { ...draft, plan: undefined, faults: faults(answer) };
  } catch {
    draft = { ...draft, plan: undefined, faults: ["no answer: look at the version that is in force before you try again"] };
  }
  draft.busy = false;
  if (draft.done) report(`Policies version ${draft.done} is in force.`);
  redraw();
  document.getElementById("outcome")?.focus();
}

function outcome() {
  if (draft.busy) return h("p", { class: "muted" }, "Asking…");
  if (draft.done) return h("p", { class: "note good" }, badge("ok", "Applied"), ` Policies version ${draft.done} is in force.`);
  if (draft.faults) {
    return [
      h("h2", {}, draft.faults.length === 1 ? "One fault" : `${draft.faults.length} faults`),
      h("ul", { class: "faults", role: "alert" }, draft.faults.map((fault) => h("li", {}, faultText(fault)))),
    ];
  }
  if (draft.plan) return plan(draft.plan);
  return "";
}

/** Renders `policies:3:5: error; hint` with the location as a link into the editor. */
function faultText(fault) {
  const at = /^policies:(\d+):(\d+): /.exec(fault);
  if (!at) return fault;
  return [h("button", { class: "link", onclick: () => goTo(Number(at[1]), Number(at[2])) }, `line ${at[1]}, column ${at[2]}`), ` ${fault.slice(at[0].length)}`];
}

function goTo(line, column) {
  const editor = document.getElementById("yaml");
  const lines = editor.value.split("\n");
  const start = lines.slice(0, line - 1).reduce((sum, text) => sum + text.length + 1, 0) + column - 1;
  editor.focus();
  editor.setSelectionRange(start, start + Math.max(1, (lines[line - 1] ?? "").length - column + 1));
}

function plan({ version, changes, ...effects }) {
  if (changes.length === 0) return h("p", { class: "note" }, "It is valid, and the same as what is in force.");
  return [
    h("h2", {}, `Version ${version} would change ${changes.length === 1 ? "one policy" : `${changes.length} policies`}`),
    warningList(effects),
    h("div", { class: "changes" }, changes.map(changeCard)),
    reasonField(),
    h("div", { class: "buttons" }, h("button", { class: "primary", onclick: apply }, `Apply version ${version} in every region`)),
  ];
}

export function warningList({ large_removal, money: stakes = [], warnings = [] }) {
  return [...new Set([large_removal, ...stakes.map(({ text }) => text), ...warnings])].filter(Boolean).map((text) => h("p", { class: "warning" }, badge("warn", "Warning"), " ", text));
}

export function changeCard(change) {
  const before = fields(change.before);
  const after = fields(change.after);
  const how = !change.before ? ["ok", "new"] : !change.after ? ["bad", "removed"] : ["warn", "changed"];
  const keys = [...new Set([...before.keys(), ...after.keys()])].filter((key) => before.get(key) !== after.get(key));
  const rows = keys.map((key) => [key, before.get(key), after.get(key)]);
  if (change.guaranteed_before !== change.guarantees_after) rows.push(["at most, in T seconds", change.guaranteed_before && bound(change.guaranteed_before), change.guarantees_after && bound(change.guarantees_after)]);
  const cell = (kind, text) => h("td", { class: text === undefined || text === null ? "" : kind }, text === undefined || text === null ? "–" : [h("span", { class: "unseen" }, kind === "gone" ? "before: " : "after: "), text]);
  return h(
    "article",
    { class: "card change", key: change.name, "aria-label": `${change.name}: ${how[1]}` },
    h("h3", {}, change.name, " ", badge(how[0], how[1])),
    h(
      "table",
      {},
      h("thead", {}, h("tr", {}, ["Key", "Before", "After"].map((text) => h("th", { scope: "col" }, text)))),
      h("tbody", {}, rows.map(([key, old, now]) => h("tr", { key }, h("th", { scope: "row" }, key), cell("gone", old), cell("come", now)))),
    ),
  );
}

/** `{ a: b, c: { d: e } }` as keys and values, split at the outermost commas. */
export function fields(text) {
  const found = new Map();
  if (!text) return found;
  const inner = text.replace(/^\{ ?/, "").replace(/ ?\}$/, "");
  let depth = 0;
  let quoted = false;
  let start = 0;
  const add = (end) => {
    const field = inner.slice(start, end).trim();
    const colon = field.indexOf(":");
    if (colon > 0) found.set(field.slice(0, colon), field.slice(colon + 1).trim());
    start = end + 1;
  };
  for (let i = 0; i < inner.length; i++) {
    const c = inner[i];
    if (quoted) {
      if (c === "\\") i++;
      else if (c === '"') quoted = false;
    } else if (c === '"') quoted = true;
    else if (c === "{" || c === "[") depth++;
    else if (c === "}" || c === "]") depth--;
    else if (c === "," && depth === 0) add(i);
  }
  add(inner.length);
  return found;
}

/** Restores the editor's text, which survives a change of view. Call it after drawing the page. */
export function fillEditor() {
  const editor = document.getElementById("yaml");
  if (!editor || editor.filled || draft.text === undefined) return;
  editor.value = draft.text;
  editor.filled = true;
}

