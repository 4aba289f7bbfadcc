/** A metered call: an estimate and permits that end together, once. */

import { encode, type Request } from "./bodies.js";
import type { Costs, Decision, MeteredCall } from "./client.js";
import { correct, mapCosts, refundOf, settlementOf, unconfirmed, warnOf, whyNot } from "./corrections.js";
import type { Correction, Outcome, Warn } from "./corrections.js";
import { inBackground, Keeper } from "./permits.js";
import { DOUBT_MAX_MS, type Answer, type Regions } from "./regions.js";

/** The most that Quorate takes. */
const COST_MAX = 1e15;
/** Between the rounds of a call that Quorate has not answered, and between reports of late costs. */
const PAUSE_MS = 1000;
const PAUSE_MAX_MS = 4000;
/** How many of a client's calls may go on trying to end while Quorate is away. */
const RETRIES_MAX = 10_000;

/** What a client lends to its metered calls. */
export interface Means {
  regions: Regions;
  /** The path of an acquisition. */
  acquire: string;
  decide(request: Request, answer: Answer): Decision;
  warn: Warn;
  /** The calls that have ended, and go on trying. */
  retries: number;
}

export interface Admission {
  request: Request;
  answer: Answer;
  askedAt: number;
  hasOwnId: boolean;
  signal?: AbortSignal;
}

/** Gives the answer that has left something undone. */
type Round = () => Promise<Answer | undefined>;

export class Tally implements MeteredCall {
  readonly decision: Decision;
  readonly #means: Means;
  readonly #stop = new AbortController();
  readonly #used: Map<string, number>;
  readonly #unlisten: () => void;
  /** Differs from `decision` once a lost answer has been asked for again. */
  #charged: Decision;
  #keeper?: Keeper;
  /** Until `endsAt`, the region repeats an admission whose answer was lost. */
  #doubt?: { endsAt: number; hasOwnId: boolean; asking?: Promise<Answer | undefined> };
  #outcome?: Promise<boolean>;
  #refunds = false;
  #isComplete = false;
  /** What has been sent, or is on its way. */
  #billed: Costs = {};
  /** Whether a cost that is added now will be seen without a new report. */
  #isRunning = true;
  #lateAt = -Infinity;

