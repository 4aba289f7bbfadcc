/** How the back office's calls reach the admin listener, how often, and how they fail. */

import { bearer, isPassing, QuorateError } from "./bodies.js";
import type { BackOfficeOptions } from "./office.js";
import { sleep } from "./turns.js";

/** The admin listener has not completed a call in time. A change may have been made; it is safe to repeat. */
export class UnavailableError extends Error {
  override name = "UnavailableError";
}

/** Each is safe to repeat, and `Listener` relies on that. */
export interface Request<Body, Result> {
  /** The client's method, for errors. */
  call: string;
  path: string;
  query?: [string, string][];
  /** Makes it a POST. */
  body?: string;
  /** Gives nothing if the answer is not the admin API's. */
  read: (body: Partial<Body>) => Result | undefined;
  /** The result for a name that is not registered, if that is no error. */
  unregistered?: Result;
}

interface Reply {
  /** 503 if no answer came. */
  status: number;
  body: object;
  /** What a daemon says is wrong. */
  problem?: string;
  text: string;
  cause?: unknown;
}

/** The pause before each further attempt. */
const PAUSES_MS = [100, 500, 2000];
/** The longest time of a timer. */
const TIMEOUT_MAX_MS = 2 ** 31 - 1;
/** Half of the headers that Quorate reads. It would close the connection on more, which looks like an outage. */
const TARGET_MAX = 8 * 1024;
/** How a daemon says that a name is not registered, and that its listener has no such path. */
const NO_CUSTOMER = "there is no customer";
const NO_PATH = "there is nothing here";
const GIVE_URL = "`url` must be a member's admin listener (`listen.admin`), not the one for decisions";
const GIVE_TOKEN = "`token` must be the back office's token or the admin token, not a caller's";

/** A member's admin listener. */
export class Listener {
  readonly #url: string;
  readonly #timeoutMs: number;
  readonly #headers: Record<string, string> = { "content-type": "application/json" };
  readonly #fetch?: typeof fetch;

  constructor({ url, token, timeoutMs = 30_000, fetch }: BackOfficeOptions) {
    if (typeof url !== "string" || !/^https?:\/\/[^@?#]+$/i.test(url)) {
      throw new TypeError("url must be one admin listener's address, such as http://localhost:8083");
    }
    if (!(timeoutMs > 0 && timeoutMs <= TIMEOUT_MAX_MS)) {
      throw new TypeError(`timeoutMs is ${timeoutMs}; give the milliseconds that a call may take`);
    }
    if (token) this.#headers.authorization = bearer(token);
    [this.#url, this.#timeoutMs, this.#fetch] = [new URL(url).href.replace(/\/+$/, ""), timeoutMs, fetch];
  }

  /** An attempt that hangs leaves time for another. */
  async ask<Body, Result>(request: Request<Body, Result>): Promise<Result> {
    const target = request.query?.length ? `${request.path}?${new URLSearchParams(request.query)}` : request.path;
    if (target.length > TARGET_MAX) {
      throw new QuorateError(414, `the path and query have over ${TARGET_MAX} bytes; shorten the names or reason`);
    }
    const [deadline, longestMs] = [performance.now() + this.#timeoutMs, this.#timeoutMs / 2];
    let reply = await this.#send(target, request.body, longestMs);
    for (const pause of PAUSES_MS) {
      const timeoutMs = Math.min(deadline - performance.now() - pause, longestMs);
      if (!isPassing(reply) || timeoutMs <= 0) break;
      await sleep(pause);
      reply = await this.#send(target, request.body, timeoutMs);
    }
    return this.#result(request, reply);
  }

  async #send(target: string, body: string | undefined, timeoutMs: number): Promise<Reply> {
    const [send, signal] = [this.#fetch ?? fetch, AbortSignal.timeout(Math.ceil(timeoutMs))];
    const [method, headers] = [body === undefined ? "GET" : "POST", new Headers(this.#headers)];
    try {
      const response = await send(this.#url + target, { method, headers, body, signal, redirect: "manual" });
      return replyOf(response.status, await response.text());
    } catch (cause) {
      // `fetch` itself says only that it has failed.
      const { message, code } = Object(Object(cause).cause ?? cause);
      return { status: 503, body: {}, text: String(message || code || cause), cause };
    }
  }

  #result<Body, Result>(request: Request<Body, Result>, reply: Reply): Result {
    const [place, { status, problem, text, cause }] = [`${request.call} at ${this.#url}`, reply];
    // A change is sent as a batch of one.
    let detail = problem?.replace(/^#\/(customers\/0\/)?/, "") ?? text;
    if (isPassing(reply)) {
      const advice = request.body === undefined ? "Try again later" : "The change may have been made; repeat the call";
      throw new UnavailableError(`Quorate has not completed ${place}: ${detail}. ${advice}`, { cause });
    }
    if (status === 200) {
      const result = request.read(reply.body);
      if (result === undefined) throw new QuorateError(200, `${place}: the answer is not the admin API's; ${GIVE_URL}`);
      refuseInexact(result, place);
      return result;
    }
    if (request.unregistered !== undefined && status === 404 && detail.startsWith(NO_CUSTOMER)) {
      return request.unregistered;
    }
    if (status === 401) {
      detail = `the token is missing or wrong; ${GIVE_TOKEN}, and ${GIVE_URL}`;
    } else if (problem === undefined || detail.startsWith(NO_PATH)) {
      detail = `the admin API is not here; ${GIVE_URL}. The answer was ${JSON.stringify(detail.slice(0, 200))}`;
    }
    throw new QuorateError(status, `${place}: ${detail}`);
  }
}

function replyOf(status: number, whole: string): Reply {
  const text = whole.slice(0, 500);
  try {
    const body = Object(JSON.parse(whole));
    return { status, body, problem: typeof body.detail === "string" ? body.detail : undefined, text };
  } catch {
    return { status, body: {}, text };
  }
}

/** `JSON.parse` has rounded a larger number, and a bill must not be rounded. */
function refuseInexact(result: unknown, place: string): void {
  if (typeof result !== "object" || result === null) return;
  for (const [field, value] of Object.entries(result)) {
    if (typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER) {
      const of = "policy" in result ? ` of the policy ${JSON.stringify(result.policy)}` : "";
      const fix = "sum fewer rows, or read it with `quorate usage --csv`";
      throw new RangeError(`${place}: \`${field}\`${of} is 2^53 or more, so a number cannot hold it exactly; ${fix}`);
    }
    refuseInexact(value, place);
  }
}
