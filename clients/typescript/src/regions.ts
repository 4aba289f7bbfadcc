/** Which region a call goes to, how often, and for how long. */

import { Batcher } from "./batches.js";
import { bearer, probeFor, type Subject } from "./bodies.js";
import type { Limit, Options } from "./client.js";
import { Crowd } from "./crowd.js";
import { isTimeout, type Reply, type Target } from "./exchange.js";
import { Transport } from "./transport.js";

export interface Answer extends Reply {
  url: string;
  /** Why none came. The status is then 503. */
  cause?: unknown;
  /** None came because this process had no connection to spare. That says nothing about Quorate. */
  isOurFault?: boolean;
  /** The region in which a failed attempt may have charged the call. */
  maybeChargedIn?: string;
  /** When the first attempt began, if all have failed. */
  askedAt?: number;
}

/** Where a request goes that is sent again much later. It is up to date also while an attempt is on its way. */
export interface Route {
  url?: string;
  /** Whether it must go to `url` in any case. Otherwise it must once it may have arrived there. */
  isFixed: boolean;
  /** The attempts that have counted, or may have. */
  arrivals: number;
}

interface Manner {
  mayRepeat?: boolean;
  charges?: boolean;
  route?: Route;
}

interface Time {
  /** An attempt that a batch hands back keeps this, so the time that it has lost there counts as lost to a crowd. */
  askedAt: number;
  deadline: number;
}

interface Region {
  /** Without a login. */
  url: string;
  /** `WORKS`, or when it began to fail. */
  workedUntil: number;
  probedAt: number;
  /** The last ends of attempts that had a fair chance. */
  answeredAt: number;
  failedAt: number;
  transport: Transport;
  batcher?: Batcher;
}

const WORKS = Number.MAX_SAFE_INTEGER;
/** The pause before each round of attempts. A call's id makes its repeats safe, in one region. */
const PAUSES_MS = [0, 20, 200];
/** How long a call that may have been charged goes on. A region remembers an id for at least 60 s. */
export const DOUBT_MAX_MS = 45_000;
/** How much too early a timeout may end. */
const TIMER_SLACK_MS = 20;
/** The part of its time that a call may lose to a crowd, and still have had a fair chance. */
const LOSS_MAX = 1 / 8;
const PROBE_INTERVAL_MS = 1000;
/** How a daemon says that it has not looked at a request. */
const NO_POLICIES = "the policies are not known yet";
const NO_TURN = "this process has too many calls at once";
/** The codes of errors that come before a request is sent. */
const UNREACHED = /^(ECONNREFUSED|UND_ERR_CONNECT_TIMEOUT|UNABLE_TO_VERIFY_LEAF_SIGNATURE)$|(^|_)CERT(_|$)/;
/** The codes for a lack of file descriptors or memory. */
const LACKS = /^(EMFILE|ENFILE|ENOBUFS|ENOMEM)$/;

/** In the order of choice. Charges avoid one that has failed, until a probe finds it working. */
export class Regions {
  readonly #all: Region[];
  readonly timeoutMs: number;
  readonly #crowd: Crowd;

  constructor({ url, timeoutMs, token, fetch }: Options<string | readonly string[]>) {
    this.timeoutMs = timeoutMs ?? 3000;
    this.#all = [url].flat().map((one) => regionAt(targetOf(one, token), this.timeoutMs, fetch));
    this.#crowd = new Crowd(this.timeoutMs * LOSS_MAX);
    if (this.#all.length === 0) throw new TypeError("url is an empty list; give at least one");
    if (!(this.timeoutMs > 0)) throw new TypeError("timeoutMs must be a positive number");
  }

  postAnywhere(path: string, body: string, { charges = true } = {}): Promise<Answer> {
    return this.#post(this.#choices(), path, body, { charges });
  }

  postTo(url: string | undefined, path: string, body: string): Promise<Answer> {
    return this.#post([this.#at(url)], path, body, {});
  }

  postAlong(route: Route, path: string, body: string, mayRepeat: boolean): Promise<Answer> {
    if (!isTied(route)) return this.#post(this.#choices(), path, body, { mayRepeat, route });
    const region = this.#at(route.url);
    route.url = region.url;
    return this.#post([region], path, body, { mayRepeat, route });
  }

  firstChoice(): string {
    return this.#choices()[0].url;
  }

  /** Sends a check that spends nothing to the regions that have failed. Nobody waits for it. */
  probe(subject: Subject): void {
    for (const region of this.#all) {
      if (region.workedUntil === WORKS) continue;
      const now = performance.now();
      if (now < Math.max(region.workedUntil, region.probedAt) + PROBE_INTERVAL_MS) continue;
      region.probedAt = now;
      void region.transport.post("check", JSON.stringify(probeFor(subject)), Math.ceil(this.timeoutMs / 2)).then(
        (reply) => this.#noted(region, answerOf(region.url, reply)),
        (cause: unknown) => this.#noted(region, missing(region.url, cause)),
      );
    }
  }

  #choices(): Region[] {
    return this.#all.length === 1 ? this.#all : [...this.#all].sort((a, b) => b.workedUntil - a.workedUntil);
  }

