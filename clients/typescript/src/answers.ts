/** What both kinds of middleware do about an answer. */

import type { Decision } from "./client.js";

export const PROBLEM_TYPE = "application/problem+json";

/** The headers that describe one limit together. */
const TIGHTEST = ["limit", "remaining", "reset"].flatMap((name) => [`x-ratelimit-${name}`, `ratelimit-${name}`]);

/** What end users are told, by the reason of a denial. The first that applies counts. */
const DENIALS = [
  ["suspended", "the account is suspended"],
  ["over_limit", "a limit is used up"],
  ["paused", "requests are paused for now"],
  ["yielded", "a shared limit is busy"],
];

/** For each request, the decision with the tightest limit. */
const tightest = new WeakMap<object, Decision>();
/** The requests that some limit has denied, so that nothing was served. */
export const denied = new WeakSet<object>();

/**
 * The limit headers for all of a request's middlewares so far: of a denial, or else with the least left.
 * A header without a value is one that the tightest lacks, and that must not stay from another limit.
 */
export function tightestHeaders(request: object, decision: Decision): Record<string, string | undefined> {
  const other = tightest.get(request);
  const tighter = other && isTighter(other, decision) ? other : decision;
  tightest.set(request, tighter);
  if (!other) return decision.headers;
  const isDescribed = TIGHTEST.some((name) => name in tighter.headers);
  const stale = isDescribed ? TIGHTEST.map((name) => [name, undefined]) : [];
  return { ...decision.headers, ...Object.fromEntries(stale), ...tighter.headers };
}

function isTighter(one: Decision, other: Decision): boolean {
  if (one.allowed !== other.allowed) return other.allowed;
  const reset = ({ headers }: Decision): number => Number(headers["x-ratelimit-reset"] ?? headers["ratelimit-reset"]);
  return left(one) === left(other) ? reset(one) > reset(other) : left(one) < left(other);
}

/** While Redis is away, it may be unknown. */
function left({ headers, limits }: Decision): number {
  const known = limits.filter(({ reason }) => reason !== "store_unavailable");
  const told = headers["x-ratelimit-remaining"] ?? headers["ratelimit-remaining"];
  return Number(told ?? Math.min(...known.map(({ remaining }) => remaining ?? Infinity)));
}

/** A denial's body. It is for end users, so it names no region or cause, and only a policy that has `explain`. */
export function problem({ status, headers, limits, explanation }: Decision): string {
  const has = (reason: string): boolean => limits.some((limit) => !limit.allowed && limit.reason === reason);
  const detail = DENIALS.find(([reason]) => has(reason))?.[1] ?? "the limits cannot be checked";
  const title = status === 429 ? "Too Many Requests" : "Service Unavailable";
  const retry = Number(headers["retry-after"]) || undefined;
  return JSON.stringify({ title, status, detail, ...explanation, retry_after: retry });
}
