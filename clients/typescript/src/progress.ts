/** Keeps an estimate open while its call runs, and tells the costs so far. If the process dies, those are billed. */

import { isPassing, mapCosts } from "./bodies.js";
import type { Costs, Decision } from "./client.js";
import { amountsOf, type Knowledge } from "./corrections.js";
import type { Regions } from "./regions.js";
import { inBackground, type Timer } from "./time.js";

/** Each sign of life is an entry in the cluster's log, so a short call sends none. */
const INTERVAL_MS = 5000;

export class Progress implements Knowledge {
  /** The last costs that the region has confirmed. */
  told?: Costs;
  readonly #regions: Regions;
  readonly #decision: Decision;
  readonly #used: () => Costs;
  /** The last costs that the region may have, as JSON. Absent after a failure. */
  #sent?: string;
  /** When a sign of life is due although the costs are the same. */
  #dueAt: number;
  #timer?: Timer;
  #isStopped = false;

  /** It does nothing unless the decision has an open estimate. */
  constructor(regions: Regions, decision: Decision, askedAt: number, used: () => Costs) {
    [this.#regions, this.#decision, this.#used] = [regions, decision, used];
    this.#sent = JSON.stringify(mapCosts(used(), () => 0));
    this.#dueAt = dueAt(askedAt, decision.openMs ?? 0);
    if (decision.openMs && decision.receipt) this.#lookLater();
  }

  stop(): void {
    this.#isStopped = true;
    clearTimeout(this.#timer);
  }

  #lookLater(): void {
    if (!this.#isStopped) this.#timer = inBackground(() => this.#look(), INTERVAL_MS);
  }

  async #look(): Promise<void> {
    const [{ url, receipt, request }, costs, at] = [this.#decision, this.#used(), performance.now()];
    if (JSON.stringify(costs) === this.#sent && at < this.#dueAt) return this.#lookLater();
    const body = JSON.stringify({ receipt, cost: amountsOf(request).cost, costs });
    const answer = await this.#regions.postTo(url, "progress", body);
    const openMs = answer.status === 200 ? answer.body.open_ms : undefined;
    if (openMs) [this.told, this.#sent, this.#dueAt] = [costs, JSON.stringify(costs), dueAt(at, openMs)];
    else this.#sent = undefined;
    // After any other answer the estimate lapses. It can still be settled.
    if (openMs || isPassing(answer)) this.#lookLater();
  }
}

/** The first look from then on comes within a third of `openMs`. */
function dueAt(askedAt: number, openMs: number): number {
  return askedAt + openMs / 3 - INTERVAL_MS;
}
