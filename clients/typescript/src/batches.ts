/** Sends the calls of one turn of the event loop in one request. It knows nothing of retries and other regions. */

import type { Reply } from "./exchange.js";
import type { Transport } from "./transport.js";

interface Call {
  body: string;
  resolve(reply?: Reply): void;
  reject(error: unknown): void;
}

interface Batch {
  calls: Call[];
  /** The characters of their bodies. */
  size: number;
}

/** For each kind of call, the path of its batches, which is also the name of their list. */
const BATCH_NAMES = new Map([
  ["check", "checks"],
  ["acquire", "acquisitions"],
  ["report", "reports"],
  ["settle", "settlements"],
  ["release", "releases"],
]);
const CALLS_MAX = 64;
/** A daemon takes 1 MiB, and a character has at most three bytes. */
const SIZE_MAX = 128 * 1024;
/** How long a call that waits for a lease may hold up answers that are ready. */
const STALL_MS = 10;
/** The status of such a call. It has been stopped, uncharged, so that the others need not wait too. */
const STALLED = 425;
/** How long calls go alone after a daemon or a proxy has not understood a batch. */
const PAUSE_MS = 60_000;
/** After so many calls in a row have found no company, the next is unlikely to. */
const LONE_CALLS_MAX = 8;

/** Unlike a microtask, it waits for all requests that a server has read together. It is kept from fake timers. */
const { setImmediate: afterThisTurn } = globalThis;

/** The batches for one region. */
export class Batcher {
  readonly #transport: Transport;
  readonly #timeoutMs: number;
  /** By the path and query of their calls. */
  readonly #open = new Map<string, Batch>();
  #pausedUntil = 0;
  #loneCalls = 0;

  constructor(transport: Transport, timeoutMs: number) {
    [this.#transport, this.#timeoutMs] = [transport, timeoutMs];
  }

  /** If not, a call that is the only one on its way need not wait for the end of its turn. */
  get expectsCompany(): boolean {
    return this.#loneCalls < LONE_CALLS_MAX;
  }

  /**
   * Like a transport's `post`, but gives nothing for a call that has come back undone, and must be sent again alone.
   *
   * All calls have the same time, so one that runs out of it takes nothing from the others.
   */
  post(path: string, body: string): Promise<Reply | undefined> {
    let batch = this.#open.get(path);
    if (!batch || batch.calls.length === CALLS_MAX || batch.size + body.length > SIZE_MAX) {
      const [kind, query] = path.split("?");
      const name = BATCH_NAMES.get(kind);
      if (!name || performance.now() < this.#pausedUntil) return this.#transport.post(path, body, this.#timeoutMs);
      this.#open.set(path, (batch = { calls: [], size: 0 }));
      const { calls } = batch;
      afterThisTurn(() => {
        this.#open.delete(path);
        this.#loneCalls = calls.length === 1 ? this.#loneCalls + 1 : 0;
        if (calls.length === 1) this.#transport.send(path, body, this.#timeoutMs, calls[0]);
        else this.#send(name, query, calls).catch((error: unknown) => calls.forEach(({ reject }) => reject(error)));
      });
    }
    batch.size += body.length;
    const { calls } = batch;
    return new Promise((resolve, reject) => calls.push({ body, resolve, reject }));
  }

  async #send(name: string, query: string | undefined, calls: Call[]): Promise<void> {
    const path = `${name}?${query ? `${query}&` : ""}stall_ms=${STALL_MS}`;
    const list = calls.map(({ body }) => body).join();
    const reply = await this.#transport.post(path, `{"${name}":[${list}]}`, this.#timeoutMs);
    if (reply.status >= 500) return calls.forEach(({ resolve }) => resolve(reply));
    const { answers } = reply.body as { answers?: unknown };
    if (reply.status === 200 && Array.isArray(answers) && answers.length === calls.length && answers.every(isAnswer)) {
      return calls.forEach(({ resolve }, at) => resolve(replyOf(answers[at])));
    }
    this.#pausedUntil = performance.now() + PAUSE_MS;
    if (reply.status < 300) throw new Error("the answer to a batch has not one answer for each call");
    calls.forEach(({ resolve }) => resolve());
  }
}

type Answer = Pick<Reply, "status" | "headers"> & Reply["body"];

function isAnswer(answer?: Partial<Answer> | null): answer is Answer {
  return typeof answer?.status === "number" && Object(answer.headers) === answer.headers;
}

function replyOf(body: Answer): Reply | undefined {
  const { status, headers } = body;
  if (status === STALLED) return undefined;
  return { status, headers, body, text: status === 200 ? "" : JSON.stringify({ ...body, headers: undefined }) };
}
