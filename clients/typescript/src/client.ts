/** Asks a region of Quorate whether a request may pass. It needs only `fetch`. */

import { lacksStore, Regions, type Answer } from "./regions.js";
import { Lines, sleep, Turn } from "./turns.js";

export type Attributes = Record<string, string>;
/** A missing value is left out. If all are missing, they count as empty. */
export type Values = Record<string, string | number | bigint | boolean | null | undefined>;
/** Gives a request's values to a middleware, or nothing to let it pass uncounted. */
export type ValuesOf<Request> = (request: Request) => Values | null | undefined | Promise<Values | null | undefined>;
export type Costs = Record<string, number>;

export interface Options<Url = string> {
  /** A region, or a list of them in the order of choice. */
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
  /** Is told of requests that match no policy. The default is `console.warn`. */
  warn?: (message: string) => void;
}

export interface Charge {
  cost?: number;
  costs?: Costs;
}

export interface Wait extends Charge {
  /** How long to wait, up to a day. */
  withinMs: number;
  /** Once it aborts, the call rejects with its reason instead of asking again. */
  signal?: AbortSignal;
}

/** A matching limit, as the HTTP API has it. */
export interface Limit {
  policy: string;
  allowed: boolean;
  reason: string;
  limit?: number;
  remaining?: number;
  used?: number;
  reset_ms?: number;
  retry_after_ms?: number;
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

const LIMIT_HEADER = /^(ratelimit|x-ratelimit-|retry-after)/;
/** The most that Quorate reads. It closes the connection on a huge body, and that could fail open. */
const BODY_MAX = 64 * 1024;
/** How many kinds of requests without a policy a client tells of, and how much of each. End users may choose the keys. */
const UNMATCHED_MAX = 100;
const UNMATCHED_TEXT_MAX = 400;

/** By request, the settlement or refund that may have counted, although the region does not remember it. */
const unremembered = new WeakMap<object, { body: string; isConfirmed: boolean }>();

export class Quorate {
  readonly #regions: Regions;
  readonly #failsOpen: boolean;
  /** For the path of a charge. */
  readonly #query: string;
  readonly #lines = new Lines();
  readonly #unmatched = new Set<string>();
  readonly #warn: (message: string) => void;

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
  }

  /** Charges all matching limits, or none. */
  async check(domain: string, attributes: Values, charge: Charge = {}): Promise<Decision> {
    const request = requestFor(domain, attributes, charge);
    return this.#decision(request, await this.#charge("check", request));
  }

