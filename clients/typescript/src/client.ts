/** Asks a region of Quorate whether a request may pass. It needs only `fetch`. */

import { encode, pauseFor, probeFor, QuorateError, requestFor, type Subject } from "./bodies.js";
import { correct, refundOf, settlementOf, throwIfRefused, unconfirmed, warnOf, whyNot } from "./corrections.js";
import type { Correction } from "./corrections.js";
import { Tally, type Means } from "./metering.js";
import { Keeper } from "./permits.js";
import { Regions, type Answer } from "./regions.js";
import { Lines, sleep, Turn } from "./turns.js";

export { QuorateError };
export { UnavailableError } from "./listener.js";
export { BackOffice } from "./office.js";
export type { BackOfficeOptions, CustomerOptions, Name, TopUpOptions, UsageQuery } from "./office.js";
export type { Amount, Balance, Change, Customer, Expiring, Gap, TopUp, UsageRow, UsageRows } from "./records.js";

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
   * A call goes to the next only if nothing can have been charged. That excludes a timeout while connecting, which
   * `fetch` does not tell from a later one. A region that has failed is skipped until a free check works again.
   */
  url: Url;
  /** Decides if Quorate gives no decision in time. */
  onFailure: "open" | "closed";
  /** How long a call may take, retries included. The default is 3,000. */
  timeoutMs?: number;
  token?: string;
  /** For TLS with your own authority or certificate. */
  fetch?: typeof fetch;
  /** Which admissions get one. Those without take less of the region's memory. The default is `always`. */
  receipt?: "always" | "named_costs" | "never";
  /** Is told of outages, calls without a policy, and whatever Quorate has not confirmed. By default `console.warn`. */
  warn?: (message: string) => void;
}

export interface Charge {
  cost?: number;
  costs?: Costs;
  /** With an id of your own, you may repeat the call for 60 s. The default is a random one. */
  id?: string;
}

export interface Estimate extends Charge {
  /** Each cost that the call will add. */
  costs: Costs;
  /** Ends the call when it aborts. */
  signal?: AbortSignal;
}

export interface Wait extends Charge {
  /** How long to wait, up to a day. */
  withinMs: number;
  /** Once it aborts, the call rejects with its reason instead of asking again. */
  signal?: AbortSignal;
}

export interface Pause {
  /** How long to pause. A policy's `pause_max` shortens it. */
  forMs: number;
}

/** A matching limit, as the HTTP API has it. */
export interface Limit {
  policy: string;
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
  request: Charge & { id: string; domain: string; attributes: Attributes };
  receipt?: string;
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
 * - If Quorate does not answer at the end, the client keeps trying for 45 s, unless the process exits first. It does so
 *   for up to 10,000 calls at once.
 * - If the answer to `begin` is lost, the client asks again in the background. A call that `open` let run is billed
 *   once. One that `closed` denied is refunded, unless it has your own `id`, which you may repeat.
 * - A call without a receipt, as after the region's `receipts.ttl`, reports the difference from its estimate. That
 *   counts in the window in which the call ends, and returns no credit once a quota's window has ended.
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

export class Quorate {
  readonly #regions: Regions;
  readonly #failsOpen: boolean;
  /** For the path of a charge. */
  readonly #query: string;
  readonly #lines = new Lines();
  readonly #unmatched = new Set<string>();
  readonly #warn: (message: string) => void;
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
    const decide = this.#decision.bind(this);
    this.#means = { regions: this.#regions, acquire: `acquire${this.#query}`, decide, warn: this.#warn, retries: 0 };
  }

