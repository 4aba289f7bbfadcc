// @ts-check
// What came of the user's last action. It stays on the screen until it is closed, or the user moves on.

import { h, say } from "./dom.js";
import { changed, model } from "./model.js";
import { warningList } from "./parts.js";

/** @type {{ text: string, warnings: string[], page: string } | undefined} */
let last;

/**
 * @param {string} text
 * @param {string[]} [warnings]
 */
export function report(text, warnings = []) {
  last = { text, warnings, page: location.hash };
  say([text, ...warnings].join(" "));
  changed();
}

export function dismiss() {
  last = undefined;
  changed();
}

/** @returns {import("./office.js").Drawing} */
export function notice() {
  if (last?.page !== location.hash || !model.state) last = undefined;
  return last && h("aside", { class: "notice", "aria-label": "Result" }, h("div", {}, h("p", {}, last.text), warningList(last.warnings)), h("button", { class: "quiet", onclick: dismiss }, "Close"));
}