  /** Like `check`, but waits for its turn. If it gives up, it returns the last denial. */
  async wait(domain: string, attributes: Values, { withinMs, signal, ...charge }: Wait): Promise<Decision> {
    const turn = new Turn(requestFor(domain, attributes, charge), withinMs);
    signal?.throwIfAborted();
    if (!this.#lines.holdsUp(turn)) await this.#ask(turn);
    if (!turn.goesOn()) return turn.decision;
    try {
      const isFirst = await sleep(turn.timeLeftMs(), signal, this.#lines.join(turn));
      while (isFirst && turn.goesOn()) {
        await sleep(turn.pauseMs(), signal);
        await this.#ask(turn);
      }
      return turn.decision;
    } finally {
      this.#lines.leave(turn);
    }
  }

  /** Replaces estimated costs. Returns whether Quorate has confirmed that; it is safe to repeat. */
  async settle(decision: Decision, costs: Costs): Promise<boolean> {
    const { allowed, decided, limits, receipt, request } = decision;
    if (!allowed) throw new TypeError("a denied request has charged nothing; settle only allowed ones");
    const charged = (decided && !lacksStore(limits) && request.costs) || {};
    const rest = Object.fromEntries(Object.entries(costs).map(([name, cost]) => [name, cost - (charged[name] ?? 0)]));
    // A report has ids of its own, so the check's makes a second settlement harmless.
    return receipt
      ? this.#confirm(decision, "settle", { receipt, costs })
      : this.#confirm(decision, "report", { ...request, cost: 0, costs: rest });
  }

  /** Like `settle`, but gives back all that was charged. */
  async refund(decision: Decision): Promise<boolean> {
    const { allowed, decided, limits, receipt, request } = decision;
    if (!allowed) throw new TypeError("a denied request has charged nothing; refund only allowed ones");
    const times = (factor: number): Charge => ({
      cost: (request.cost ?? 1) * factor,
      costs: request.costs && Object.fromEntries(Object.entries(request.costs).map(([name, n]) => [name, n * factor])),
    });
    if (receipt) return this.#confirm(decision, "settle", { receipt, ...times(0) });
    return decided && !lacksStore(limits) && this.#confirm(decision, "report", { ...request, ...times(-1) });
  }

  /** Like `check`, and also takes permits, which it renews until they are released. */
  async hold(domain: string, attributes: Values, charge: Charge = {}): Promise<Permit> {
    const [request, askedAt] = [requestFor(domain, attributes, charge), performance.now()];
    const answer = await this.#charge("acquire", request);
    const [decision, lost, lease] = [this.#decision(request, answer), new AbortController(), answer.body.lease];
    if (!lease) return { decision, lost: lost.signal, release: async () => {} };

    let renewal: ReturnType<typeof setTimeout> | undefined;
    let expiry: typeof renewal;
    let released: Promise<unknown> | undefined;
    const keepUntil = (endsAt: number): void => {
      clearTimeout(expiry);
      if (released || lost.signal.aborted) return;
      const left = endsAt - performance.now();
      expiry = setTimeout(() => lost.abort(), left);
      renewal = setTimeout(
        async () => {
          const [at, renewed] = [performance.now(), await this.#post(answer.url, "renew", { lease })];
          const lasts = renewed.status === 404 ? 0 : renewed.body.expires_ms;
          keepUntil(lasts === undefined ? endsAt : at + lasts);
        },
        Math.max(left / 3, 50),
      );
      // Only the work keeps a process running. Outside Node.js a timer may be a number.
      for (const timer of [expiry, renewal]) Object(timer).unref?.();
    };
    keepUntil(askedAt + (answer.body.expires_ms ?? 0));
    const release = async (): Promise<void> => {
      clearTimeout(renewal);
      clearTimeout(expiry);
      await (released ??= this.#post(answer.url, "release", { lease }));
    };
    return { decision, handle: lease, lost: lost.signal, release };
  }

  async #confirm({ limits, remembered, request, url }: Decision, path: string, settlement: object): Promise<boolean> {
    const [call, first] = [{ body: encode(settlement), isConfirmed: false }, unremembered.get(request)];
    if (first) return first.body === call.body && first.isConfirmed;
    // A region that could not remember the check is likely to count each attempt.
    const mayRepeat = remembered !== false || lacksStore(limits);
    if (!mayRepeat) unremembered.set(request, call);
    const { status, body, text, maybeChargedIn } = await this.#regions.postTo(url, path, call.body, mayRepeat);
    if (status === 200 && body.remembered === false) unremembered.set(request, call);
    else if (!mayRepeat && (status < 500 || !maybeChargedIn)) unremembered.delete(request);
    if (status !== 200 && status < 500) throw new QuorateError(status, text);
    return (call.isConfirmed = status === 200 && body.settled !== false);
  }

  async #ask(turn: Turn): Promise<void> {
    const { request, maybeChargedIn } = turn;
    const answer = await (maybeChargedIn
      ? this.#post(maybeChargedIn, `check${this.#query}`, request)
      : this.#charge("check", request));
    turn.note(answer, this.#decision(request, answer));
  }

  #decision(request: Decision["request"], answer: Answer): Decision {
    if (answer.status === 429 || answer.body.allowed !== undefined) {
      const { status, body, url } = answer;
      const headers = Object.fromEntries([...answer.headers].filter(([name]) => LIMIT_HEADER.test(name)));
      const allowed = status === 200 && body.allowed === true;
      if (allowed && !body.limits?.length) this.#noteUnmatched(request);
      const { limits = [], receipt, remembered } = body;
      return { allowed, status, decided: true, headers, limits, request, receipt, remembered, url };
    }
    if (answer.status < 500) throw new QuorateError(answer.status, answer.text);
    const [allowed, cause, url] = [this.#failsOpen && !answer.isOurFault, answer.cause ?? answer.text, answer.url];
    return { allowed, status: allowed ? 200 : 503, decided: false, cause, headers: {}, limits: [], request, url };
  }

  /** Warns once for each domain and set of keys. Values may be secret. */
  #noteUnmatched({ domain, attributes }: Decision["request"]): void {
    const keys = JSON.stringify(Object.keys(attributes).sort());
    const kind = `${JSON.stringify(domain)} with the keys ${keys}`.slice(0, UNMATCHED_TEXT_MAX);
    if (this.#unmatched.has(kind) || this.#unmatched.size >= UNMATCHED_MAX) return;
    this.#unmatched.add(kind);
    this.#warn(`No policy matches a request to ${kind}, so it passes unlimited. Check its domain and attributes`);
  }

  #charge(path: string, request: Decision["request"]): Promise<Answer> {
    const body = encode(request);
    this.#regions.probe({ domain: request.domain, attributes: request.attributes, cost: 0 });
    return this.#regions.postAnywhere(path + this.#query, body);
  }

  #post(url: string | undefined, path: string, request: object): Promise<Answer> {
    return this.#regions.postTo(url, path, encode(request));
  }
}

function requestFor(domain: string, values: Values, { cost, costs }: Charge): Decision["request"] {
  const all = Object.entries(values);
  const given = all.filter(([, value]) => value !== undefined && value !== null);
  const attributes = (given.length > 0 ? given : all).map(([name, value]) => [name, text(value ?? "")]);
  return { id: crypto.randomUUID(), domain, attributes: Object.fromEntries(attributes), cost, costs };
}

/** As the Python client spells it. An object stays, as from `?key=1&key=2`, and is refused. */
function text(value: unknown): unknown {
  return typeof value === "object" ? value : String(value).replace(/\p{Surrogate}/gu, "?");
}

function encode(request: object): string {
  const body = JSON.stringify(request);
  // A code unit has at most three bytes.
  if (body.length * 3 > BODY_MAX && new Blob([body]).size > BODY_MAX) {
    throw new QuorateError(413, `the body is larger than ${BODY_MAX} bytes`);
  }
  return body;
}