  /** Charges all matching limits, or none. */
  async check(domain: string, attributes: Values, charge: Charge = {}): Promise<Decision> {
    const request = requestFor(domain, attributes, charge);
    return this.#decision(request, await this.#charge("check", request));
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
    if (!this.#lines.holdsUp(turn)) await this.#ask(turn);
    if (!turn.goesOn()) return turn.decision;
    try {
      const isFirst = await sleep(turn.timeLeftMs(), signal, this.#lines.join(turn));
      while (isFirst && turn.goesOn()) {
        await this.#sleepUntilDue(turn, signal);
        await this.#ask(turn);
      }
      return turn.decision;
    } finally {
      this.#lines.leave(turn);
    }
  }

  /** Charges `costs` as an estimate and takes permits. The call's `end` settles and releases them. */
  async begin(domain: string, attributes: Values, { signal, ...charge }: Estimate): Promise<MeteredCall> {
    if (Object.keys(charge.costs ?? {}).length === 0) {
      throw new TypeError("costs is empty; estimate each cost that the call will add, as in { tokens: 4000 }");
    }
    const [request, askedAt] = [requestFor(domain, attributes, charge), performance.now()];
    const answer = await this.#charge("acquire", request);
    return new Tally(this.#means, { request, answer, askedAt, hasOwnId: request.id === charge.id, signal });
  }

  /**
   * Charges what has been used, even if it does not fit. Returns whether Quorate has confirmed that.
   *
   * `cost` is 1 by default, but 0 with `costs`. Only an `id` makes it safe to repeat.
   */
  async report(domain: string, attributes: Values, charge: Charge = {}): Promise<boolean> {
    const request = requestFor(domain, attributes, charge);
    const answer = await this.#charge("report", request, "");
    if (answer.status !== 200) warnOf(this.#warn, request, { path: "report", body: request }, answer);
    else if (!answer.body.limits?.length) this.#noteUnmatched(request);
    throwIfRefused(answer);
    return answer.status === 200;
  }

  /**
   * Replaces estimated costs. Returns whether Quorate has confirmed that; it is safe to repeat.
   *
   * A cost that you leave out keeps its estimate. Without a receipt, it sends the difference as a report. If Redis has
   * no room for receipts, that report is not retried, since it could count twice.
   */
  async settle(decision: Decision, costs: Costs): Promise<boolean> {
    return this.#confirm(decision, settlementOf(decision, costs));
  }

  /** Like `settle`, but gives back all that was charged. */
  async refund(decision: Decision): Promise<boolean> {
    const correction = refundOf(decision);
    return correction !== undefined && this.#confirm(decision, correction);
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
    throwIfRefused(answer);
    return isPaused === true;
  }

  /** Like `check`, and also takes permits, which it renews until they are released. */
  async hold(domain: string, attributes: Values, charge: Charge = {}): Promise<Permit> {
    const [request, askedAt] = [requestFor(domain, attributes, charge), performance.now()];
    const answer = await this.#charge("acquire", request);
    const [decision, handle] = [this.#decision(request, answer), answer.body.lease];
    if (!handle) return { decision, lost: new AbortController().signal, release: async () => {} };

    const keeper = new Keeper(this.#regions, answer, askedAt);
    let released: Promise<void> | undefined;
    const release = async (): Promise<void> => {
      const answer = await keeper.release();
      // A permit that has ended gets 404.
      if (answer.status === 200 || answer.status === 404) return;
      this.#warn(unconfirmed(request, "the release", `${whyNot(answer)}; its permits expire by themselves`));
    };
    return { decision, handle, lost: keeper.lost, release: () => (released ??= release()) };
  }

  async #confirm(decision: Decision, correction: Correction): Promise<boolean> {
    const { isConfirmed, answer } = await correct(this.#regions, decision, correction);
    if (answer && !isConfirmed) {
      warnOf(this.#warn, decision.request, correction, answer);
      throwIfRefused(answer);
    }
    return isConfirmed;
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

  async #ask(turn: Turn): Promise<void> {
    const { request, maybeChargedIn } = turn;
    const answer = await (maybeChargedIn
      ? this.#post(maybeChargedIn, `check${this.#query}`, request)
      : this.#charge("check", request));
    turn.note(answer, this.#decision(request, answer));
    this.#lines.dismissBehind(turn);
  }

  #decision(request: Decision["request"], answer: Answer): Decision {
    if (answer.status === 429 || answer.body.allowed !== undefined) {
      const { status, headers, body, url } = answer;
      this.#isFailing = false;
      const allowed = status === 200 && body.allowed === true;
      if (allowed && !body.limits?.length) this.#noteUnmatched(request);
      const { limits = [], explanation, receipt, remembered } = body;
      const decision = { allowed, status, decided: true, headers, limits, request, receipt, remembered, url };
      return explanation ? { ...decision, explanation } : decision;
    }
    if (answer.status < 500) throw new QuorateError(answer.status, answer.text);
    const [allowed, cause, url] = [this.#failsOpen && !answer.isOurFault, answer.cause ?? answer.text, answer.url];
    const sequel = `so requests ${allowed ? "pass uncounted" : "are denied"} until it answers`;
    if (!this.#isFailing) this.#warn(`Quorate gave no decision, ${sequel}: ${whyNot(answer)}`);
    this.#isFailing = true;
    return { allowed, status: allowed ? 200 : 503, decided: false, cause, headers: {}, limits: [], request, url };
  }

  /** Warns once for each domain and set of keys. Values may be secret. */
  #noteUnmatched({ domain, attributes }: Subject, warningOf = unlimited): void {
    const keys = JSON.stringify(Object.keys(attributes).sort());
    const warning = warningOf(`${JSON.stringify(domain)} with the keys ${keys}`.slice(0, UNMATCHED_TEXT_MAX));
    if (this.#unmatched.has(warning) || this.#unmatched.size >= UNMATCHED_MAX) return;
    this.#unmatched.add(warning);
    this.#warn(warning);
  }

  #charge(path: string, request: Decision["request"], query = this.#query): Promise<Answer> {
    const body = encode(request);
    this.#regions.probe(request);
    return this.#regions.postAnywhere(path + query, body);
  }

  #post(url: string | undefined, path: string, request: object): Promise<Answer> {
    return this.#regions.postTo(url, path, encode(request));
  }
}
