// @ts-check
// Who may read and change: the token, and the switch that allows changes.

import { h, say } from "./dom.js";
import { api, changed, model, reason, signIn, signOut } from "./model.js";
import { confirm } from "./dialog.js";

/** @typedef {import("./office.js").Drawing} Drawing */

/** @returns {Drawing} It stands in for any page, and that page follows. */
export function signInForm() {
  /** @param {SubmitEvent} event */
  const onsubmit = (event) => {
    event.preventDefault();
    signIn(String(new FormData(/** @type {HTMLFormElement} */ (event.target)).get("token")).trim());
  };
  return h(
    "form",
    { class: "card sign-in", key: "sign-in", onsubmit },
    h("h1", {}, "Sign in"),
    h("p", {}, "Enter the admin token, from the file that ", h("code", {}, "admin_token_file"), " names in region.yaml. The back office's token reads everything too, but changes only customers."),
    h("input", { autocomplete: "username", value: "quorate", hidden: true }),
    h("label", {}, "Token", h("input", { name: "token", type: "password", required: true, autocomplete: "current-password" })),
    h("p", { class: "problem", role: "alert" }, model.why),
    h("button", { type: "submit", class: "primary" }, "Sign in"),
    h("p", { class: "muted small" }, "This page forgets the token when you close or reload it."),
  );
}

/** @returns {Drawing} */
export function accessButtons() {
  if (!model.state) return "";
  return [
    model.mayChange ? h("button", { class: "quiet allowed", key: "lock", onclick: lock }, "Changes allowed · lock") : h("button", { class: "quiet", key: "lock", onclick: unlock }, "Allow changes…"),
    model.token && h("button", { class: "quiet", key: "sign-out", onclick: () => signOut("") }, "Sign out"),
  ];
}

/** @returns {Promise<unknown>} */
export function unlock() {
  const text = model.state.changes === "token" ? "This page will make changes with your token, until you lock it." : "This daemon has no admin token: whoever is on its machine may make changes.";
  const act = async () => {
    // Both tokens pass this dry run.
    const answer = await api("v1/customers?dry_run=1", { method: "POST", body: '{"customers": []}' });
    if (!answer.ok) return reason(answer);
    model.mayChange = true;
    say("Changes are allowed on this page.");
    return changed();
  };
  return confirm({ title: "Allow changes", text, button: "Allow changes", act });
}

function lock() {
  model.mayChange = false;
  say("This page is read-only again.");
  changed();
}
