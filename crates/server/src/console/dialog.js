// @ts-check
// The dialog that confirms a change, and names the sums that it moves.

import { ask, draw, h } from "./dom.js";
import { watch } from "./model.js";
import { Mistyped } from "./money.js";
import { dismiss } from "./notice.js";

/**
 * @typedef {import("./office.js").Drawing} Drawing
 * @typedef {(name: string) => string} Typed A field's text, exactly as it was typed.
 * @typedef {object} Question
 * @property {string} title
 * @property {Drawing} text
 * @property {string} button
 * @property {"primary" | "danger"} [kind]
 * @property {Drawing} [fields]
 * @property {(typed: Typed) => (string | false | undefined)[]} [stakes] What the change gives or takes. It follows the fields and the page.
 * @property {(typed: Typed) => Promise<string | void>} [act] Makes the change, or resolves to why it was not made.
 */

/**
 * @param {Question} question
 * @returns {Promise<boolean>} Whether the change was confirmed and made.
 */
export async function confirm({ title, text, button, kind = "primary", fields, stakes = () => [], act = async () => {} }) {
  const sums = h("div", { class: "stakes", "aria-live": "polite" });
  const [problem, submit] = [h("p", { class: "problem", role: "alert" }), h("button", { type: "submit", class: kind }, button)];
  const form = h("form", { method: "dialog" }, h("p", {}, text), fields, sums, problem);
  /** @type {Typed} */
  const typed = (name) => form.elements.namedItem(name).value;
  const drawSums = () => {
    try {
      draw(sums, stakes(typed).map((line) => line && h("p", {}, line)));
    } catch (error) {
      if (!(error instanceof Mistyped)) throw error;
      draw(sums);
    }
  };
  form.oninput = form.onchange = drawSums;
  dismiss();
  drawSums();
  const unwatch = watch(drawSums);
  const isDone = await ask(title, (/** @type {(isDone: boolean) => void} */ done) => {
    form.onsubmit = async (/** @type {SubmitEvent} */ event) => {
      event.preventDefault();
      [submit.disabled, problem.textContent] = [true, ""];
      const wrong = await act(typed).catch((error) => (error instanceof Mistyped ? error.message : "no answer: look whether it has happened before you try again"));
      submit.disabled = false;
      if (wrong) draw(problem, wrong);
      else done(true);
    };
    form.append(h("div", { class: "buttons" }, h("button", { type: "button", class: "quiet", onclick: () => done(false) }, "Cancel"), submit));
    return form;
  });
  unwatch();
  return Boolean(isDone);
}

/** @returns {Drawing} */
export function reasonField() {
  return h("label", { key: "reason" }, "Reason, for the history", h("input", { name: "reason", autocomplete: "off", maxlength: "200" }));
}
