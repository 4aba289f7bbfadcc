/** An `AbortController` that is made only if its signal is read. Most never are, and one costs as much as a check. */
export class Stop {
  #controller?: AbortController;
  #stopped?: { reason: unknown };

  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    if (this.#stopped && !this.#controller.signal.aborted) this.#controller.abort(this.#stopped.reason);
    return this.#controller.signal;
  }

  abort(reason?: unknown): void {
    if (this.#stopped) return;
    this.#stopped = { reason };
    this.#controller?.abort(reason);
  }
}
