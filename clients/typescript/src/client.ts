/** Asks a region of Quorate whether a request may pass. It needs only `fetch`. */

import { checkedCosts, encode, pauseFor, probeFor, QuorateError, requestFor, type Subject } from "./bodies.js";
import { amountsOf, correct, throwIfRefused, type Correction } from "./corrections.js";
import { Report, type Means } from "./messages.js";
import { Tally } from "./metering.js";
import { Outbox } from "./outbox.js";
import { hasPermits, Holding, Keeper } from "./permits.js";
import { Regions, whyNot, type Answer } from "./regions.js";
import { checkWithinMs, Lines, sleep, Turn } from "./turns.js";
import { Undecided, type Loss } from "./undecided.js";

export { QuorateError };
export { UnavailableError } from "./listener.js";
export { BackOffice } from "./office.js";
export type { BackOfficeOptions, CustomerOptions, Name, StatementQuery, TopUpOptions, UsageQuery } from "./office.js";
export type { Amount, Balance, Change, Customer, Expiring, Gap, Statement, TopUp } from "./records.js";
export type { ScheduledChange, UsageRow, UsageRows } from "./records.js";

export type Attributes = Record<string, string>;
/** A missing value is left out. If all are missing, they count as empty. */
export type Values = Record<string, string | number | bigint | boolean | null | undefined>;
/** Gives a request's values to a middleware, or nothing to let it pass uncounted. */
export type ValuesOf<Request> = (request: Request) => Values | null | undefined | Promise<Values | null | undefined>;
export type Costs = Record<string, number>;

export interface Options<Url = string> {
  /**
   * A region, or a list of them in the order of choice.
   *
   * A call goes to the next only if nothing can have been charged. Where the client needs `fetch`, that excludes a
   * timeout while connecting, which it cannot tell from a later one. A region that has failed is skipped until a free
   * check works again.
   */
  url: Url;
  /** Decides if Quorate gives no decision in time. What `open` lets pass is reported when Quorate is back. */
  onFailure: "open" | "closed";
  /** How long a call may take, retries included. The default is 3,000. */
  timeoutMs?: number;
  token?: string;
  /** For TLS with your own authority or certificate. It gets each call by itself, which costs more CPU than batches. */
  fetch?: typeof fetch;
  /** Which admissions get one. Those without take less of the region's memory. The default is `always`. */
  receipt?: "always" | "named_costs" | "never";
  /**
   * Is told of outages and of calls without a policy. The default is `console.warn`.
   *
   * A message that begins with `Quorate has not confirmed` ends with a request that a person can send by hand. Only
   * these messages have the values of attributes.
   */
  warn?: (message: string) => void;
}

export interface Charge {
  cost?: number;
  costs?: Costs;
  /** With an id of your own, you may repeat the call for 60 s, and a report for a day. The default is a random one. */
  id?: string;
}

export interface Check extends Charge {
  /**
   * The costs are an estimate, which you can `settle` for 48 hours. Unless you have, it is given back after the
   * decision's `openMs`. Only a metered call keeps it open for longer.
   */
  estimate?: boolean;
}

export interface Estimate extends Charge {
  /** Each cost that the call will add. */
  costs: Costs;
  /** Ends the call when it aborts. */
  signal?: AbortSignal;
}

export interface Wait extends Check {
  /** How long to wait, up to a day. */
  withinMs: number;
  /** Once it aborts, the call rejects with its reason instead of asking again. */
  signal?: AbortSignal;
}

export interface Flush {
  /** How long to try, up to a day. */
  withinMs: number;
}

export interface Pause {
  /** How long to pause. A policy's `pause_max` shortens it. */
  forMs: number;
}

/** A matching limit, as the HTTP API has it. */
export interface Limit {
  policy: string;
  /** Such as `strict`, `split` or `unlimited`. */
  mode?: string;
  allowed: boolean;
  /** Such as `ok`, `over_limit`, `yielded` or `paused`. Later versions may add others. */
  reason: string;
  limit?: number;
  remaining?: number;
  used?: number;
  /**
   * For the quotas with `then`, and for their credit, which follows them: the part of the cost that this one has paid.
   * The quotas of one credit are each charged the same part, so do not add them up.
   */
  paid?: number;
  reset_ms?: number;
  /** Until a quota or an unused token bucket has all of its limit again. Prepaid credit has none. */
  full_ms?: number;
  retry_after_ms?: number;
}

