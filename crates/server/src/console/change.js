// The policy editor: edit, check, review the differences, apply.

import { h } from "./dom.js";
import { api, model, reason } from "./model.js";
import { unlock } from "./access.js";
import { confirm, reasonField } from "./dialog.js";
import { changeCard, confirmed, stakesOf, warningsOf } from "./differences.js";
import { report } from "./notice.js";
import { badge, warningList } from "./parts.js";

const RETRY_MS = 2_000;

/** `base` is the text of `version`, from which the user's `text` began. */
let draft = {};
let loadDue = 0;
let redraw = () => {};

export function changeView(again) {
  redraw = again;
  const isBehind = !(draft.version >= model.state.policies_version);
  if (isBehind && draft.text === draft.base && !draft.busy && Date.now() >= loadDue) void load();
  return [
    h(
      "div",
      { class: "section-head title" },
      h("h1", {}, "Change policies"),
      draft.version && h("span", { class: "muted" }, `from version ${draft.version}`),
      draft.version && isBehind && badge("warn", `version ${model.state.policies_version} is in force now`),
    ),
    !model.mayChange &&
      h("p", { class: "note" }, "Read-only: allow changes to check and apply. ", h("button", { class: "quiet", onclick: unlock }, "Allow changes…")),
    h("label", { class: "editor" }, h("span", {}, "Policy file (YAML)"), h("textarea", { id: "yaml", spellcheck: "false", rows: "22", readonly: !model.mayChange || !draft.version || draft.busy, oninput: edited })),
    h(
      "div",
      { class: "buttons" },
      h("button", { class: "quiet", disabled: draft.busy, onclick: startOver }, "Start over from what is in force"),
      h("button", { class: "primary", disabled: !model.mayChange || !draft.version || draft.busy, onclick: check }, "Check and show what changes"),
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

/** Replaces the text with what is in force, unless the user types meanwhile. */
async function load() {
  const { text } = draft;
  loadDue = Infinity;
  const answer = await api("v1/policies").catch(() => undefined);
  loadDue = Date.now() + RETRY_MS;
  if (draft.text !== text) return;
  if (answer?.ok) {
    draft = { version: Number(/\d+/.exec(answer.headers.get("etag"))?.[0] ?? model.state?.policies_version), base: answer.text, text: answer.text };
    const editor = document.getElementById("yaml");
    if (editor) editor.filled = false;
  } else {
    draft = { ...draft, faults: [answer ? reason(answer) : "the daemon gives no answer"] };
  }
  redraw();
}

async function startOver() {
  if (draft.text === draft.base || (await confirm({ title: "Start over", text: "Your edits will be lost.", button: "Discard them", kind: "danger" }))) await load();
}

function put(yaml, { query, headers }) {
  return api(`v1/policies?${query}`, { method: "PUT", headers: { "content-type": "application/yaml", ...headers }, body: yaml });
}

/** A text that began from an earlier version undoes the later ones. */
function overtaken({ version }) {
  return version - 1 === draft.version ? [] : [`Your text began from version ${draft.version}, and version ${version - 1} is in force now. The differences include undoing what has changed since.`];
}

async function check() {
  draft = { ...draft, busy: true, plan: undefined, faults: undefined, done: undefined };
  redraw();
  try {
    const yaml = document.getElementById("yaml").value;
    const answer = await put(yaml, { query: "dry_run=1" });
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
  const fields = warningList([...overtaken(checked), ...warningsOf(checked)]);
  const [question] = [
    stakesOf(checked).length > 0 && { title: "Money is at stake", text: "This changes what customers pay or have paid for. Apply it in every region?", button: "Apply" },
    checked.large_removal && { title: "Remove policies", text: "Their limits will no longer apply in any region. Remove them?", button: "Remove" },
    overtaken(checked).length > 0 && { title: "Undo later changes", text: "Apply your text in every region?", button: "Apply" },
  ].filter(Boolean);
  if (question && !(await confirm({ ...question, kind: "danger", fields }))) return;
  draft = { ...draft, busy: true };
  redraw();
  try {
    const answer = await put(checked.yaml, confirmed(checked, why));
    if (answer.ok) draft = { version: answer.json.version, base: checked.yaml, text: checked.yaml, done: answer.json };
    else draft = { ...draft, plan: undefined, faults: [409, 412].includes(answer.status) ? [`${reason(answer)}. Your text is kept: check it again to see what it would change now.`] : faults(answer) };
  } catch {
    draft = { ...draft, plan: undefined, faults: ["no answer: look at the version that is in force before you try again"] };
  }
  draft.busy = false;
  if (draft.done) report(`Policies version ${draft.version} is in force.`);
  redraw();
  document.getElementById("outcome")?.focus();
}

function outcome() {
  if (draft.busy) return h("p", { class: "muted" }, "Asking…");
  if (draft.done) return [h("p", { class: "note good" }, badge("ok", "Applied"), ` Policies version ${draft.version} is in force.`), warningList(warningsOf(draft.done))];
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

function plan(checked) {
  const { version, changes } = checked;
  if (changes.length === 0) return h("p", { class: "note" }, "It is valid, and the same as what is in force.");
  return [
    h("h2", {}, `Version ${version} would change ${changes.length === 1 ? "one policy" : `${changes.length} policies`}`),
    warningList([...overtaken(checked), ...warningsOf(checked)]),
    h("div", { class: "changes" }, changes.map(changeCard)),
    reasonField(),
    h("div", { class: "buttons" }, h("button", { class: "primary", onclick: apply }, `Apply version ${version} in every region`)),
  ];
}

/** Restores the editor's text, which survives a change of view. Call it after drawing the page. */
export function fillEditor() {
  const editor = document.getElementById("yaml");
  if (!editor || editor.filled || draft.text === undefined) return;
  editor.value = draft.text;
  editor.filled = true;
}
