/** Clocks and timers for work in the background. */

export type Timer = ReturnType<typeof setTimeout>;

export const MINUTE_MS = 60_000;
export const HOUR_MS = 60 * MINUTE_MS;

/** A time in the past, on two clocks: the wall clock can be set back, and the steady one stops in a suspension. */
export class Moment {
  readonly #wall: number;
  readonly #steady: number;

  /** Takes a value of `performance.now()`. */
  constructor(steady = performance.now()) {
    this.#steady = steady;
    this.#wall = Date.now() - (performance.now() - steady);
  }

  get ageMs(): number {
    return Math.max(Date.now() - this.#wall, performance.now() - this.#steady);
  }

  /** Counts the minutes of UTC. */
  get minute(): number {
    return Math.floor(this.#wall / MINUTE_MS);
  }

  toString(): string {
    return new Date(this.#wall).toISOString();
  }
}

/** A timer that keeps no process running. */
export function inBackground(work: () => unknown, ms: number): Timer {
  const timer = setTimeout(work, ms);
  // Outside Node.js a timer may be a number.
  Object(timer).unref?.();
  return timer;
}