/** What an end user may be told of a denial. Amounts are whole tokens. */
export interface Explanation {
  /** A sentence, in the policy's `unit`. */
  detail: string;
  policy: string;
  cost: number;
  remaining: number | null;
}

export interface Decision {
  allowed: boolean;
  /** For your own answer: 200, 429, or 503 if the limits could not be checked. */
  status: number;
  /** False if Quorate gave no decision, and `onFailure` made it. */
  decided: boolean;
  /** Why Quorate gave none, for your log. */
  cause?: unknown;
  /** `RateLimit`, `Retry-After` and the like, to pass on. */
  headers: Record<string, string>;
  limits: Limit[];
  /** Set if a policy with `explain` has denied the request. */
  explanation?: Explanation;
  /** What `settle` needs. */
  request: Check & { id: string; domain: string; attributes: Attributes };
  receipt?: string;
  /** For an open estimate, the time after which it lapses without a sign of life. */
  openMs?: number;
  /** False if the region could not store its id. */
  remembered?: boolean;
  /** The region that was charged, or may have been. Only it can settle, renew and release. */
  url?: string;
}

export interface Permit {
  decision: Decision;
  /** Quorate gives one with every admission, even if no `concurrent` limit matches. */
  handle?: string;
  /** Aborts once the permits may be another's, because no renewal came in time. Stop the work then. */
  lost: AbortSignal;
  /** Call it when the work ends, however it ends. It never rejects, and is safe to repeat. */
  release(): Promise<void>;
}

/**
 * Holds an estimate and permits, and takes the true costs as they grow. `begin` makes it.
 *
 * `add` and `set` take whole numbers from 0 up, for the costs that the estimate names. A denied call takes none, and
 * need not be ended.
 *
 * - While it runs, it tells Quorate its costs every 5 s if they have changed. If the process dies, the last of those
 *   are billed, and the rest of the estimate is given back.
 * - If Quorate does not answer at the end, the client keeps the settlement, and sends it when Quorate is back.
 * - If the answer to `begin` is lost, the client asks again in the background. A call that `open` let run is billed
 *   once, at its true costs. One that `closed` denied is refunded, unless it has your own `id`, which you may repeat.
 * - A call without a receipt reports the difference from its estimate. That counts in the window in which the call
 *   ends, and returns no credit once a quota's window has ended.
 * - On Cloudflare Workers, a cost that you add over 5 s after the end is not reported.
 */
export interface MeteredCall {
  readonly decision: Decision;
  /**
   * Aborts once the call has ended, or its permits may be another's. Stop the work then. It does not abort when a
   * middleware ends the call after a complete answer.
   */
  readonly signal: AbortSignal;
  /** The true costs so far. Each begins at 0. */
  readonly used: Costs;
  /** Adds to the true costs. What comes after the end is reported. */
  add(costs: Costs): void;
  /** Like `add`, but replaces these costs, as with a provider's totals. */
  set(costs: Costs): void;
  /** Aborts `signal`, and leaves the call open. */
  abort(reason?: unknown): void;
  /**
   * Settles the true costs and releases the permits, once. It never rejects, and gives whether Quorate has confirmed
   * the costs. If Quorate is away, the client goes on trying in the background.
   */
  end(): Promise<boolean>;
  /** Like `end`, but gives back all that was charged. After the end it changes nothing. */
  refund(): Promise<boolean>;
}

/** How many kinds of requests without a policy a client tells of, and how much of each. Users may choose the keys. */
const UNMATCHED_MAX = 100;
const UNMATCHED_TEXT_MAX = 400;

const unlimited = (kind: string): string =>
  `No policy matches a request to ${kind}, so it passes unlimited. Check its domain and attributes`;
const unpaused = (kind: string): string => `No policy with pause_max matches a pause of ${kind}, so nothing is paused`;

