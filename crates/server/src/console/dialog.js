// @ts-check
// The dialog that confirms a change.

import { ask, h } from "./dom.js";
import { Mistyped } from "./money.js";

/**
 * @typedef {import("./office.js").Drawing} Drawing
 * @typedef {(elements: HTMLFormControlsCollection, done: (value: unknown) => void) => Promise<string | void>} Act It resolves to what went wrong.
 */

/**
 * Asks for confirmation, makes the change and shows the result.
 * @param {string} title
 * @param {Drawing} text
 * @param {string} button
 * @param {Act} act
 * @param {Drawing} [fields]
 * @param {string} [kind]
 * @returns {Promise<unknown>}
 */
export function confirm(title, text, button, act, fields = [], kind = "primary") {
  return ask(title, (/** @type {(value: unknown) => void} */ done) => {
    const [problem, submit] = [h("p", { class: "problem", role: "alert" }), h("button", { type: "submit", class: kind }, button)];
    /** @param {SubmitEvent} event */
    const onsubmit = async (event) => {
      event.preventDefault();
      [submit.disabled, problem.textContent] = [true, ""];
      const { elements } = /** @type {HTMLFormElement} */ (event.target);
      const wrong = await act(elements, done).catch((error) => (error instanceof Mistyped ? error.message : "no answer: look whether it has happened before you try again"));
      [submit.disabled, problem.textContent] = [false, wrong ?? ""];
    };
    const cancel = h("button", { type: "button", class: "quiet", onclick: () => done(undefined) }, "Cancel");
    return h("form", { method: "dialog", onsubmit }, h("p", {}, text), fields, problem, h("div", { class: "buttons" }, cancel, submit));
  });
}
