/** One POST: through `fetch`, or on Node.js straight through the dispatcher behind it, for a fraction of the CPU. */

import type { Explanation, Limit } from "./client.js";

export interface Target {
  origin: string;
  /** What comes before `/v1/`. */
  prefix: string;
  headers: Record<string, string>;
}

export interface Reply {
  status: number;
  /** Only the limit headers. */
  headers: Record<string, string>;
  /** For messages about a failure. A success may lack it. */
  text: string;
  /** Empty if it is no JSON. */
  body: {
    allowed?: boolean;
    outcome?: string;
    limits?: Limit[];
    explanation?: Explanation;
    receipt?: string;
    remembered?: boolean;
    settled?: boolean;
    paused?: boolean;
    lease?: string;
    expires_ms?: number;
    open_ms?: number;
    /** Each of Quorate's own refusals has one. */
    detail?: string;
  };
}

/** The interface that undici has for `DISPATCHER`. */
interface Dispatcher {
  dispatch(
    request: {
      origin: string;
      path: string;
      method: "POST";
      headers: Target["headers"];
      body: string;
      headersTimeout: number;
      bodyTimeout: number;
    },
    handler: {
      onConnect(abort: (reason: unknown) => void): void;
      onHeaders(status: number, namesAndValues: Buffer[]): boolean;
      onData(part: Buffer): boolean;
      onComplete(): void;
      onError(error: unknown): void;
    },
  ): unknown;
}

/** Where all copies of undici keep the dispatcher, which `setGlobalDispatcher` replaces. */
const DISPATCHER = Symbol.for("undici.globalDispatcher.1");
export const IS_WORKER = globalThis.navigator?.userAgent === "Cloudflare-Workers";
const LIMIT_HEADER = /^(ratelimit|x-ratelimit-|retry-after)/;

/** Only Node.js has one. A copy of undici in a Worker does not count: its connections would belong to one request. */
export function globalDispatcher(): Dispatcher | undefined {
  if (IS_WORKER) return undefined;
  // Node.js makes it when it loads `fetch` or one of its classes.
  if (!(DISPATCHER in globalThis)) new Headers();
  return Reflect.get(globalThis, DISPATCHER);
}

/** Rejects if no answer comes within `ms`. A refusal counts even if its body is cut off. */
export function post(target: Target, path: string, body: string, ms: number, own?: typeof fetch): Promise<Reply> {
  const dispatcher = own ? undefined : globalDispatcher();
  if (dispatcher) return dispatch(dispatcher, target, path, body, ms);
  return viaFetch(own ?? fetch, target, path, body, ms);
}

async function viaFetch(send: typeof fetch, target: Target, path: string, body: string, ms: number): Promise<Reply> {
  const signal = AbortSignal.timeout(ms);
  const request = { method: "POST", headers: new Headers(target.headers), body, signal, redirect: "manual" } as const;
  try {
    const response = await send(`${target.origin}${target.prefix}/v1/${path}`, request);
    const { status } = response;
    const text = await (status >= 400 ? response.text().catch(() => "") : response.text());
    const headers = Object.fromEntries([...response.headers].filter(([name]) => LIMIT_HEADER.test(name)));
    return { status, headers, text, body: parse(text) };
  } catch (error) {
    // A `fetch` of the user's may have an error of its own for this.
    throw signal.aborted ? signal.reason : error;
  }
}

function dispatch(dispatcher: Dispatcher, target: Target, path: string, body: string, ms: number): Promise<Reply> {
  const { origin, prefix, headers } = target;
  return new Promise((resolve, reject) => {
    const [reply, parts]: [Reply, Buffer[]] = [{ status: 0, headers: {}, text: "", body: {} }, []];
    let abort: ((reason: unknown) => void) | undefined;
    let timeout: DOMException | undefined;
    const onError = (error: unknown): void => {
      clearTimeout(timer);
      if (reply.status >= 400) resolve(reply);
      else reject(error);
    };
    const timer = setTimeout(() => {
      timeout = new DOMException(`no ${abort ? "answer has come" : "connection was made"} in time`, "TimeoutError");
      // Like the system's own errors of this kind, it then shows that nothing was sent.
      onError(abort ? timeout : Object.assign(timeout, { syscall: "connect" }));
      abort?.(timeout);
    }, ms);
    dispatcher.dispatch(
      // The timer above takes the place of undici's.
      { origin, path: `${prefix}/v1/${path}`, method: "POST", headers, body, headersTimeout: 0, bodyTimeout: 0 },
      {
        onConnect(stop) {
          // A request that has timed out while connecting is not sent.
          if (timeout) stop(timeout);
          abort = stop;
        },
        onHeaders(status, namesAndValues) {
          [reply.status, reply.headers] = [status, limitHeaders(namesAndValues)];
          return true;
        },
        onData: (part) => parts.push(part) > 0,
        onComplete() {
          clearTimeout(timer);
          reply.text = (parts.length === 1 ? parts[0] : Buffer.concat(parts)).toString();
          reply.body = parse(reply.text);
          resolve(reply);
        },
        onError,
      },
    );
  });
}

function limitHeaders(namesAndValues: Buffer[]): Reply["headers"] {
  const headers: Reply["headers"] = {};
  for (let at = 0; at < namesAndValues.length; at += 2) {
    const name = namesAndValues[at].toString("latin1").toLowerCase();
    if (!LIMIT_HEADER.test(name)) continue;
    const value = namesAndValues[at + 1].toString("latin1");
    headers[name] = name in headers ? `${headers[name]}, ${value}` : value;
  }
  return headers;
}

function parse(text: string): Reply["body"] {
  try {
    return JSON.parse(text) ?? {};
  } catch {
    return {};
  }
}

export function isTimeout(error: unknown): boolean {
  return Object(error).name === "TimeoutError";
}