  /** A decision of a client with other URLs goes to the first. */
  #at(url: string | undefined): Region {
    return this.#all.find((region) => region.url === url) ?? this.#all[0];
  }

  /** A call stays with the first region that may have charged it. An attempt that hangs leaves time for another. */
  async #post(choices: Region[], path: string, body: string, manner: Manner): Promise<Answer> {
    const { mayRepeat = true, charges = true, route } = manner;
    const beganAt = performance.now();
    const deadline = beganAt + this.timeoutMs;
    let failure: Answer | undefined;
    let maybeChargedIn: string | undefined;
    let lackedConnection = false;
    // The lack is no matter if the attempts that had a connection have all failed meanwhile.
    const isHeldUp = (): boolean =>
      lackedConnection && !choices.every(({ answeredAt, failedAt }) => answeredAt < beganAt && beganAt <= failedAt);
    for (let round = 0; round < PAUSES_MS.length || isHeldUp(); round++) {
      const pause = PAUSES_MS[Math.min(round, PAUSES_MS.length - 1)];
      if (failure && (performance.now() + pause >= deadline || (maybeChargedIn && !mayRepeat))) break;
      if (pause > 0) await new Promise((resolve) => setTimeout(resolve, pause));
      for (const region of choices) {
        if (failure && (performance.now() >= deadline || !choices.includes(region))) break;
        if (route && !setsOut(route, region)) continue;
        const time = { askedAt: performance.now(), deadline };
        // A retry goes alone, since its batch may have been the trouble.
        let answer = await this.#attempt(region, path, body, time, mayRepeat && !failure);
        while (!answer) answer = await this.#attempt(region, path, body, time, false);
        if (route && (answer.status < 500 ? answer.status !== 200 : !mayHaveCharged(answer))) route.arrivals--;
        const now = performance.now();
        if (answer.status < 500) {
          region.answeredAt = now;
          answer.maybeChargedIn = maybeChargedIn;
          return answer;
        }
        lackedConnection ||= answer.isOurFault === true;
        const wasTooLate = lackedConnection && now > deadline - TIMER_SLACK_MS;
        if (!answer.isOurFault && !wasTooLate) region.failedAt = now;
        if (charges && mayHaveCharged(answer)) [choices, maybeChargedIn] = [[region], region.url];
        // A policy's denial outranks a later silence, which could fail open.
        if (failure?.body.allowed === undefined) failure = answer;
      }
    }
    failure ??= missing(choices[0].url, "no time for an attempt");
    return { ...failure, maybeChargedIn, askedAt: beganAt, isOurFault: isHeldUp() };
  }

  /** Gives nothing if a batch has handed the call back. */
  async #attempt(region: Region, path: string, body: string, time: Time, mayBatch: boolean): Promise<Answer | undefined> {
    const [crowd, { askedAt, deadline }] = [this.#crowd, time];
    try {
      if (crowd.enter() && !(await crowd.hasTurn(deadline))) return { ...missing(region.url, NO_TURN), isOurFault: true };
      const beganAt = performance.now();
      const timeoutMs = Math.max(Math.min(deadline - beganAt, this.timeoutMs / 2), 1);
      const hasAllTime = timeoutMs >= this.timeoutMs / 2;
      const mayFindCompany = crowd.hasSeveral || region.batcher?.expectsCompany;
      const batcher = mayBatch && hasAllTime && mayFindCompany ? region.batcher : undefined;
      try {
        const reply = await (batcher?.post(path, body) ?? region.transport.post(path, body, Math.ceil(timeoutMs)));
        return reply && this.#noted(region, answerOf(region.url, reply));
      } catch (cause) {
        const answer = missing(region.url, cause);
        const isCutShort = !hasAllTime && beganAt - askedAt > crowd.lossMaxMs;
        // A timeout says nothing about the region if a crowd has held up the attempt.
        if (isTimeout(cause) && (isCutShort || crowd.hasStalledSince(beganAt))) answer.isOurFault = true;
        return this.#noted(region, answer);
      }
    } finally {
      crowd.leave();
    }
  }

  /** Notes what the answer says about the region, and passes it on. */
  #noted(region: Region, answer: Answer): Answer {
    if (this.#all.length > 1 && !answer.isOurFault) note(region, answer);
    return answer;
  }
}

