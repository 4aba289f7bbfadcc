/** One request's answer, as it arrives. It is read alike whichever way it comes. */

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

/** Who waits for a reply. Only the first call of either function counts, as with a promise. */
export interface Caller {
  resolve(reply: Reply): void;
  reject(error: unknown): void;
}

/** In bytes. The answer to a full batch has a few hundred for each limit of each call. */
const ANSWER_MAX = 16 * 1024 * 1024;
const LIMIT_HEADER = /^(?:ratelimit|x-ratelimit-|retry-after)/i;
/** It drops a byte order mark, as `fetch` does. */
const UTF_8 = new TextDecoder();

export class Exchange {
  status = 0;
  readonly #caller: Caller;
  readonly #headers: Reply["headers"] = {};
  readonly #parts: Uint8Array[] = [];
  #size = 0;

  constructor(caller: Caller) {
    this.#caller = caller;
  }

  /** Takes the head of the final answer. */
  begin(status: number, namesAndValues: string[]): void {
    const headers = this.#headers;
    this.status = status;
    for (let at = 0; at < namesAndValues.length; at += 2) {
      if (!LIMIT_HEADER.test(namesAndValues[at])) continue;
      const name = namesAndValues[at].toLowerCase();
      const earlier = headers[name];
      headers[name] = earlier === undefined ? namesAndValues[at + 1] : `${earlier}, ${namesAndValues[at + 1]}`;
    }
  }

  /** Counts bytes that have arrived, and throws if they are too many. */
  count(size: number): void {
    if ((this.#size += size) > ANSWER_MAX) throw new Error(`the answer is larger than ${ANSWER_MAX} bytes`);
  }

  /** Takes a part of the body, which must not change before the end. */
  add(part: Uint8Array): void {
    this.#parts.push(part);
  }

  complete(): void {
    const parts = this.#parts;
    this.completeWith(UTF_8.decode(parts.length === 1 ? parts[0] : Buffer.concat(parts)));
  }

  /** In place of `add` and `complete`. */
  completeWith(text: string): void {
    this.#caller.resolve({ status: this.status, headers: this.#headers, text, body: parse(text) });
  }

  /** A refusal counts even if its body is cut off. */
  fail(error: unknown): void {
    if (this.status >= 400) this.completeWith("");
    else this.#caller.reject(error);
  }
}

export function timeoutError(wasSent: boolean): DOMException {
  const error = new DOMException(`no ${wasSent ? "answer has come" : "connection was made"} in time`, "TimeoutError");
  // Like the system's own errors of this kind, it then shows that nothing was sent.
  return wasSent ? error : Object.assign(error, { syscall: "connect" });
}

export function isTimeout(error: unknown): boolean {
  return Object(error).name === "TimeoutError";
}

function parse(text: string): Reply["body"] {
  try {
    return JSON.parse(text) ?? {};
  } catch {
    return {};
  }
}
