/** Settlements, refunds and reports: what they send, that they count once, and the warning if they fail. */

import { checkedCosts, encode, QuorateError, type Request } from "./bodies.js";
import type { Charge, Costs, Decision } from "./client.js";
import { lacksStore, type Answer, type Regions } from "./regions.js";

export interface Correction {
  path: "settle" | "report";
  body: Charge & { receipt?: string };
}

export interface Outcome {
  isConfirmed: boolean;
  /** Absent if an earlier call may have counted, so that nothing was sent. */
  answer?: Answer;
  /** It has failed, and another attempt could not count twice. */
  mayRetry?: boolean;
}

export type Warn = (message: string) => void;

/** By request, the settlement or refund that may have counted, although the region does not remember it. */
const unremembered = new WeakMap<object, { body: string; isConfirmed: boolean }>();

/** Replaces a decision's estimate. Without a receipt, it reports the difference. */
export function settlementOf(decision: Decision, costs: Costs): Correction {
  const { allowed, receipt, request } = decision;
  if (!allowed) throw new TypeError("a denied request has charged nothing; settle only allowed ones");
  costs = checkedCosts(costs);
  if (receipt) return { path: "settle", body: { receipt, costs } };
  const charged = (isCharged(decision) && request.costs) || {};
  const rest = mapCosts(costs, (cost, name) => cost - (charged[name] ?? 0));
  // A report has ids of its own, so the check's makes a second settlement harmless.
  return { path: "report", body: { ...request, cost: 0, costs: rest } };
}

/** Gives nothing if no charge is known. */
export function refundOf(decision: Decision): Correction | undefined {
  const { allowed, receipt, request } = decision;
  if (!allowed) throw new TypeError("a denied request has charged nothing; refund only allowed ones");
  const times = (factor: number): Charge => ({
    cost: (request.cost ?? 1) * factor,
    costs: request.costs && mapCosts(request.costs, (cost) => cost * factor),
  });
  if (receipt) return { path: "settle", body: { receipt, ...times(0) } };
  return isCharged(decision) ? { path: "report", body: { ...request, ...times(-1) } } : undefined;
}

/** For an admission. Without Redis, a region remembers only a request that it will charge later. */
function isCharged({ decided, limits, remembered }: Decision): boolean {
  return decided && (!lacksStore(limits) || remembered === true);
}

export function mapCosts(costs: Costs, change: (cost: number, name: string) => number): Costs {
  return Object.fromEntries(Object.entries(costs).map(([name, cost]) => [name, change(cost, name)]));
}

export async function correct(regions: Regions, decision: Decision, { path, body }: Correction): Promise<Outcome> {
  const { limits, remembered, request, url } = decision;
  const [call, first] = [{ body: encode(body), isConfirmed: false }, unremembered.get(request)];
  if (first) return { isConfirmed: first.body === call.body && first.isConfirmed };
  // A region that could not remember the check is likely to count each attempt.
  const mayRepeat = remembered !== false || lacksStore(limits);
  if (!mayRepeat) unremembered.set(request, call);
  const answer = await regions.postTo(url, path, call.body, mayRepeat);
  const { status, maybeChargedIn } = answer;
  if (status === 200 && answer.body.remembered === false) unremembered.set(request, call);
  else if (!mayRepeat && (status < 500 || !maybeChargedIn)) unremembered.delete(request);
  call.isConfirmed = status === 200 && answer.body.settled !== false;
  return { isConfirmed: call.isConfirmed, answer, mayRetry: status >= 500 && (mayRepeat || !maybeChargedIn) };
}

/** For a correction that is not confirmed. */
export function warnOf(warn: Warn, request: Request, { path, body }: Correction, answer: Answer): void {
  const { cost, costs } = body;
  // A settlement is meant to stand against a later refund.
  if (path === "settle" && cost === 0 && answer.status === 409) return;
  const what = `the ${path === "settle" ? "settlement" : "report"} ${JSON.stringify({ cost, costs })}`;
  warn(unconfirmed(request, what, whyNot(answer)));
}

export function throwIfRefused({ status, text }: Answer): void {
  if (status !== 200 && status < 500) throw new QuorateError(status, text);
}

/** Names the request by its id. Its values may be secret. */
export function unconfirmed({ id, domain }: Request, what: string, why: string): string {
  return `Quorate has not confirmed ${what} of the call ${JSON.stringify(id)} to ${JSON.stringify(domain)}: ${why}`;
}

export function whyNot({ cause, text }: Answer): string {
  return JSON.stringify(String(Object(cause).cause ?? cause ?? text).slice(0, 500));
}
