/** When a client's attempts may begin. */

/** More attempts than this begin in batches, between which the event loop reads answers. At once, all would time out. */
const FEW = 100;
const BATCH = 32;

interface Batch {
  size: number;
  turn: Promise<void>;
}

export class Crowd {
  #attempts = 0;
  /** The last of the batches that wait. */
  #last?: Batch;
  /** Since when the first of them waits for the loop. */
  #waitsSince = 0;
  #stalledAt = -Infinity;

  constructor(readonly lossMaxMs: number) {}

  /** Runs an attempt in its turn. Gives nothing if that does not come before the deadline. */
  async run<T>(deadline: number, attempt: () => Promise<T>): Promise<T | undefined> {
    try {
      if (++this.#attempts > FEW && !(await this.#hasTurn(deadline))) return undefined;
      return await attempt();
    } finally {
      this.#attempts--;
    }
  }

  /** Whether the crowd has kept the loop from its sockets for long. */
  hasStalledSince(time: number): boolean {
    if (this.#last && this.#attempts > FEW) this.#noteStall();
    return this.#stalledAt > time;
  }

  #hasTurn(deadline: number): Promise<boolean> {
    if (!this.#last) this.#waitsSince = performance.now();
    if (!this.#last || this.#last.size === BATCH) this.#last = this.#batchAfter(this.#last);
    const batch = this.#last;
    batch.size++;
    return new Promise((resolve) => {
      const giveUp = (): void => {
        // Workers drop the timers of a request whose caller has left, so a turn may never come.
        this.#noteStall();
        this.#last = undefined;
        resolve(false);
      };
      const timer = setTimeout(giveUp, deadline - performance.now());
      void batch.turn.then(() => (clearTimeout(timer), resolve(performance.now() < deadline)));
    });
  }

  #batchAfter(earlier?: Batch): Batch {
    const letTheLoopTurn = async (): Promise<void> => {
      await earlier?.turn;
      await new Promise((resolve) => setTimeout(resolve));
      this.#noteStall();
      this.#waitsSince = performance.now();
      if (this.#last === batch) this.#last = undefined;
    };
    const batch = { size: 0, turn: letTheLoopTurn() };
    return batch;
  }

  #noteStall(): void {
    if (performance.now() - this.#waitsSince > this.lossMaxMs) this.#stalledAt = performance.now();
  }
}
