// @ts-check
// The dialog that refills a bucket, or sets what is left of it.

import { h } from "./dom.js";
import { api, reason } from "./model.js";
import { confirm } from "./dialog.js";
import { Mistyped, tokensOf, unitName } from "./money.js";
import { report } from "./notice.js";
import { field, sumText, valuesText } from "./office.js";

/**
 * @typedef {import("./office.js").Policy} Policy
 * @typedef {{ bucket: string, left: number | null, limit: number | null, paused_for_ms?: number | null }} View `left` is in micro-tokens.
 * @typedef {{ view: View, what: string, values?: [string, string][], recorded?: Record<string, string> }} Bucket
 *   `what` is only a label. The user has looked it up by `values`. `recorded` are those of its denials, which may be hashed or cut short.
 */

const MICRO = 1_000_000;

/**
 * A reset names its bucket by values. So it is sent only once the daemon has found the same bucket under them.
 * @param {Policy} policy
 * @param {Bucket} bucket The page keeps its `view` up to date.
 * @returns {Promise<boolean>}
 */
export function reset(policy, bucket) {
  const [path, known, offered] = [`v1/buckets/${encodeURIComponent(policy.name)}`, bucket.values, bucket.recorded];
  const hint = offered ? " Check its values: one that is hashed or cut short must be typed in full." : " Type its values to confirm it.";
  /** @type {(typed: import("./dialog.js").Typed) => number | undefined} */
  const leftOf = (typed) => {
    const left = typed("left").trim() ? tokensOf("Left", typed("left"), policy.unit) : undefined;
    if (left !== undefined && left < 0) throw new Mistyped("Left: is negative; write 0 or more");
    return left;
  };
  return confirm({
    title: "Reset a bucket",
    text: ["The bucket ", h("b", {}, bucket.what || bucket.view.bucket), " of ", h("b", {}, policy.name), " becomes full again in every region, unless you say what is to be left.", !known && policy.keys.length > 0 && hint],
    button: "Reset",
    kind: "danger",
    fields: [
      !known && policy.keys.map((key, at) => field(key, `key ${at}`, offered?.[key] ?? "", { required: true })),
      field(`Left, in ${unitName(policy)} (empty: all)`, "left", "", { inputmode: "decimal" }),
      field("Reason, for every region's log", "reason", "", { required: true, maxlength: "200" }),
    ],
    stakes: (typed) => stakes(policy, bucket.view, leftOf(typed)),
    act: async (typed) => {
      /** @type {[string, string][]} */
      const values = known ?? policy.keys.map((key, at) => [key, typed(`key ${at}`)]);
      const [left, which] = [leftOf(typed), new URLSearchParams(values)];
      const found = await api(`${path}?${which}`);
      if (!found.ok) return reason(found);
      if (found.json.bucket !== bucket.view.bucket) {
        return `Nothing was changed: ${valuesText(values)} is not the bucket on this page. ${known ? "Its window has ended: look it up again." : "Check the values, or look the bucket up if its window has ended."}`;
      }
      const body = JSON.stringify({ left, reason: typed("reason") });
      const answer = await api(`${path}/${left === undefined ? "reset" : "set"}?${which}`, { method: "POST", headers: { "content-type": "application/json" }, body });
      if (!answer.ok) return reason(answer);
      const late = answer.json.waits_for ?? [];
      const done = left === undefined ? `reset to ${sumText(found.json.limit, policy)}` : `set to ${sumText(left, policy)}`;
      return report(`The bucket ${valuesText(values)} of ${policy.name} was ${done}.`, late.length > 0 ? [`It is not yet applied in ${late.join(", ")}.`] : []);
    },
  });
}

/**
 * @param {Policy} policy
 * @param {View} view
 * @param {number | undefined} wanted What is to be left, if not all.
 * @returns {(string | false | undefined)[]}
 */
function stakes(policy, { left, limit, paused_for_ms: pause }, wanted) {
  const [now, then] = [left === null ? null : Math.floor(left / MICRO), wanted ?? limit ?? 0];
  const effects = [
    !now && policy.keeps_usage && "It also forgives any debt.",
    Boolean(pause) && (wanted === undefined ? "It ends the pause." : "The pause goes on: only a full reset ends it."),
    policy.prepaid && "To record a payment, a grant or a refund, use a top-up on the customer's page instead.",
  ];
  if (now === null) return [`This gives away up to ${sumText(then, policy)}. A region does not answer, so what is left now is not known.`, ...effects];
  const moved = `This ${then < now ? "takes away" : "gives away"} ${sumText(Math.abs(then - now), policy)}: what is left goes from ${sumText(now, policy)} to ${sumText(then, policy)}.`;
  return [then === now ? `What is left stays ${sumText(now, policy)}.` : moved, ...effects];
}
