/** Asks a region of Quorate whether a request may pass. It needs only `fetch`. */

export type Attributes = Record<string, string>;
export type Costs = Record<string, number>;

export interface Options {
  url: string;
  /** Decides if Quorate gives no decision in time. */
  onFailure: "open" | "closed";
  /** How long a call may take, retries included. The default is 3,000. */
  timeoutMs?: number;
  token?: string;
  /** For TLS with your own authority or certificate. */
  fetch?: typeof fetch;
}

export interface Charge {
  cost?: number;
  costs?: Costs;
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
}

export interface Permit {
  decision: Decision;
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

interface Answer {
  status: number;
  headers: Headers;
  text: string;
  /** Why none came. The status is then 503. */
  cause?: unknown;
  body: { allowed?: boolean; limits?: Limit[]; receipt?: string; settled?: boolean; lease?: string; expires_ms?: number };
}

/** The pause before each attempt. A call's id makes its repeats safe. */
const PAUSES_MS = [0, 20, 200];
const LIMIT_HEADER = /^(ratelimit|x-ratelimit-|retry-after)/;
/** The most that Quorate reads. It closes the connection on a huge body, and that could fail open. */
const BODY_MAX = 64 * 1024;

export class Quorate {
  readonly #options: Options;
  readonly #timeoutMs: number;

  constructor(options: Options) {
    this.#options = { ...options, url: new URL(options.url).href.replace(/\/$/, "") };
    this.#timeoutMs = options.timeoutMs ?? 3000;
    if (!/^https?:/.test(this.#options.url)) throw new TypeError("url must begin with http:// or https://");
    if (!["open", "closed"].includes(options.onFailure)) throw new TypeError('onFailure must be "open" or "closed"');
    if (!(this.#timeoutMs > 0)) throw new TypeError("timeoutMs must be a positive number");
  }

  /** Charges all matching limits, or none. */
  async check(domain: string, attributes: Attributes, { cost, costs }: Charge = {}): Promise<Decision> {
    const request = { id: crypto.randomUUID(), domain, attributes, cost, costs };
    return this.#decision(request, await this.#post("check", request));
  }

  /** Replaces estimated costs. Returns whether Quorate has confirmed that; it is safe to repeat. */
  async settle({ allowed, decided, receipt, request }: Decision, costs: Costs): Promise<boolean> {
    if (!allowed) throw new TypeError("a denied request has charged nothing; settle only allowed ones");
    const charged = (decided && request.costs) || {};
    const rest = Object.fromEntries(Object.entries(costs).map(([name, cost]) => [name, cost - (charged[name] ?? 0)]));
    // A report has ids of its own, so the check's makes a second settlement harmless.
    const answer = await (receipt
      ? this.#post("settle", { receipt, costs })
      : this.#post("report", { ...request, cost: 0, costs: rest }));
    if (answer.status !== 200 && answer.status < 500) throw new QuorateError(answer.status, answer.text);
    return answer.status === 200 && answer.body.settled !== false;
  }

  /** Like `check`, and also takes permits, which it renews until they are released. */
  async hold(domain: string, attributes: Attributes, { cost, costs }: Charge = {}): Promise<Permit> {
    const [request, askedAt] = [{ id: crypto.randomUUID(), domain, attributes, cost, costs }, performance.now()];
    const answer = await this.#post("acquire", request);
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
          const [at, renewed] = [performance.now(), await this.#post("renew", { lease })];
          const lasts = renewed.status === 404 ? 0 : renewed.body.expires_ms;
          keepUntil(lasts === undefined ? endsAt : at + lasts);
        },
        Math.max(left / 3, 50),
      );
    };
    keepUntil(askedAt + (answer.body.expires_ms ?? 0));
    const release = async (): Promise<void> => {
      clearTimeout(renewal);
      clearTimeout(expiry);
      await (released ??= this.#post("release", { lease }));
    };
    return { decision, lost: lost.signal, release };
  }

  #decision(request: Decision["request"], answer: Answer): Decision {
    if (answer.status === 429 || answer.body.allowed !== undefined) {
      const { status, body } = answer;
      const headers = Object.fromEntries([...answer.headers].filter(([name]) => LIMIT_HEADER.test(name)));
      const allowed = status === 200 && body.allowed === true;
      return { allowed, status, decided: true, headers, limits: body.limits ?? [], request, receipt: body.receipt };
    }
    if (answer.status < 500) throw new QuorateError(answer.status, answer.text);
    const [allowed, cause] = [this.#options.onFailure === "open", answer.cause ?? answer.text];
    return { allowed, status: allowed ? 200 : 503, decided: false, cause, headers: {}, limits: [], request };
  }

  /** The last answer. An attempt that hangs leaves time for another. */
  async #post(path: string, request: object): Promise<Answer> {
    const { url, token, fetch: send = fetch } = this.#options;
    const headers = new Headers({ "content-type": "application/json" });
    if (token) headers.set("authorization", `Bearer ${token}`);
    const [body, deadline] = [JSON.stringify(request), performance.now() + this.#timeoutMs];
    if (new Blob([body]).size > BODY_MAX) throw new QuorateError(413, `the body is larger than ${BODY_MAX} bytes`);
    let answer: Answer | undefined;
    let cause: unknown;
    for (const pause of PAUSES_MS) {
      const left = deadline - performance.now() - pause;
      if (left <= 0 || (answer && answer.status < 500)) break;
      if (pause > 0) await new Promise((resolve) => setTimeout(resolve, pause));
      const signal = AbortSignal.timeout(Math.ceil(Math.min(left, this.#timeoutMs / 2)));
      answer = await send(`${url}/v1/${path}`, { method: "POST", headers, body, signal, redirect: "manual" })
        .then(read)
        .catch((error: unknown) => {
          cause = error;
          return answer;
        });
    }
    return answer ?? { status: 503, headers: new Headers(), text: "", cause, body: {} };
  }
}

async function read(response: Response): Promise<Answer> {
  const { status, headers } = response;
  // A refusal counts even if its body is cut off.
  const text = await (status >= 400 ? response.text().catch(() => "") : response.text());
  try {
    return { status, headers, text, body: JSON.parse(text) ?? {} };
  } catch {
    return { status, headers, text, body: {} };
  }
}
