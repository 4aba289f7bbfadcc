// @ts-check
// The buckets that callers have paused.

import { h } from "./dom.js";
import { model } from "./model.js";
import * as f from "./format.js";
import { Reading, table } from "./office.js";
import { bucketAnchor } from "./parts.js";

/** @typedef {{ policy: string, bucket: string, what: string, left_ms: number }} Pause */

const REFRESH_MS = 2_000;

/** @type {Reading<{ pauses: Pause[] }>} */
const reading = new Reading();

/**
 * @param {string} [policy]
 * @returns {Pause[]}
 */
export function pausesOf(policy) {
  if (model.line === "live") reading.follow("v1/pauses", REFRESH_MS);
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
  const rows = all.slice(0, rowsMax).map((pause) => h("tr", { key: pause.bucket }, h("th", { scope: "row" }, bucketAnchor(pause.policy, pause)), h("td", {}, pause.policy), h("td", { class: "n" }, f.duration(pause.left_ms))));
  return h(
    "section",
    { key: "pauses" },
    h("h2", {}, "Paused buckets"),
    h("p", { class: "muted" }, "They deny every request until the pause ends, or the bucket is reset."),
    table("Paused buckets", ["Bucket", "Policy", "Ends in"], rows, ["Ends in"]),
    all.length > rowsMax && h("p", { class: "muted" }, `${f.count(all.length - rowsMax)} more: `, h("code", {}, "quorate bucket pauses"), " lists all."),
  );
}
