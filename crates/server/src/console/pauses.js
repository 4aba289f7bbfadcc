// @ts-check
// The buckets that callers have paused.

import { h } from "./dom.js";
import { model } from "./model.js";
import * as f from "./format.js";
import { Reading, table } from "./office.js";

/** @typedef {{ policy: string, what: string, left_ms: number }} Pause */

const REFRESH_MS = 2_000;

/** @type {Reading<{ pauses: Pause[] }>} */
const reading = new Reading();

/** Every page calls this. So it also notices a token that is no longer valid, which an open stream outlives. */
export function followPauses() {
  if (model.line === "live") reading.follow("v1/pauses", REFRESH_MS);
}

/**
 * @param {string} [policy]
 * @returns {Pause[]}
 */
export function pausesOf(policy) {
  return (reading.value?.pauses ?? []).filter((pause) => policy === undefined || pause.policy === policy);
}

/**
 * @param {number} rowsMax
 * @param {string} [policy]
 * @returns {import("./office.js").Drawing}
 */
export function pauseSection(rowsMax, policy) {
  const all = pausesOf(policy);
  if (all.length === 0) return undefined;
  const rows = all.slice(0, rowsMax).map((pause) => {
    const link = h("a", { href: `#/buckets/${encodeURIComponent(pause.policy)}` }, "Look up");
    return h("tr", {}, h("th", { scope: "row", class: "bucket" }, pause.what), h("td", {}, pause.policy), h("td", { class: "n" }, f.duration(pause.left_ms)), h("td", { class: "n" }, link));
  });
  return h(
    "section",
    { key: "pauses" },
    h("h2", {}, "Paused buckets"),
    h("p", { class: "muted" }, "They deny every request, which the charts and the hottest buckets leave out. A reset ends a pause."),
    table("Paused buckets", ["Bucket", "Policy", "Ends in", "Actions"], rows, ["Ends in", "Actions"]),
    all.length > rowsMax && h("p", { class: "muted" }, `${f.count(all.length - rowsMax)} more: `, h("code", {}, "quorate bucket pauses"), " lists all."),
  );
}
