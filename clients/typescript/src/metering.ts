/** A metered call: an estimate and permits that end together, once. */

import { COST_MAX, mapCosts } from "./bodies.js";
import type { Costs, Decision, MeteredCall } from "./client.js";
import { amend, correct } from "./corrections.js";
import { stopWatchingForExit, watchForExit, type Unfinished } from "./exit.js";
import type { Means } from "./messages.js";
import { hasPermits, Keeper } from "./permits.js";
import { Progress } from "./progress.js";
import type { Answer } from "./regions.js";
import { Stop } from "./stop.js";
import { Undecided } from "./undecided.js";

/** Between reports of late costs. */
const LATE_PAUSE_MS = 1000;

export interface Admission {
  /** Of the acquisition, with its query. */
  path: string;
  answer: Answer;
  askedAt: number;
  hasOwnId: boolean;
  signal?: AbortSignal;
  /** Reads an answer to the acquisition. */
  decide(answer: Answer): Decision;
}

export class Tally implements MeteredCall, Unfinished {
  readonly decision: Decision;
  readonly #means: Means;
  readonly #stop = new Stop();
  readonly #used: Map<string, number>;
  readonly #unlisten: () => void;
  /** Bills the call if its answer never came. */
  readonly #undecided?: Undecided;
  #keeper?: Keeper;
  #progress?: Progress;
  #outcome?: Promise<boolean>;
  #refunds = false;
  #isComplete = false;
  /** What has been sent, or is on its way. */
  #billed: Costs = {};
  /** Whether a cost that is added now will be seen without a new report. */
  #isRunning = true;
  #lateAt = -Infinity;

  constructor(means: Means, { path, answer, askedAt, hasOwnId, signal, decide }: Admission) {
    const decision = (this.decision = decide(answer));
    const { allowed, decided, request } = decision;
    this.#means = means;
    this.#used = new Map(Object.keys(request.costs ?? {}).map((name) => [name, 0]));
    this.#keep(decision, answer, askedAt);
    // A caller with an id of its own may repeat a denied call, and must find that admission standing.
    if (allowed ? !decided : answer.status >= 500 && answer.maybeChargedIn && !hasOwnId) {
      const onAdmitted = (answer: Answer, askedAt: number): Decision => this.#keep(decide(answer), answer, askedAt);
      this.#undecided = new Undecided(means, { decision, path, answer, hasOwnId, onAdmitted });
      // Quorate may know nothing of this call, so no estimate would lapse and show that it is missing.
      if (allowed) watchForExit(this);
    }
    const end = (): void => void this.end();
    this.#unlisten = () => signal?.removeEventListener("abort", end);
    signal?.addEventListener("abort", end);
    if (!allowed) {
      void this.refund();
      this.#outcome = Promise.resolve(true);
    } else if (signal?.aborted) end();
  }

  get signal(): AbortSignal {
    return this.#stop.signal;
  }

  get used(): Costs {
    return Object.fromEntries(this.#used);
  }

  /** Whether it is open, or has something that it has not yet tried to send. */
  get isRunning(): boolean {
    return this.#isRunning;
  }

  add(costs: Costs): void {
    this.#count(costs, true);
  }

  set(costs: Costs): void {
    this.#count(costs, false);
  }

  abort(reason?: unknown): void {
    if (!this.#isComplete) this.#stop.abort(reason);
  }

  /** Ends a call whose answer is complete. Its signal stays quiet, since what has sent the answer may still listen. */
  complete(): Promise<boolean> {
    this.#isComplete = true;
    return this.end();
  }

  end(): Promise<boolean> {
    return this.#finish(false);
  }

  refund(): Promise<boolean> {
    return this.#finish(true);
  }

  beforeExit(): void {
    void this.end();
  }

  atExit(): void {
    void this.#undecided?.correct(this.used, {}).catch(() => {});
    this.#means.outbox.atExit();
  }

  #count(costs: Costs, adds: boolean): void {
    if (!this.decision.allowed) {
      throw new TypeError("the call is denied; look at decision.allowed before doing its work");
    }
    const totals = mapCosts(costs, (cost, name) => {
      const used = this.#used.get(name);
      if (used === undefined) throw new TypeError(`the estimate has no cost "${name}"; give it one, even if of 0`);
      const total = adds ? used + cost : cost;
      if (Number.isInteger(cost) && cost >= 0 && total <= COST_MAX) return total;
      throw new TypeError(`the cost "${name}" is ${cost}; give a whole number from 0, up to ${COST_MAX} in all`);
    });
    for (const [name, total] of Object.entries(totals)) this.#used.set(name, total);
    if (!this.#isRunning) void this.#reportLateCosts();
  }

  /** Keeps an admission's permits and estimate until the end. The admission of a repeat may come after that. */
  #keep(decision: Decision, answer: Answer, askedAt: number): Decision {
    if (!answer.body.lease) return decision;
    if (hasPermits(answer.body)) {
      const onLost = (): void => this.abort(new Error("the call has lost its permits"));
      this.#keeper = new Keeper(this.#means, decision.request, answer, askedAt, onLost);
    }
    if (this.#outcome) void this.#keeper?.release();
    else this.#progress = new Progress(this.#means.regions, decision, askedAt, () => this.used);
    return decision;
  }

  #finish(refunds: boolean): Promise<boolean> {
    if (!this.#outcome) {
      this.#refunds = refunds;
      this.#outcome = new Promise((tell) => void this.#end(tell));
      this.#unlisten();
      this.abort();
    }
    return this.#outcome;
  }

  async #end(tell: (isConfirmed: boolean) => void): Promise<void> {
    // Listeners of the same event may still add a cost.
    await null;
    stopWatchingForExit(this);
    this.#progress?.stop();
    this.#billed = this.used;
    const [isConfirmed] = await Promise.all([this.#settle(), this.#keeper?.release()]);
    // A repeat of the acquisition may have brought permits meanwhile.
    await this.#keeper?.release();
    tell(isConfirmed);
    await this.#reportLateCosts();
  }

  async #settle(): Promise<boolean> {
    const [to, known] = [this.#refunds ? ("refund" as const) : this.#billed, { told: this.#progress?.told }];
    if (!this.#undecided && !this.decision.allowed) return true;
    try {
      const outcome = await (this.#undecided?.correct(to, known) ?? correct(this.#means, this.decision, to, known));
      return outcome.isConfirmed;
    } catch (error) {
      this.#means.warn(`The call ${JSON.stringify(this.decision.request.id)} has not ended as it should: ${error}`);
      return false;
    }
  }

  async #reportLateCosts(): Promise<void> {
    this.#isRunning = true;
    while (!this.#refunds && [...this.#used].some(([name, cost]) => cost !== this.#billed[name])) {
      const wait = this.#lateAt + LATE_PAUSE_MS - performance.now();
      if (wait > 0) await new Promise((resolve) => setTimeout(resolve, wait));
      const costs = mapCosts(this.used, (cost, name) => cost - this.#billed[name]);
      [this.#billed, this.#lateAt] = [this.used, performance.now()];
      await (this.#undecided?.amend(costs) ?? amend(this.#means, this.decision, costs));
    }
    this.#isRunning = false;
  }
}
