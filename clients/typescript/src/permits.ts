/** Renews the permits of one acquisition, and releases them. */

import type { Subject } from "./bodies.js";
import type { Limit } from "./client.js";
import { Release, type Means } from "./messages.js";
import type { Answer } from "./regions.js";
import { inBackground, type Timer } from "./time.js";

export class Keeper {
  readonly #lost = new AbortController();
  readonly #means: Means;
  readonly #subject: Subject;
  readonly #admission: Answer;
  #endsAt: number;
  #renewal?: Timer;
  #expiry?: Timer;
  #released?: Promise<void>;

  /** `admission` has a `lease`. */
  constructor(means: Means, subject: Subject, admission: Answer, askedAt: number) {
    [this.#means, this.#subject, this.#admission] = [means, subject, admission];
    this.#endsAt = askedAt + (admission.body.expires_ms ?? 0);
    // Every admission has a handle. Work that holds no permits must not be stopped for losing them.
    if (admission.body.limits?.some(mayBeConcurrent) ?? true) this.#keepUntil(this.#endsAt);
  }

  get lost(): AbortSignal {
    return this.#lost.signal;
  }

  /** Never rejects, and is safe to repeat. If Quorate is away, the release is kept until the permits expire. */
  release(): Promise<void> {
    clearTimeout(this.#renewal);
    clearTimeout(this.#expiry);
    const send = async (): Promise<void> => {
      await this.#means.outbox.send(new Release(this.#means, this.#subject, this.#admission, this.#endsAt));
    };
    return (this.#released ??= send());
  }

  #keepUntil(endsAt: number): void {
    clearTimeout(this.#expiry);
    if (this.#released || this.lost.aborted) return;
    this.#endsAt = endsAt;
    const left = endsAt - performance.now();
    const renew = async (): Promise<void> => {
      const [{ url, body }, at] = [this.#admission, performance.now()];
      const renewed = await this.#means.regions.postTo(url, "renew", JSON.stringify({ lease: body.lease }));
      const lasts = renewed.status === 404 ? 0 : renewed.body.expires_ms;
      this.#keepUntil(lasts === undefined ? endsAt : at + lasts);
    };
    this.#expiry = inBackground(() => this.#lost.abort(), left);
    this.#renewal = inBackground(renew, Math.max(left / 3, 50));
  }
}

/** An answer does not name a limit's kind, but these fields and modes belong only to the other kinds. */
function mayBeConcurrent({ full_ms, used, paid, mode }: Limit): boolean {
  return (full_ms ?? used ?? paid) === undefined && mode !== "unlimited" && mode !== "exempt";
}
