/** The dispatcher behind the `fetch` of Node.js. An application may replace it, for a proxy or its own certificates. */

import { timeoutError, type Exchange, type Target } from "./exchange.js";

/** The interface that undici has for `DISPATCHER`. */
export interface Dispatcher {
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
/** Since undici 8, the one above only wraps this one. */
const WRAPPED = Symbol.for("undici.globalDispatcher.2");
const GLOBALS = globalThis as unknown as Record<symbol, Dispatcher | undefined>;
export const IS_WORKER = globalThis.navigator?.userAgent === "Cloudflare-Workers";

/** Only Node.js has one. A copy of undici in a Worker does not count: its connections would belong to one request. */
export function globalDispatcher(): Dispatcher | undefined {
  if (IS_WORKER) return undefined;
  // Node.js makes it when it loads `fetch` or one of its classes.
  if (!GLOBALS[DISPATCHER]) new Headers();
  return GLOBALS[DISPATCHER];
}

/**
 * Whether it is an `Agent` without options, such as Node.js makes, so that nothing is lost by going around it.
 *
 * undici has no API for that question. If it changes these fields, the answer is no, and that costs only CPU.
 */
export function isDefault(dispatcher: Dispatcher): boolean {
  const agent = dispatcher.constructor?.name === "Dispatcher1Wrapper" ? Reflect.get(globalThis, WRAPPED) : dispatcher;
  // `compose` gives a proxy that differs only in `dispatch`.
  if (agent?.constructor?.name !== "Agent" || agent.dispatch !== agent.constructor.prototype.dispatch) return false;
  const { factory, options } = Object.fromEntries(
    Object.getOwnPropertySymbols(agent).map((field) => [field.description, agent[field]]),
  );
  const isUnset = (option: unknown): boolean => option === undefined || option === Infinity;
  return factory?.name === "defaultFactory" && options !== undefined && Object.values(options).every(isUnset);
}

export function dispatch(
  dispatcher: Dispatcher,
  { origin, prefix, headers }: Target,
  path: string,
  body: string,
  ms: number,
  exchange: Exchange,
): void {
  let abort: ((reason: unknown) => void) | undefined;
  let timeout: DOMException | undefined;
  const timer = setTimeout(() => {
    exchange.fail((timeout = timeoutError(abort !== undefined)));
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
        if (status >= 200) exchange.begin(status, namesAndValues.map((text) => text.toString("latin1")));
        return true;
      },
      onData(part) {
        try {
          exchange.count(part.length);
          exchange.add(part);
        } catch (error) {
          abort?.(error);
        }
        return true;
      },
      onComplete() {
        clearTimeout(timer);
        exchange.complete();
      },
      onError(error) {
        clearTimeout(timer);
        exchange.fail(error);
      },
    },
  );
}
