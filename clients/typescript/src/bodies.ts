/** What a call sends, and how Quorate refuses it. */

import type { Attributes, Check, Costs, Decision, Values } from "./client.js";

export type Request = Decision["request"];
/** What picks a call's buckets. */
export type Subject = Pick<Request, "domain" | "attributes">;

/** Quorate refuses the call itself. An end user can cause that, so it never fails open. */
export class QuorateError extends Error {
  override name = "QuorateError";
  /** Not `status`: Express would answer with that. */
  readonly quorateStatus: number;

  constructor(status: number, detail: string) {
    super(`Quorate refuses the call with ${status}: ${detail.slice(0, 500)}`);
    this.quorateStatus = status;
  }
}

/** Whether another attempt may succeed. 408 and 429 come from proxies, unless the call asks for a decision. */
export function isPassing({ status }: { status: number }): boolean {
  return status >= 500 || status === 408 || status === 429;
}

/** The most that Quorate reads. It closes the connection on a huge body, and that could fail open. */
const BODY_MAX = 64 * 1024;
/** The largest cost that Quorate takes. */
export const COST_MAX = 1e15;
/** The largest `pause_max`. */
const PAUSE_MAX_MS = 24 * 60 * 60 * 1000;

export function requestFor(domain: string, values: Values, { cost, costs, id, estimate }: Check): Request {
  const attributes = attributesOf(values);
  if (cost !== undefined) checkCost("cost", cost);
  const request: Request = { id: id ?? crypto.randomUUID(), domain, attributes, cost, costs: costs && checkedCosts(costs) };
  if (estimate) request.estimate = true;
  return request;
}

export function mapCosts(costs: Costs, change: (cost: number, name: string) => number): Costs {
  const changed = { ...costs };
  for (const name of Object.keys(costs)) changed[name] = change(costs[name], name);
  return changed;
}

/** Gives a copy. */
export function checkedCosts(costs: Costs): Costs {
  for (const name in costs) checkCost(`the cost "${name}"`, costs[name]);
  return { ...costs };
}

/** In JSON, `undefined` and `NaN` would read as a cost that is left out, and so give a wrong bill. */
function checkCost(place: string, cost: number): void {
  if (!Number.isFinite(cost)) throw new TypeError(`${place} is ${cost}; give a whole number`);
}

export function pauseFor(domain: string, values: Values, forMs: number): Subject & { for_ms: number } {
  if (typeof forMs !== "number" || !(forMs >= 0)) throw new TypeError("forMs must be a number from 0 up");
  return { domain, attributes: attributesOf(values), for_ms: Math.max(Math.ceil(Math.min(forMs, PAUSE_MAX_MS)), 1) };
}

function attributesOf(values: Values): Attributes {
  // Unlike assignments to a new object, a copy keeps the key `__proto__`.
  const attributes: Record<string, unknown> = { ...values };
  const names = Object.keys(values);
  const isMissing = (name: string): boolean => attributes[name] === undefined || attributes[name] === null;
  const areAllMissing = names.every(isMissing);
  for (const name of names) {
    if (isMissing(name) && !areAllMissing) Reflect.deleteProperty(attributes, name);
    else attributes[name] = text(attributes[name] ?? "");
  }
  return attributes as Attributes;
}

/** A check that needs what the request needs, and spends nothing. */
export function probeFor({ domain, attributes }: Subject): object {
  return { domain, attributes, cost: 0 };
}

/** As the Python client spells it. An object stays, as from `?key=1&key=2`, and is refused. */
function text(value: unknown): unknown {
  return typeof value === "object" ? value : String(value).replace(/\p{Surrogate}/gu, "?");
}

export function encode(request: object): string {
  const body = JSON.stringify(request);
  // A code unit has at most three bytes.
  if (body.length * 3 > BODY_MAX && new Blob([body]).size > BODY_MAX) {
    throw new QuorateError(413, `the body is larger than ${BODY_MAX} bytes`);
  }
  return body;
}

/** A token that no header can hold would look like an outage. */
export function bearer(token: string): string {
  if (/[^ -~]/.test(token.trim())) throw new TypeError("token has a line break or is not ASCII; give one token");
  return `Bearer ${token.trim()}`;
}
