/** When a call that waits its turn asks again. */

import type { Charge, Decision, Limit } from "./client.js";
import { DOUBT_MAX_MS, lacksStore, type Answer } from "./regions.js";

const WITHIN_MAX_MS = 24 * 60 * 60 * 1000;
const SLEEP_MIN_MS = 10;
const SLEEP_AFTER_FAILURE_MS = 1000;
/** A sleep grows by up to this part, so that processes with the same retry time do not ask at once. */
const JITTER = 0.05;
const JITTER_MAX_MS = 1000;
/** A pause ends for all workers at once, with a full bucket. So their next attempts spread over this time. */
const SPREAD_AFTER_PAUSE_MS = 1000;
/** Between the free checks of a sleeping call: a settlement in any process may give tokens back. */
const LOOK_INTERVAL_MS = 1000;
/** Without named costs there are no estimates, and only the rare refund gives tokens back. */
const PLAIN_LOOK_INTERVAL_MS = 5000;
/** This long after its last retry time a line holds up no new calls. It serves one at a time, and might never empty. */
const OVERDUE_MS = 2000;
/** A cost may fit this much before its retry time, because the answer was on its way. */
const EARLY_MAX_MS = 250;
/**
 * The reasons of denials that a refund, a settlement or a reset can end before their retry time. A free check shows
 * that: its `remaining` is what this class and tenant may take, and 0 during a pause.
 */
const ENDS_EARLY = ["over_limit", "yielded", "paused"];

/** One waiting call. All its attempts have the same id. */
export class Turn {
  /** The last one, which may be that of the call ahead. */
  decision!: Decision;
  readonly #deadline: number;
  #dueAt = Infinity;
  /** The last retry time of a 429 to this call, or to one that has left the line before it. */
  #fitsAt = -Infinity;
  #doubt?: { maybeChargedIn: string; askedAt?: number; endsAt: number };
  /** By policy, the tokens at which it is worth asking before the retry time. */
  #needs: [string, number][] = [];
  #lookedAt = -Infinity;
  /** The attempts that were made before their retry time. */
  #earlyAttempts = 0;

  constructor(
    readonly request: Decision["request"],
    withinMs: number,
  ) {
    checkWithinMs(withinMs);
    this.#deadline = performance.now() + withinMs;
  }

  /** Set from an attempt that may have been charged, until an answer tells. */
  get doubt(): Pick<Answer, "askedAt" | "maybeChargedIn"> | undefined {
    return this.#doubt;
  }

