/** What a middleware holds for one request: a permit, or a metered call. */

import type { Decision, Estimate, MeteredCall, Permit, Quorate, Values } from "./client.js";
import { Tally } from "./metering.js";
import { hasPermits } from "./permits.js";

/** How long after its end a metered call can still report a cost, where the runtime drops a request's work. */
const LINGER_MS = 5000;
/** How long it then tries to send what the client keeps. Workers give a request 30 s after its answer. */
const FLUSH_MS = 15_000;

/** Gives a request's estimate, and may be async. */
export type EstimateOf<Request> = (request: Request) => Omit<Estimate, "signal"> | Promise<Omit<Estimate, "signal">>;

export interface Pass {
  decision: Decision;
  /** Where handlers find `value`. */
  name: "quorate" | "quorateCall";
  value: Permit | MeteredCall;
  /** Whether anything must happen when the answer ends. */
  isOpen: boolean;
  /** Tells the work that its caller has left. */
  abort(): void;
  /** Neither rejects, and both are safe to repeat. Work whose answer `isComplete` is not told to stop. */
  refund(): Promise<unknown>;
  end(isComplete?: boolean): Promise<unknown>;
  /** After the end, resolves once nothing more is likely to be sent. */
  linger(): Promise<unknown>;
}

export async function hold(quorate: Quorate, domain: string, values: Values): Promise<Pass> {
  const permit = await quorate.hold(domain, values);
  const { decision } = permit;
  let refunded: Promise<boolean> | undefined;
  // The client warns of a refusal. After a conflict, the application's own settlement stands.
  const refund = (): Promise<boolean> => (refunded ??= quorate.refund(decision).catch(() => false));
  const isOpen = hasPermits({ lease: permit.handle, limits: decision.limits });
  const [end, linger] = [() => permit.release(), () => quorate.flush({ withinMs: FLUSH_MS })];
  return { decision, name: "quorate", value: permit, isOpen, abort: () => {}, refund, end, linger };
}

export async function begin(quorate: Quorate, domain: string, values: Values, estimate: Estimate): Promise<Pass> {
  const call = await quorate.begin(domain, values, estimate);
  return {
    decision: call.decision,
    name: "quorateCall",
    value: call,
    isOpen: call.decision.allowed,
    abort: () => call.abort(),
    refund: () => call.refund(),
    end: (isComplete) => (isComplete && call instanceof Tally ? call.complete() : call.end()),
    async linger() {
      do await new Promise((resolve) => setTimeout(resolve, LINGER_MS));
      while (call instanceof Tally && call.isRunning);
      await quorate.flush({ withinMs: FLUSH_MS });
    },
  };
}