/**
 * Keeps the settlements, refunds, reports and releases that get no answer, and what `open` has let pass. It sends them
 * when Quorate is back: settlements for 48 hours, reports for 23. It has room for 20,000, and adds up equal requests.
 *
 * They are in memory. A process of Node.js that ends by itself tries for 5 s more. Call `flush` before you end it
 * otherwise, and before a serverless function returns.
 */
export class Quorate {
  readonly #regions: Regions;
  readonly #failsOpen: boolean;
  /** For the path of a charge. */
  readonly #query: string;
  readonly #lines = new Lines();
  readonly #unmatched = new Set<string>();
  readonly #warn: (message: string) => void;
  readonly #outbox: Outbox;
  readonly #means: Means;
  /** Whether the last call got no decision. */
  #isFailing = false;

  constructor(options: Options<string | readonly string[]>) {
    this.#regions = new Regions(options);
    this.#failsOpen = options.onFailure === "open";
    if (!["open", "closed"].includes(options.onFailure)) throw new TypeError('onFailure must be "open" or "closed"');
    const { receipt = "always" } = options;
    if (!["always", "named_costs", "never"].includes(receipt)) {
      throw new TypeError('receipt must be "always", "named_costs" or "never"');
    }
    this.#query = receipt === "always" ? "" : `?receipt=${receipt}`;
    this.#warn = options.warn ?? ((message) => console.warn(`Quorate: ${message}`));
    const warn = (message: string): void => {
      try {
        this.#warn(message);
      } catch {
        // In the background nobody could catch the error, and the message would be lost.
        console.warn(`Quorate: ${message}`);
      }
    };
    const onOutage = (answer: Answer): void =>
      warn(`Quorate does not answer, so this client keeps what it has to tell, and sends it later: ${whyNot(answer)}`);
    this.#outbox = new Outbox(this.#regions.timeoutMs, onOutage);
    this.#means = { regions: this.#regions, outbox: this.#outbox, warn };
  }

  /** Charges all matching limits, or none. */
  async check(domain: string, attributes: Values, charge: Check = {}): Promise<Decision> {
    const request = requestFor(domain, attributes, charge);
    const answer = await this.#charge("check", request);
    const decision = this.#decision(request, answer);
    if (!decision.decided) this.#billLater("check", decision, answer, charge);
    return decision;
  }

