/** Renews the permits of one acquisition, and releases them. */

import type { Subject } from "./bodies.js";
import type { Decision, Limit, Permit } from "./client.js";
import { Release, type Means } from "./messages.js";
import type { Answer } from "./regions.js";
import { Stop } from "./stop.js";
import { inBackground, type Timer } from "./time.js";

/** What `hold` gives. All its members are its own, so it can be spread and destructured. */
export class Holding implements Permit {
  /** One for all: V8 puts the getter of an object literal in the old generation, which keeps the whole call there. */
  static readonly #LOST = {
    enumerable: true,
    get(this: Holding): AbortSignal {
      return this.#stop.signal;
    },
  };

  declare readonly lost: AbortSignal;
  readonly release: () => Promise<void>;
  readonly #stop = new Stop();

  /** Without `keep` it has no permits. */
  constructor(
    readonly decision: Decision,
    readonly handle?: string,
    keep?: (onLost: () => void) => Keeper,
  ) {
    const keeper = keep?.(() => this.#stop.abort());
    this.release = async () => keeper?.release();
    Object.defineProperty(this, "lost", Holding.#LOST);
  }
}

export class Keeper {
  readonly #onLost?: () => void;
  readonly #means: Means;
  readonly #subject: Subject;
  readonly #admission: Answer;
  #endsAt: number;
  #isLost = false;
  #renewal?: Timer;
  #expiry?: Timer;
  #released?: Promise<void>;

  /** The admission must have permits, as `hasPermits` tells. */
  constructor(means: Means, subject: Subject, admission: Answer, askedAt: number, onLost?: () => void) {
    [this.#means, this.#subject, this.#admission, this.#onLost] = [means, subject, admission, onLost];
    this.#endsAt = askedAt + (admission.body.expires_ms ?? 0);
    this.#keepUntil(this.#endsAt);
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
    if (this.#released || this.#isLost) return;
    this.#endsAt = endsAt;
    const left = endsAt - performance.now();
    const renew = async (): Promise<void> => {
      const [{ url, body }, at] = [this.#admission, performance.now()];
      const renewed = await this.#means.regions.postTo(url, "renew", JSON.stringify({ lease: body.lease }));
      const lasts = renewed.status === 404 ? 0 : renewed.body.expires_ms;
      this.#keepUntil(lasts === undefined ? endsAt : at + lasts);
    };
    this.#expiry = inBackground(() => ((this.#isLost = true), this.#onLost?.()), left);
    this.#renewal = inBackground(renew, Math.max(left / 3, 50));
  }
}

/** Every admission has a handle. Unless a `concurrent` limit matches, there is nothing to renew, lose or release. */
export function hasPermits({ lease, limits }: Pick<Answer["body"], "lease" | "limits">): boolean {
  return Boolean(lease) && (limits?.some(mayBeConcurrent) ?? true);
}

/** An answer does not name a limit's kind, but these fields and modes belong only to the other kinds. */
function mayBeConcurrent({ full_ms, used, paid, mode }: Limit): boolean {
  return (full_ms ?? used ?? paid) === undefined && mode !== "unlimited" && mode !== "exempt";
}