  constructor(means: Means, { request, answer, askedAt, hasOwnId, signal }: Admission) {
    this.#means = means;
    this.decision = this.#charged = means.decide(request, answer);
    this.#used = new Map(Object.keys(request.costs ?? {}).map((name) => [name, 0]));
    this.#keep(answer, askedAt);
    const { allowed } = this.decision;
    // A caller with an id of its own may repeat a denied call, and must find that admission standing.
    if (answer.maybeChargedIn && answer.status >= 500 && (allowed || !hasOwnId)) {
      this.#doubt = { endsAt: askedAt + DOUBT_MAX_MS, hasOwnId };
      inBackground(() => this.#resolveDoubtWhileOpen(), PAUSE_MS);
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

  /** Whether it is open, or has something left to send. */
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

  #keep(answer: Answer, askedAt: number): void {
    if (!answer.body.lease) return;
    this.#keeper = new Keeper(this.#means.regions, answer, askedAt);
    this.#keeper.lost.addEventListener("abort", () => this.abort(new Error("the call has lost its permits")));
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
    const costs = (this.#billed = this.used);
    let settled: Outcome | undefined;
    const round: Round = async () => {
      const unanswered = await this.#resolveDoubt();
      if (unanswered) return unanswered;
      const releasing = this.#keeper?.release();
      if (!settled || settled.mayRetry) settled = await this.#settle(costs);
      const released = await releasing;
      if (released && released.status < 500) this.#keeper = undefined;
      tell(settled.isConfirmed);
      return settled.mayRetry ? settled.answer : this.#keeper && released;
    };
    const what = this.#refunds ? "the refund or release" : `the costs ${JSON.stringify(costs)} or the release`;
    await this.#persist(round, what, () => tell(false));
    await this.#reportLateCosts();
  }

  async #settle(costs: Costs): Promise<Outcome> {
    const decision = this.#charged;
    const correction = decision.allowed && (this.#refunds ? refundOf(decision) : settlementOf(decision, costs));
    if (!correction) return { isConfirmed: true };
    const outcome = await this.#correct(decision, correction);
    if (outcome.answer?.body.settled !== false || !decision.receipt) return outcome;
    // The call has outlasted its receipt, so the difference is reported.
    this.#charged = { ...decision, receipt: undefined };
    return this.#settle(costs);
  }

  async #correct(decision: Decision, correction: Correction): Promise<Outcome> {
    const outcome = await correct(this.#means.regions, decision, correction);
    const { answer, isConfirmed, mayRetry } = outcome;
    const isLost = answer && !isConfirmed && !mayRetry && answer.body.settled !== false;
    if (isLost) warnOf(this.#means.warn, decision.request, correction, answer);
    return outcome;
  }

  async #reportLateCosts(): Promise<void> {
    this.#isRunning = true;
    while (!this.#refunds && [...this.#used].some(([name, cost]) => cost !== this.#billed[name])) {
      const wait = this.#lateAt + PAUSE_MS - performance.now();
      if (wait > 0) await new Promise((resolve) => setTimeout(resolve, wait));
      const costs = mapCosts(this.used, (cost, name) => cost - this.#billed[name]);
      [this.#billed, this.#lateAt] = [this.used, performance.now()];
      const decision = { ...this.#charged, request: { ...this.decision.request } };
      const body = { ...decision.request, id: crypto.randomUUID(), cost: 0, costs };
      const round: Round = async () => {
        const { answer, mayRetry } = await this.#correct(decision, { path: "report", body });
        return mayRetry ? answer : undefined;
      };
      await this.#persist(round, `the costs ${JSON.stringify(costs)}`);
    }
    this.#isRunning = false;
  }

  /** Repeats `round` for as long as the region remembers ids. Never rejects. */
  async #persist(round: Round, what: string, onFailure = (): void => {}): Promise<void> {
    const [means, endsAt] = [this.#means, performance.now() + DOUBT_MAX_MS];
    const warn = (why: string): void => means.warn(unconfirmed(this.decision.request, what, why));
    let hasPlace = false;
    try {
      for (let pause = PAUSE_MS; ; pause = Math.min(2 * pause, PAUSE_MAX_MS)) {
        const failure = await round();
        if (!failure) return;
        if (!hasPlace && (hasPlace = means.retries < RETRIES_MAX)) means.retries++;
        const goesOn = hasPlace && performance.now() + pause < endsAt;
        if (pause === PAUSE_MS || !goesOn) warn(`${whyNot(failure)}; ${goesOn ? "trying again" : "giving up"}`);
        onFailure();
        if (!goesOn) return;
        await new Promise<void>((resolve) => inBackground(resolve, pause));
      }
    } catch (error) {
      onFailure();
      warn(String(error));
    } finally {
      if (hasPlace) means.retries--;
    }
  }

  async #resolveDoubtWhileOpen(): Promise<void> {
    if (!this.#outcome && (await this.#resolveDoubt())) inBackground(() => this.#resolveDoubtWhileOpen(), PAUSE_MS);
  }

  /** Repeats an acquisition whose answer was lost, for its receipt and handle. Gives the answer if that fails too. */
  async #resolveDoubt(): Promise<Answer | undefined> {
    const doubt = this.#doubt;
    if (!doubt) return undefined;
    const [{ regions, acquire, decide, warn }, { request, url }] = [this.#means, this.decision];
    const ask = async (askedAt: number): Promise<Answer | undefined> => {
      if (askedAt < doubt.endsAt) {
        const answer = await regions.postTo(url, acquire, encode(request));
        if (answer.status >= 500) return answer;
        if (answer.status === 200 && answer.body.allowed) {
          this.#charged = decide(request, answer);
          this.#keep(answer, askedAt);
        } else if (answer.status === 409 && !doubt.hasOwnId) {
          // It was charged, and its permits have ended since.
          this.#charged = { ...this.decision, allowed: true, decided: true, limits: [] };
        }
      } else {
        warn(unconfirmed(request, "the acquisition", "no answer came, so its estimate may stay"));
      }
      return (this.#doubt = undefined);
    };
    return (doubt.asking ??= ask(performance.now()).finally(() => (doubt.asking = undefined)));
  }
}