  /**
   * Like `check`, but waits for its turn. If it gives up, it returns the last denial.
   *
   * It gives up at once if the cost cannot fit in time, and its last attempt can overrun by the client's timeout. Later
   * waits with the same domain and attributes line up behind it, and get its denial if they run out of time. Those of
   * another class or tenant have other attributes, and so a line of their own. To notice a refund, it sends a free
   * check every second, or every 5 s without `costs`. After a pause it waits up to a second more, at random.
   *
   * It is charged once, except that `charge: always` charges each denied attempt. An attempt in flight may be charged
   * although the wait is cancelled. If Quorate does not answer, `closed` asks again every second. It stops 45 s after
   * an attempt that may have been charged, since Quorate recognises a retry for only a minute.
   */
  async wait(domain: string, attributes: Values, { withinMs, signal, ...charge }: Wait): Promise<Decision> {
    const turn = new Turn(requestFor(domain, attributes, charge), withinMs);
    signal?.throwIfAborted();
    if (!this.#lines.holdsUp(turn)) await this.#ask(turn, charge);
    if (!turn.goesOn()) return turn.decision;
    try {
      const isFirst = await sleep(turn.timeLeftMs(), signal, this.#lines.join(turn));
      while (isFirst && turn.goesOn()) {
        await this.#sleepUntilDue(turn, signal);
        await this.#ask(turn, charge);
      }
      return turn.decision;
    } finally {
      this.#lines.leave(turn);
    }
  }

  /** Charges `costs` as an estimate and takes permits. The call's `end` settles and releases them. */
  async begin(domain: string, attributes: Values, { signal, cost, costs, id }: Estimate): Promise<MeteredCall> {
    if (Object.keys(costs ?? {}).length === 0) {
      throw new TypeError("costs is empty; estimate each cost that the call will add, as in { tokens: 4000 }");
    }
    const [request, askedAt] = [requestFor(domain, attributes, { cost, costs, id, estimate: true }), performance.now()];
    const answer = await this.#charge("acquire", request);
    const [path, hasOwnId] = [`acquire${this.#query}`, request.id === id];
    const decide = (answer: Answer): Decision => this.#decision(request, answer);
    return new Tally(this.#means, { path, answer, askedAt, hasOwnId, signal, decide });
  }

  /**
   * Charges what has been used, even if it does not fit. Returns whether Quorate has confirmed that. If it has not, the
   * client keeps the report and sends it later, so **do not repeat one that has no `id`**.
   *
   * `cost` is 1 by default, but 0 with `costs`.
   */
  async report(domain: string, attributes: Values, { cost, costs, id }: Charge = {}): Promise<boolean> {
    const request = requestFor(domain, attributes, { cost: cost ?? (costs ? 0 : 1), costs, id });
    encode(request);
    this.#regions.probe(request);
    const outcome = await this.#outbox.send(new Report(this.#means, request, amountsOf(request), { id }));
    if (outcome.answer?.status === 200 && !outcome.answer.body.limits?.length) this.#noteUnmatched(request);
    throwIfRefused(outcome);
    return outcome.isConfirmed;
  }

  /**
   * Replaces estimated costs. Returns whether Quorate has confirmed that. If it is away, the client keeps the
   * settlement and sends it later. It is safe to repeat.
   *
   * A cost that you leave out keeps its estimate. Unless the check had `estimate`, its receipt lasts only for the
   * region's `receipts.ttl`. Without a receipt, it sends the difference as a report. If Redis has no room for receipts,
   * that report is not retried, since it could count twice.
   */
  async settle(decision: Decision, costs: Costs): Promise<boolean> {
    if (!decision.allowed) throw new TypeError("a denied request has charged nothing; settle only allowed ones");
    encode({ receipt: decision.receipt, costs });
    return this.#correct(decision, checkedCosts(costs));
  }

  /** Like `settle`, but gives back all that was charged. */
  async refund(decision: Decision): Promise<boolean> {
    if (!decision.allowed) throw new TypeError("a denied request has charged nothing; refund only allowed ones");
    return this.#correct(decision, "refund");
  }

  /**
   * Waits until the client has sent all that it keeps, and returns whether it has in time.
   *
   * Otherwise each request that is left gets its warning `Quorate has not confirmed`. The client goes on trying, and a
   * request counts once even if a person sends it too.
   */
  async flush({ withinMs }: Flush): Promise<boolean> {
    checkWithinMs(withinMs);
    return this.#outbox.flush(withinMs, "it is still unsent, and this process may end");
  }

  /**
   * Stops the matching buckets of policies with `pause_max`, in all regions, for at most that long.
   *
   * Returns whether Quorate has confirmed a pause. If it does not answer, or no such policy matches, the client warns.
   * Of two pauses the later end wins, so it is safe to repeat, and goes to the next region after any failure. Give only
   * the attributes of the limit that you mean: a customer's would also match its plan.
   */
  async pause(domain: string, attributes: Values, { forMs }: Pause): Promise<boolean> {
    const request = pauseFor(domain, attributes, forMs);
    const body = encode(request);
    this.#regions.probe(request);
    const answer = await this.#regions.postAnywhere("pause", body, { charges: false });
    const isPaused = answer.status === 200 ? answer.body.paused : undefined;
    if (isPaused === false) this.#noteUnmatched(request, unpaused);
    else if (!isPaused) this.#warn(`A pause of ${JSON.stringify(domain)} may have failed: ${whyNot(answer)}`);
    if (answer.status !== 200 && answer.status < 500) throw new QuorateError(answer.status, answer.text);
    return isPaused === true;
  }

  /** Like `check`, and also takes permits, which it renews until they are released. */
  async hold(domain: string, attributes: Values, charge: Check = {}): Promise<Permit> {
    const [request, askedAt] = [requestFor(domain, attributes, charge), performance.now()];
    const answer = await this.#charge("acquire", request);
    const decision = this.#decision(request, answer);
    if (!decision.decided) this.#billLater("acquire", decision, answer, charge);
    const keep = (onLost: () => void): Keeper => new Keeper(this.#means, request, answer, askedAt, onLost);
    return new Holding(decision, answer.body.lease, hasPermits(answer.body) ? keep : undefined);
  }

  async #correct(decision: Decision, to: Correction): Promise<boolean> {
    const outcome = await (Undecided.of(decision)?.correct(to) ?? correct(this.#means, decision, to));
    throwIfRefused(outcome);
    return outcome.isConfirmed;
  }

  /** For a call that got no decision. */
  #billLater(endpoint: string, decision: Decision, answer: Loss["answer"], { id }: Charge): void {
    if (!decision.allowed) return;
    const { request } = decision;
    const onAdmitted = (answer: Answer, askedAt: number): Decision => {
      // The caller has no handle, and so could not release these permits.
      if (hasPermits(answer.body)) void new Keeper(this.#means, request, answer, askedAt).release();
      return this.#decision(request, answer);
    };
    const [path, hasOwnId] = [endpoint + this.#query, id === request.id];
    new Undecided(this.#means, { decision, path, answer, hasOwnId, onAdmitted });
  }

  async #sleepUntilDue(turn: Turn, signal?: AbortSignal): Promise<void> {
    for (let ms; (ms = turn.lookInMs()) !== undefined; ) {
      await sleep(ms, signal);
      if (turn.seesRoom(await this.#post(turn.decision.url, "check", probeFor(turn.request)))) {
        return signal?.throwIfAborted();
      }
    }
    await sleep(turn.askInMs(), signal);
  }

  async #ask(turn: Turn, charge: Charge): Promise<void> {
    const { request, doubt } = turn;
    const answer = await (doubt
      ? this.#post(doubt.maybeChargedIn, `check${this.#query}`, request)
      : this.#charge("check", request));
    turn.note(answer, this.#decision(request, answer));
    if (!turn.decision.decided) this.#billLater("check", turn.decision, turn.doubt ?? answer, charge);
    this.#lines.dismissBehind(turn);
  }

  #decision(request: Decision["request"], answer: Answer): Decision {
    if (answer.status === 429 || answer.body.allowed !== undefined) {
      const { status, headers, body, url } = answer;
      if (this.#isFailing) this.#recover();
      const allowed = status === 200 && body.allowed === true;
      if (allowed && !body.limits?.length) this.#noteUnmatched(request);
      const { limits = [], explanation, receipt, remembered, open_ms: openMs } = body;
      const decision = { allowed, status, decided: true, headers, limits, request, receipt, openMs, remembered, url };
      return explanation ? { ...decision, explanation } : decision;
    }
    if (answer.status < 500) throw new QuorateError(answer.status, answer.text);
    const [allowed, cause, url] = [this.#failsOpen && !answer.isOurFault, answer.cause ?? answer.text, answer.url];
    const sequel = `so requests ${allowed ? "pass, and are reported when" : "are denied until"} it answers`;
    if (!this.#isFailing) this.#warn(`Quorate gave no decision, ${sequel}: ${whyNot(answer)}`);
    this.#isFailing = true;
    return { allowed, status: allowed ? 200 : 503, decided: false, cause, headers: {}, limits: [], request, url };
  }

  #recover(): void {
    this.#isFailing = false;
    this.#outbox.wake();
  }

  /** Warns once for each domain and set of keys. Values may be secret. */
  #noteUnmatched({ domain, attributes }: Subject, warningOf = unlimited): void {
    const keys = JSON.stringify(Object.keys(attributes).sort());
    const warning = warningOf(`${JSON.stringify(domain)} with the keys ${keys}`.slice(0, UNMATCHED_TEXT_MAX));
    if (this.#unmatched.has(warning) || this.#unmatched.size >= UNMATCHED_MAX) return;
    this.#unmatched.add(warning);
    this.#warn(warning);
  }

  #charge(path: string, request: Decision["request"]): Promise<Answer> {
    const body = encode(request);
    this.#regions.probe(request);
    this.#outbox.nudge();
    return this.#regions.postAnywhere(path + this.#query, body);
  }

  #post(url: string | undefined, path: string, request: object): Promise<Answer> {
    return this.#regions.postTo(url, path, encode(request));
  }
}