function regionAt(target: Target, timeoutMs: number, own?: typeof fetch): Region {
  const [url, transport] = [target.origin + target.prefix, new Transport(target, own)];
  const batcher = transport.mayMerge ? new Batcher(transport, Math.ceil(timeoutMs / 2)) : undefined;
  return { url, workedUntil: WORKS, probedAt: 0, answeredAt: -1, failedAt: -1, transport, batcher };
}

/** A login becomes a header: `fetch` refuses one in a URL, which would look like an outage. */
function targetOf(address: string, token?: string): Target {
  const { protocol, username, password, origin, pathname } = new URL(address);
  if (!/^https?:/.test(protocol)) throw new TypeError("url must begin with http:// or https://");
  const headers: Target["headers"] = { "content-type": "application/json" };
  if (username || password) {
    const byteOf = (_: string, hex: string): string => String.fromCharCode(parseInt(hex, 16));
    headers.authorization = `Basic ${btoa(`${username}:${password}`.replace(/%([\da-f]{2})/gi, byteOf))}`;
  } else if (token) headers.authorization = bearer(token);
  return { origin, prefix: pathname.replace(/\/$/, ""), headers };
}

export function lacksStore(limits: Limit[] = []): boolean {
  return limits.some(({ reason }) => reason === "store_unavailable");
}

export function whyNot({ cause, text }: Answer): string {
  return JSON.stringify(String(Object(cause).cause ?? cause ?? text).slice(0, 500));
}

export function isTied({ isFixed, arrivals }: Route): boolean {
  return isFixed || arrivals > 0;
}

/** Notes an attempt before it is sent, since a runtime may drop it. Refuses it if the route leads elsewhere by now. */
function setsOut(route: Route, { url }: Region): boolean {
  if (isTied(route) && route.url !== url) return false;
  route.url = url;
  route.arrivals++;
  return true;
}

function note(region: Region, { status, body: { limits } }: Answer): void {
  // Also if `on_store_failure` has admitted the request: another region could count the next one.
  if (status >= 500 || lacksStore(limits)) {
    region.workedUntil = Math.min(region.workedUntil, performance.now());
  } else {
    region.workedUntil = WORKS;
  }
}

function mayHaveCharged({ body, text, cause }: Answer): boolean {
  if (body.allowed !== undefined) return body.outcome !== undefined;
  return cause !== NO_TURN && !text.includes(NO_POLICIES) && !isUnreached(Object(cause).cause ?? cause);
}

function isUnreached(error: unknown): boolean {
  const { code, syscall, errors } = Object(error);
  if (Array.isArray(errors)) return errors.every(isUnreached);
  return syscall === "connect" || syscall === "getaddrinfo" || UNREACHED.test(String(code));
}

function isLack(error: unknown): boolean {
  const { code, syscall, errors } = Object(error);
  if (Array.isArray(errors)) return errors.some(isLack);
  // A resolver that cannot open its files says that the name is unknown.
  return LACKS.test(String(code)) || (syscall === "getaddrinfo" && areDescriptorsUsedUp());
}

function areDescriptorsUsedUp(): boolean {
  try {
    const files = Object(globalThis).process?.getBuiltinModule?.("node:fs");
    files?.closeSync(files.openSync("/dev/null"));
    return false;
  } catch (error) {
    return isLack(error);
  }
}

function missing(url: string, cause: unknown): Answer {
  const isOurFault = isLack(Object(cause).cause ?? cause);
  return { url, status: 503, headers: {}, text: "", cause, isOurFault, body: {} };
}

function answerOf(url: string, { status, headers, text, body }: Reply): Answer {
  return { url, status, headers, text, body, maybeChargedIn: undefined };
}
