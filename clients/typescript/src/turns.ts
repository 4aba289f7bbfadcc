/** When a call that waits its turn asks again. */

import type { Decision } from "./client.js";
import { lacksStore, type Answer } from "./regions.js";

const WITHIN_MAX_MS = 24 * 60 * 60 * 1000;
const PAUSE_MIN_MS = 10;
const PAUSE_AFTER_FAILURE_MS = 1000;
/** A pause grows by up to this part, so that processes with the same retry time do not ask at once. */
const JITTER = 0.05;
const JITTER_MAX_MS = 1000;
/** How long a call that may have been charged goes on. A region repeats an admission for only 60 s. */
const DOUBT_MAX_MS = 45_000;

/** One waiting call. All its attempts have the same id. */
export class Turn {
  readonly #deadline: number;
  #dueAt = Infinity;
  #doubt?: { url: string; endsAt: number };

  constructor(
    readonly request: Decision["request"],
    withinMs: number,
  ) {
    if (!Number.isFinite(withinMs) || withinMs < 0 || withinMs > WITHIN_MAX_MS) {
      throw new TypeError(`withinMs must be a number from 0 to ${WITHIN_MAX_MS}`);
    }
    this.#deadline = performance.now() + withinMs;
  }

  get maybeChargedIn(): string | undefined {
    return this.#doubt?.url;
  }

  note(answer: Answer, decision: Decision): void {
    const now = performance.now();
    if (answer.status < 500 && !lacksStore(decision.limits)) {
      this.#doubt = undefined;
    } else if (answer.maybeChargedIn) {
      this.#doubt ??= { url: answer.maybeChargedIn, endsAt: now + DOUBT_MAX_MS };
    }
    this.#dueAt = now + retryTimeMs(decision);
  }

  goesOn(): boolean {
    return Math.max(this.#dueAt - performance.now(), 0) < this.timeLeftMs();
  }

  timeLeftMs(): number {
    return Math.max(Math.min(this.#deadline, this.#doubt?.endsAt ?? Infinity) - performance.now(), 0);
  }

  pauseMs(): number {
    const pause = Math.max(this.#dueAt - performance.now(), 0);
    return Math.min(pause + Math.random() * Math.min(pause * JITTER, JITTER_MAX_MS), this.timeLeftMs());
  }
}

/** Infinite if there is nothing to wait for. */
function retryTimeMs({ allowed, status, limits }: Decision): number {
  if (allowed) return Infinity;
  if (status !== 429) return PAUSE_AFTER_FAILURE_MS;
  const times = limits.filter((limit) => !limit.allowed).map((limit) => limit.retry_after_ms ?? Infinity);
  return times.length > 0 ? Math.max(PAUSE_MIN_MS, ...times) : Infinity;
}

/** Denied calls with the same domain and attributes stand in a line, and only the first asks again. */
export class Lines {
  readonly #lines = new Map<string, Map<Turn, () => void>>();

  /** Resolves once the call is the first. */
  join(turn: Turn): Promise<void> {
    const key = keyOf(turn);
    return new Promise((wake) => {
      this.#lines.set(key, (this.#lines.get(key) ?? new Map()).set(turn, wake));
      this.#advance(key);
    });
  }

  leave(turn: Turn): void {
    const key = keyOf(turn);
    this.#lines.get(key)?.delete(turn);
    this.#advance(key);
  }

  #advance(key: string): void {
    for (const [turn, wake] of this.#lines.get(key) ?? []) {
      // Workers drop a request whose caller has left, so a call may never leave its line.
      if (turn.timeLeftMs() > 0) return wake();
    }
    this.#lines.delete(key);
  }
}

function keyOf({ request }: Turn): string {
  return JSON.stringify([request.domain, Object.entries(request.attributes).sort()]);
}

/** Returns whether `early` has ended the sleep. Rejects if the signal aborts. */
export async function sleep(ms: number, signal?: AbortSignal, early?: Promise<void>): Promise<boolean> {
  signal?.throwIfAborted();
  const isEarly = await new Promise<boolean>((resolve) => {
    const end = (isEarly: boolean): void => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", stop);
      resolve(isEarly);
    };
    const stop = (): void => end(false);
    const timer = setTimeout(stop, Math.ceil(ms));
    signal?.addEventListener("abort", stop);
    void early?.then(() => end(true));
  });
  signal?.throwIfAborted();
  return isEarly;
}
