/** Settlements and refunds of a decision: what they send, and that they count once. */

import { isPassing, mapCosts, QuorateError, type Request } from "./bodies.js";
import type { Costs, Decision } from "./client.js";
import { Report, Settlement, type Amounts, type Means } from "./messages.js";
import type { Outcome } from "./outbox.js";
import { lacksStore } from "./regions.js";

/** The true costs of a call, or that it is to cost nothing. */
export type Correction = Costs | "refund";

/** What a metered call knows, and `settle` cannot. */
export interface Knowledge {
  /** The costs at which its estimate has lapsed, if it has. */
  told?: Costs;
}

/** By request, a settlement or refund that must not be repeated. V8 frees entries late, so the others get none. */
const unrepeatable = new WeakMap<Request, Settlement | Report>();

/** Sends the correction, and keeps it if Quorate is away. Without a receipt, it reports the difference. */
export async function correct(means: Means, decision: Decision, to: Correction, call?: Knowledge): Promise<Outcome> {
  const { request, receipt, url } = decision;
  // There is nothing to give back. Only a metered call takes that for a success.
  if (to === "refund" && !receipt && !isCharged(decision)) return { isConfirmed: call !== undefined };
  const note = (): unknown => message.isUnrepeatable && unrepeatable.set(request, message);
  // A report has ids of its own, so the check's makes a second settlement harmless.
  const terms = { id: request.id, after: request, url, mayRepeat: mayRepeat(decision), onUnremembered: note };
  const instead = (): Report => new Report(means, request, differenceOf(request, chargeOf(decision, call), to), terms);
  const [cost, costs] = to === "refund" ? [0, request.costs && mapCosts(request.costs, () => 0)] : [undefined, to];
  const isOnlyOne = call !== undefined;
  const message: Settlement | Report = receipt
    ? new Settlement(means, request, { receipt, cost, costs }, { url, onUnremembered: note, instead, isOnlyOne })
    : instead();
  const first = unrepeatable.get(request);
  if (first?.isUnrepeatable) return { isConfirmed: first.identity === message.identity && first.isConfirmed };
  note();
  return means.outbox.send(message);
}

/** Reports a change of the costs after a call's settlement. */
export function amend(means: Means, decision: Decision, costs: Costs): Promise<Outcome> {
  const { request, url } = decision;
  const terms = { after: request, url, mayRepeat: mayRepeat(decision) };
  return means.outbox.send(new Report(means, request, { cost: 0, costs }, terms));
}

/** What a request asks to be charged. */
export function amountsOf({ cost = 1, costs }: Request): Amounts {
  return { cost, costs };
}

/** What turns the charge of a request into its true costs. A named cost that those leave out stays. */
export function differenceOf(request: Request, { cost, costs }: Amounts, to: Correction): Amounts {
  if (to === "refund") return { cost: -cost, costs: costs && mapCosts(costs, (charged) => -charged) };
  return { cost: amountsOf(request).cost - cost, costs: mapCosts(to, (truth, name) => truth - (costs?.[name] ?? 0)) };
}

export function throwIfRefused({ answer }: Pick<Outcome, "answer">): void {
  if (answer && answer.status !== 200 && !isPassing(answer)) throw new QuorateError(answer.status, answer.text);
}

/** What stays of an admission that is not settled by its receipt. */
function chargeOf(decision: Decision, call?: Knowledge): Amounts {
  const { cost, costs } = amountsOf(decision.request);
  // A region that has admitted a request without counting it is told only the named costs.
  if (!isCharged(decision)) return { cost: decision.decided ? cost : 0 };
  if (decision.openMs === undefined || decision.receipt === undefined) return { cost, costs };
  // The estimate has lapsed.
  return call?.told ? { cost, costs: call.told } : { cost: 0 };
}

/**
 * For an admission. Without Redis, a region remembers only a request that it will charge later. Without a decision,
 * the client that has let the request pass reports it, unless it was an estimate.
 */
function isCharged({ decided, limits, remembered, request }: Decision): boolean {
  return decided ? !lacksStore(limits) || remembered === true : !request.estimate;
}

/** A region that could not remember the check is likely to count each attempt. */
function mayRepeat({ remembered, limits }: Decision): boolean {
  return remembered !== false || lacksStore(limits);
}