  note(answer: Answer, decision: Decision): void {
    const now = performance.now();
    if (answer.status < 500 && !lacksStore(decision.limits)) {
      this.#doubt = undefined;
    } else if (answer.maybeChargedIn) {
      this.#doubt ??= { maybeChargedIn: answer.maybeChargedIn, askedAt: answer.askedAt, endsAt: now + DOUBT_MAX_MS };
    }
    this.decision = decision;
    this.#dueAt = now + retryTimeMs(decision);
    if (decision.status === 429) this.#fitsAt = this.#dueAt;
    [this.#needs, this.#lookedAt] = [needsOf(decision, this.#earlyAttempts), now];
  }

  /** The time until a free check, if one is due well before the next attempt. */
  lookInMs(): number | undefined {
    const now = performance.now();
    const lookAt = Math.max(this.#lookedAt + (this.request.costs ? LOOK_INTERVAL_MS : PLAIN_LOOK_INTERVAL_MS), now);
    return this.#needs.length > 0 && lookAt + EARLY_MAX_MS < this.#dueAt ? lookAt - now : undefined;
  }

  /** Only a free check may be repeated at will: `charge: always` charges each denial. */
  seesRoom({ body: { limits = [] } }: Answer): boolean {
    this.#lookedAt = performance.now();
    const left = new Map(withCredit(limits).map(({ policy, remaining }) => [policy, remaining]));
    const hasRoom = this.#needs.every(([policy, need]) => (left.get(policy) ?? 0) >= need);
    if (hasRoom) this.#earlyAttempts++;
    return hasRoom;
  }

  /** Takes the denial of `first`, if asking could take what that call waits for. */
  follows(first: Turn): boolean {
    const now = performance.now();
    if (first.decision.status !== 429 || now >= first.#fitsAt + OVERDUE_MS) return false;
    // A larger cost cannot pass yet, and learns by asking whether it ever can.
    if (now < first.#fitsAt - EARLY_MAX_MS && costsMore(this.request, first.request)) return false;
    this.decision = { ...first.decision, request: this.request };
    this.#dueAt = first.#fitsAt < this.#deadline ? now : Infinity;
    return true;
  }

  /** Takes the denial of `first`, if that call will hold the line beyond this one's time. */
  givesUpBehind(first: Turn): boolean {
    if (first.#fitsAt < this.#deadline) return false;
    [this.decision, this.#dueAt] = [{ ...first.decision, request: this.request }, Infinity];
    return true;
  }

  succeed(first: Turn): void {
    this.#fitsAt = Math.max(this.#fitsAt, Math.min(first.#fitsAt, performance.now()));
  }

  goesOn(): boolean {
    return Math.max(this.#dueAt - performance.now(), 0) < this.timeLeftMs();
  }

  isPaused(): boolean {
    return this.decision.limits.some(({ reason }) => reason === "paused");
  }

  timeLeftMs(): number {
    return Math.max(Math.min(this.#deadline, this.#doubt?.endsAt ?? Infinity) - performance.now(), 0);
  }

  /** The time until the next attempt. */
  askInMs(): number {
    const ms = Math.max(this.#dueAt - performance.now(), 0);
    // A call that has only stood in line comes after the one ahead of it, which has had its random delay.
    const spread = this.isPaused() && ms > 0 ? SPREAD_AFTER_PAUSE_MS : Math.min(ms * JITTER, JITTER_MAX_MS);
    return Math.min(ms + Math.random() * spread, this.timeLeftMs());
  }
}

export function checkWithinMs(withinMs: number): void {
  if (!Number.isFinite(withinMs) || withinMs < 0 || withinMs > WITHIN_MAX_MS) {
    throw new TypeError(`withinMs must be a number from 0 to ${WITHIN_MAX_MS}`);
  }
}

function costsMore(ours: Charge, theirs: Charge): boolean {
  const names = Object.keys({ ...ours.costs, ...theirs.costs });
  const excess = names.map((name) => (ours.costs?.[name] ?? 0) - (theirs.costs?.[name] ?? 0));
  excess.push((ours.cost ?? 1) - (theirs.cost ?? 1));
  return Math.min(...excess) >= 0 && Math.max(...excess) > 0;
}

/**
 * Counts each credit as part of the quotas before it, since a cost needs only their sum.
 *
 * Credit does not grow, so its denial has no retry time. It stays in the list only if none of its quotas denies.
 */
function withCredit(limits: Limit[]): Limit[] {
  const [all, quotas]: Limit[][] = [[], []];
  for (const limit of limits) {
    if (limit.paid === undefined) {
      all.push(limit);
    } else if (typeof limit.full_ms === "number") {
      quotas.push(limit);
    } else {
      if (quotas.every(({ allowed }) => allowed)) all.push(limit);
      all.push(...quotas.splice(0).map((quota) => joined(quota, limit)));
    }
  }
  return [...all, ...quotas];
}

function joined(quota: Limit, credit: Limit): Limit {
  if (quota.reason === "paused") return quota;
  const sum = (field: "limit" | "remaining"): number => (quota[field] ?? 0) + (credit[field] ?? 0);
  const retry_after_ms = Math.min(...retryTimesMs([quota, credit]));
  return { ...quota, limit: sum("limit"), remaining: sum("remaining"), retry_after_ms };
}

/** Those of the denials. */
function retryTimesMs(limits: Limit[]): number[] {
  return limits.filter(({ allowed }) => !allowed).map(({ retry_after_ms }) => retry_after_ms ?? Infinity);
}

/** An answer does not say which cost a limit charges. So try the smallest that it lacks, and then the next. */
function needsOf({ limits, request }: Decision, earlyAttempts: number): [string, number][] {
  const denials = withCredit(limits).filter(({ allowed }) => !allowed);
  if (denials.some(({ reason }) => !ENDS_EARLY.includes(reason))) return [];
  return denials.map(({ policy, remaining = 0, limit = Infinity }) => {
    const costs = [...new Set(Object.values(request.costs ?? {}))].filter((cost) => remaining < cost && cost <= limit);
    const need = costs.sort((a, b) => a - b)[Math.min(earlyAttempts, costs.length - 1)] ?? request.cost ?? 1;
    return [policy, Math.max(need, remaining + 1)];
  });
}

/** Infinite if there is nothing to wait for. */
function retryTimeMs({ allowed, status, limits }: Decision): number {
  if (allowed) return Infinity;
  if (status !== 429) return SLEEP_AFTER_FAILURE_MS;
  const times = retryTimesMs(withCredit(limits));
  return times.length > 0 ? Math.max(SLEEP_MIN_MS, ...times) : Infinity;
}

/**
 * Calls with the same domain and attributes stand in a line behind a denied one, and only the first asks.
 *
 * A line is not a bucket's: a class or tenant that must yield holds up no other.
 */
export class Lines {
  readonly #lines = new Map<string, Map<Turn, () => void>>();

  /** Whether a new call must not ask yet. It then has a denial. */
  holdsUp(turn: Turn): boolean {
    const [first] = this.#lines.get(keyOf(turn))?.keys() ?? [];
    return first !== undefined && turn.follows(first);
  }

  /** If `first` heads its line and waits for a pause, the calls that cannot wait so long give up. */
  dismissBehind(first: Turn): void {
    if (!first.isPaused() || !first.goesOn()) return;
    const [head, ...others] = this.#lines.get(keyOf(first)) ?? [];
    if (head?.[0] !== first) return;
    for (const [turn, wake] of others) if (turn.givesUpBehind(first)) wake();
  }

  /** Resolves once the call is the first, or is dismissed. */
  join(turn: Turn): Promise<void> {
    const key = keyOf(turn);
    return new Promise((wake) => {
      this.#lines.set(key, (this.#lines.get(key) ?? new Map()).set(turn, wake));
      this.#advance(key);
    });
  }

  leave(turn: Turn): void {
    const key = keyOf(turn);
    const [first, second] = this.#lines.get(key)?.keys() ?? [];
    if (turn === first) second?.succeed(turn);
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
