/** Sends the calls of one turn of the event loop in one request. It knows nothing of retries and other regions. */

import { post, type Reply, type Target } from "./transport.js";

/**
 * Why a call must be sent again, alone. A `refused` one has not been looked at. A `stalled` one waits for a lease
 * in this region, and has been stopped so that the others need not wait too.
 */
export type Handback = "refused" | "stalled";

interface Call {
  body: string;
  resolve(result: Reply | Handback | Promise<Reply>): void;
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
const STALLED = 425;
/** How long calls go alone after a daemon or a proxy has not understood a batch. */
const PAUSE_MS = 60_000;

/** Unlike a microtask, it waits for all requests that a server has read together. It is kept from fake timers. */
const { setImmediate: afterThisTurn } = globalThis;

/** The batches for one region. */
export class Batcher {
  readonly #target: Target;
  readonly #timeoutMs: number;
  /** By the path and query of their calls. */
  readonly #open = new Map<string, Batch>();
  #pausedUntil = 0;

  constructor(target: Target, timeoutMs: number) {
    [this.#target, this.#timeoutMs] = [target, timeoutMs];
  }

  /** Like `post`. All calls have the same time, so one that runs out of it takes nothing from the others. */
  post(path: string, body: string): Promise<Reply | Handback> {
    let batch = this.#open.get(path);
    if (!batch || batch.calls.length === CALLS_MAX || batch.size + body.length > SIZE_MAX) {
      const [kind, query] = path.split("?");
      const name = BATCH_NAMES.get(kind);
      if (!name || performance.now() < this.#pausedUntil) return post(this.#target, path, body, this.#timeoutMs);
      this.#open.set(path, (batch = { calls: [], size: 0 }));
      const { calls } = batch;
      afterThisTurn(() => {
        this.#open.delete(path);
        if (calls.length === 1) calls[0].resolve(post(this.#target, path, body, this.#timeoutMs));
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
    const reply = await post(this.#target, path, `{"${name}":[${list}]}`, this.#timeoutMs);
    if (reply.status >= 500) return calls.forEach(({ resolve }) => resolve(reply));
    const { answers } = reply.body as { answers?: unknown };
    if (reply.status === 200 && Array.isArray(answers) && answers.length === calls.length && answers.every(isAnswer)) {
      return calls.forEach(({ resolve }, at) => resolve(replyOf(answers[at])));
    }
    this.#pausedUntil = performance.now() + PAUSE_MS;
    if (reply.status < 300) throw new Error("the answer to a batch has not one answer for each call");
    calls.forEach(({ resolve }) => resolve("refused"));
  }
}

type Answer = Pick<Reply, "status" | "headers"> & Reply["body"];

function isAnswer(answer?: Partial<Answer> | null): answer is Answer {
  return typeof answer?.status === "number" && Object(answer.headers) === answer.headers;
}

function replyOf(body: Answer): Reply | Handback {
  const { status, headers } = body;
  if (status === STALLED) return "stalled";
  return { status, headers, body, text: status === 200 ? "" : JSON.stringify({ ...body, headers: undefined }) };
}
