/** What both kinds of middleware do about an answer. */

import type { Decision, Quorate } from "./client.js";

export const PROBLEM_TYPE = "application/problem+json";

/** A denial's body. It is for end users, so it names no policy, region or cause. */
export function problem({ status, headers, limits }: Decision): string {
  const has = (reason: string): boolean => limits.some((limit) => !limit.allowed && limit.reason === reason);
  let detail = "the limits cannot be checked";
  if (has("over_limit")) detail = "a limit is used up";
  if (has("suspended")) detail = "the account is suspended";
  const title = status === 429 ? "Too Many Requests" : "Service Unavailable";
  return JSON.stringify({ title, status, detail, retry_after: Number(headers["retry-after"]) || undefined });
}

/** Never rejects. Quorate refuses if the application has settled the request, and that stands. */
export function refund(quorate: Quorate, decision: Decision): Promise<boolean> {
  return quorate.refund(decision).catch(() => false);
}
