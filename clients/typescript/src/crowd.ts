/** When a client's attempts may begin. */

/** More attempts than this begin in groups, between which the event loop reads answers. At once, all would time out. */
const FEW = 100;
const GROUP = 32;

interface Group {
  size: number;
  turn: Promise<void>;
}

export class Crowd {
  #attempts = 0;
  /** The last of the groups that wait. */
  #last?: Group;
  /** Since when the first of them waits for the loop. */
  #waitsSince = 0;
  #stalledAt = -Infinity;

  constructor(readonly lossMaxMs: number) {}

  /** Counts an attempt until `leave`. Gives whether it must wait for its turn. */
  enter(): boolean {
    return ++this.#attempts > FEW;
  }

  get hasSeveral(): boolean {
    return this.#attempts > 1;
  }

  leave(): void {
    this.#attempts--;
  }

  /** Whether the crowd has kept the loop from its sockets for long. */
  hasStalledSince(time: number): boolean {
    if (this.#last && this.#attempts > FEW) this.#noteStall();
    return this.#stalledAt > time;
  }

  /** Gives false if the turn does not come before the deadline. */
  hasTurn(deadline: number): Promise<boolean> {
    if (!this.#last) this.#waitsSince = performance.now();
    if (!this.#last || this.#last.size === GROUP) this.#last = this.#groupAfter(this.#last);
    const group = this.#last;
    group.size++;
    return new Promise((resolve) => {
      const giveUp = (): void => {
        // Workers drop the timers of a request whose caller has left, so a turn may never come.
        this.#noteStall();
        this.#last = undefined;
        resolve(false);
      };
      const timer = setTimeout(giveUp, deadline - performance.now());
      void group.turn.then(() => (clearTimeout(timer), resolve(performance.now() < deadline)));
    });
  }

  #groupAfter(earlier?: Group): Group {
    const letTheLoopTurn = async (): Promise<void> => {
      await earlier?.turn;
      await new Promise((resolve) => setTimeout(resolve));
      this.#noteStall();
      this.#waitsSince = performance.now();
      if (this.#last === group) this.#last = undefined;
    };
    const group = { size: 0, turn: letTheLoopTurn() };
    return group;
  }

  #noteStall(): void {
    if (performance.now() - this.#waitsSince > this.lossMaxMs) this.#stalledAt = performance.now();
  }
}
