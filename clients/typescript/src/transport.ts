/** One POST, by the cheapest way that the runtime and the application allow. */

import { dispatch, globalDispatcher, isDefault, type Dispatcher } from "./dispatcher.js";
import { Exchange, type Caller, type Reply, type Target } from "./exchange.js";
import { Pool } from "./pool.js";

/** Uses the application's own `fetch` or dispatcher if it has one, else connections of its own, else `fetch`. */
export class Transport {
  readonly #target: Target;
  readonly #fetch?: typeof fetch;
  /** A request's head, from the end of its path up to the length of its body. */
  readonly #head: string;
  /** The one that was found last. The application may replace it at any time. */
  #dispatcher?: Dispatcher;
  /** Set while it may take the place of that dispatcher. */
  #pool?: Pool;

  constructor(target: Target, own?: typeof fetch) {
    [this.#target, this.#fetch] = [target, own];
    const headers = Object.entries({ host: new URL(target.origin).host, ...target.headers });
    this.#head = ` HTTP/1.1\r\n${headers.map(([name, value]) => `${name}: ${value}\r\n`).join("")}content-length: `;
  }

  /** In Workers no request may wait for another's call. A user's `fetch` may depend on the context of its caller. */
  get mayMerge(): boolean {
    return !this.#fetch && globalDispatcher() !== undefined;
  }

  /** Rejects if no answer comes within `ms`. */
  post(path: string, body: string, ms: number): Promise<Reply> {
    return new Promise((resolve, reject) => this.send(path, body, ms, { resolve, reject }));
  }

  /** Like `post`, without a promise. */
  send(path: string, body: string, ms: number, caller: Caller): void {
    const [target, exchange] = [this.#target, new Exchange(caller)];
    try {
      const dispatcher = this.#fetch ? undefined : globalDispatcher();
      if (!dispatcher) return void viaFetch(this.#fetch ?? fetch, target, path, body, ms, exchange);
      if (dispatcher !== this.#dispatcher) {
        [this.#dispatcher, this.#pool] = [dispatcher, isDefault(dispatcher) ? Pool.of(target.origin) : undefined];
      }
      if (!this.#pool) return dispatch(dispatcher, target, path, body, ms, exchange);
      const request = `POST ${target.prefix}/v1/${path}${this.#head}${Buffer.byteLength(body)}\r\n\r\n${body}`;
      this.#pool.take().send(request, ms, exchange);
    } catch (error) {
      exchange.fail(error);
    }
  }
}

async function viaFetch(
  send: typeof fetch,
  { origin, prefix, headers }: Target,
  path: string,
  body: string,
  ms: number,
  exchange: Exchange,
): Promise<void> {
  let signal: AbortSignal | undefined;
  try {
    signal = AbortSignal.timeout(ms);
    const request = { method: "POST", headers: new Headers(headers), body, signal, redirect: "manual" } as const;
    const response = await send(`${origin}${prefix}/v1/${path}`, request);
    exchange.begin(response.status, [...response.headers].flat());
    exchange.completeWith(await response.text());
  } catch (error) {
    // A `fetch` of the user's may have an error of its own for this.
    exchange.fail(signal?.aborted ? signal.reason : error);
  }
}
