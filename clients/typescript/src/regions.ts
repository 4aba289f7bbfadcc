/** Which region a call goes to, how often, and for how long. */

import type { Limit, Options } from "./client.js";

export interface Answer {
  url: string;
  status: number;
  headers: Headers;
  text: string;
  /** Why none came. The status is then 503. */
  cause?: unknown;
  /** The region in which a failed attempt may have charged the call. */
  maybeChargedIn?: string;
  body: {
    allowed?: boolean;
    outcome?: string;
    limits?: Limit[];
    receipt?: string;
    settled?: boolean;
    lease?: string;
    expires_ms?: number;
  };
}

interface Region {
  url: string;
  /** `WORKS`, or when it began to fail. */
  workedUntil: number;
  probedAt: number;
}

const WORKS = Number.MAX_SAFE_INTEGER;
/** The pause before each round of attempts. A call's id makes its repeats safe, in one region. */
const PAUSES_MS = [0, 20, 200];
const PROBE_INTERVAL_MS = 1000;
/** How a daemon says that it has not looked at a request. */
const NO_POLICIES = "the policies are not known yet";
/** The codes of errors that come before a request is sent. */
const UNREACHED = /^(ECONNREFUSED|UND_ERR_CONNECT_TIMEOUT|UNABLE_TO_VERIFY_LEAF_SIGNATURE)$|(^|_)CERT(_|$)/;

/** In the order of choice. Charges avoid one that has failed, until a probe finds it working. */
export class Regions {
  readonly #all: Region[];
  readonly #timeoutMs: number;
  readonly #token?: string;
  readonly #fetch?: typeof fetch;

  constructor({ url, timeoutMs, token, fetch }: Options<string | readonly string[]>) {
    const urls = [url].flat().map((one) => new URL(one).href.replace(/\/$/, ""));
    this.#all = urls.map((url) => ({ url, workedUntil: WORKS, probedAt: 0 }));
    this.#timeoutMs = timeoutMs ?? 3000;
    this.#token = token;
    this.#fetch = fetch;
    if (urls.length === 0) throw new TypeError("url is an empty list; give at least one");
    if (!urls.every((url) => /^https?:/.test(url))) throw new TypeError("url must begin with http:// or https://");
    if (!(this.#timeoutMs > 0)) throw new TypeError("timeoutMs must be a positive number");
  }

  postAnywhere(path: string, body: string): Promise<Answer> {
    const choices = [...this.#all].sort((a, b) => b.workedUntil - a.workedUntil);
    return this.#post(choices, path, body);
  }

  /** A decision of a client with other URLs goes to the first. */
  postTo(url: string | undefined, path: string, body: string): Promise<Answer> {
    return this.#post([this.#all.find((region) => region.url === url) ?? this.#all[0]], path, body);
  }

  /** Sends a check that spends nothing to the regions that have failed. Nobody waits for it. */
  probe(check: object): void {
    const now = performance.now();
    for (const region of this.#all) {
      if (now < Math.max(region.workedUntil, region.probedAt) + PROBE_INTERVAL_MS) continue;
      region.probedAt = now;
      void this.#send(region, "check", JSON.stringify(check), this.#timeoutMs / 2);
    }
  }

  /** A call stays with the first region that may have charged it. An attempt that hangs leaves time for another. */
  async #post(choices: Region[], path: string, body: string): Promise<Answer> {
    const deadline = performance.now() + this.#timeoutMs;
    let failure: Answer | undefined;
    let maybeChargedIn: string | undefined;
    for (const pause of PAUSES_MS) {
      if (performance.now() + pause >= deadline) break;
      if (pause > 0) await new Promise((resolve) => setTimeout(resolve, pause));
      for (const region of choices) {
        const timeoutMs = Math.min(deadline - performance.now(), this.#timeoutMs / 2);
        if (timeoutMs <= 0 || !choices.includes(region)) break;
        const answer = await this.#send(region, path, body, timeoutMs);
        if (answer.status < 500) return { ...answer, maybeChargedIn };
        if (mayHaveCharged(answer)) [choices, maybeChargedIn] = [[region], region.url];
        // A policy's denial outranks a later silence, which could fail open.
        if (failure?.body.allowed === undefined) failure = answer;
      }
    }
    return { ...(failure ?? missing(choices[0].url, "no time for an attempt")), maybeChargedIn };
  }

  async #send(region: Region, path: string, body: string, timeoutMs: number): Promise<Answer> {
    const headers = new Headers({ "content-type": "application/json" });
    if (this.#token) headers.set("authorization", `Bearer ${this.#token}`);
    const [send, signal] = [this.#fetch ?? fetch, AbortSignal.timeout(Math.ceil(timeoutMs))];
    const answer = await send(`${region.url}/v1/${path}`, { method: "POST", headers, body, signal, redirect: "manual" })
      .then((response) => read(region.url, response))
      .catch((cause: unknown) => missing(region.url, cause));
    if (this.#all.length > 1) note(region, answer);
    return answer;
  }
}

export function lacksStore(limits: Limit[] = []): boolean {
  return limits.some(({ reason }) => reason === "store_unavailable");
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
  return !text.includes(NO_POLICIES) && !isUnreached(Object(cause).cause ?? cause);
}

function isUnreached(error: unknown): boolean {
  const { code, syscall, errors } = Object(error);
  if (Array.isArray(errors)) return errors.every(isUnreached);
  return syscall === "connect" || syscall === "getaddrinfo" || UNREACHED.test(String(code));
}

function missing(url: string, cause: unknown): Answer {
  return { url, status: 503, headers: new Headers(), text: "", cause, body: {} };
}

async function read(url: string, response: Response): Promise<Answer> {
  const { status, headers } = response;
  // A refusal counts even if its body is cut off.
  const text = await (status >= 400 ? response.text().catch(() => "") : response.text());
  try {
    return { url, status, headers, text, body: JSON.parse(text) ?? {} };
  } catch {
    return { url, status, headers, text, body: {} };
  }
}
