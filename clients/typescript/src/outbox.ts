/**
 * Keeps what Quorate has not taken, and sends it again in rounds until it is taken or can no longer count.
 *
 * Cloudflare Workers drop a request's timers and calls without notice. So nothing here waits for another request's
 * promise, and any later call restarts rounds that are overdue.
 */

import { stopWatchingForExit, watchForExit, type Unfinished } from "./exit.js";
import type { Answer } from "./regions.js";
import { inBackground } from "./time.js";

export interface Outcome {
  isConfirmed: boolean;
  /** Absent if nothing was sent. */
  answer?: Answer;
  /** It has failed, and another attempt could not count twice. */
  mayRetry?: boolean;
}

export interface Entry {
  /** Only entries with the same key can be added up, or wait for each other. */
  readonly key: string;
  /** Is the same for an entry that its caller has repeated. Absent if the caller cannot repeat it. */
  readonly identity?: string;
  /** Whether it must not overtake earlier entries with its key. */
  readonly keepsOrder: boolean;
  /** Whether it only finds out if a call was charged. Such an entry ends with its warning, and may add others. */
  readonly isQuestion: boolean;
  /** The characters that it holds. */
  readonly size: number;
  /** The region that it must go to, if any. */
  readonly url?: string;
  /** The time since the call that it is about. */
  readonly ageMs: number;
  readonly isExpired: boolean;
  readonly hasWarned: boolean;
  /** Never rejects. Attempts may overlap. */
  attempt(): Promise<Outcome>;
  /** Takes `other` into its own sum, if it can. */
  absorb?(other: Entry, acrossMinutes: boolean): boolean;
  /** Tells the application that it may never arrive, once. */
  warn(why: string): void;
}

const ENTRIES_MAX = 20_000;
const SIZE_MAX = 16 * 1024 * 1024;
/** Each call to a silent region leaves a question. They must leave room for what is certainly owed. */
const QUESTIONS_SHARE = 1 / 2;
/** The pause between rounds doubles while they fail. */
const PAUSE_MIN_MS = 250;
const PAUSE_MAX_MS = 4000;
/** How late a round may be before it counts as dropped. */
const OVERDUE_MS = 1000;
/** For each region. */
const ATTEMPTS_AT_ONCE = 8;
/** How long a process that ends by itself goes on trying. */
const EXIT_MS = 5000;
/** Between the rounds of a flush. */
const FLUSH_PAUSE_MS = 1000;
const FLUSH_POLL_MS = 50;

export class Outbox implements Unfinished {
  /** One that fails goes to the back, so that it holds up no others. */
  readonly #kept = new Set<Entry>();
  /** In the order of arrival. */
  readonly #byKey = new Map<string, Entry[]>();
  /** Those in their first attempt. */
  readonly #sending = new Set<Entry>();
  readonly #attemptMs: number;
  readonly #onOutage: (answer: Answer) => void;
  #size = 0;
  /** The part of the room that questions take. */
  readonly #questions = { count: 0, size: 0 };
  /** Stands for the running round, or for the pause before the next. Whatever has another one stops. */
  #turn = {};
  #isInRound = false;
  #roundAt = -Infinity;
  /** By when the pause or the latest attempt must have ended. */
  #dueAt = 0;
  #pauseMs = PAUSE_MIN_MS;

  /** An attempt takes at most `attemptMs`. `onOutage` is called when `send` has to keep the first entry. */
  constructor(attemptMs: number, onOutage: (answer: Answer) => void) {
    [this.#attemptMs, this.#onOutage] = [attemptMs, onOutage];
  }

  get isEmpty(): boolean {
    return this.#kept.size === 0;
  }

  /** Tries at once, and keeps the entry if that fails. */
  async send(entry: Entry): Promise<Outcome> {
    this.nudge();
    const [twin, first] = [this.#twinOf(entry), this.#byKey.get(entry.key)?.[0]];
    if (!twin) this.#sending.add(entry);
    watchForExit(this);
    // A refund must not overtake the settlement that stands against it, nor a correction what it corrects.
    const isBehind = entry.keepsOrder && first !== undefined && first !== twin;
    const outcome = isBehind ? { isConfirmed: false, mayRetry: true } : await this.retry(twin ?? entry);
    this.#sending.delete(entry);
    if (outcome.mayRetry && !twin) {
      if (this.isEmpty && outcome.answer) this.#onOutage(outcome.answer);
      this.keep(entry);
    }
    this.#noteIfIdle();
    return outcome;
  }

  /** Tries a kept entry without waiting for its round. */
  async retry(entry: Entry): Promise<Outcome> {
    const outcome = await entry.attempt();
    if (!outcome.mayRetry) this.#remove(entry);
    else if (this.#kept.delete(entry)) this.#kept.add(entry);
    return outcome;
  }

  /** Leaves the entry to the next round. */
  keep(entry: Entry): void {
    if (this.#kept.has(entry) || this.#twinOf(entry) || this.#isAbsorbed(entry, false)) return;
    if (!this.#hasRoomFor(entry)) {
      if (this.#isAbsorbed(entry, true)) return;
      if (entry.isQuestion || !this.#makesRoomFor(entry)) return entry.warn("this client has no room to keep it");
    }
    if (this.isEmpty) this.#pause((this.#pauseMs = PAUSE_MIN_MS));
    watchForExit(this);
    this.#kept.add(entry);
    if (!this.#byKey.get(entry.key)?.push(entry)) this.#byKey.set(entry.key, [entry]);
    this.#count(entry, 1);
  }

  /** Restarts the rounds if the runtime has dropped them. */
  nudge(): void {
    if (this.#kept.size > 0 && performance.now() > this.#dueAt + OVERDUE_MS) void this.#round();
  }

  /** Cuts the pause short, unless the last round began within `sinceMs`. */
  wake(sinceMs = PAUSE_MIN_MS): void {
    if (!this.isEmpty && !this.#isInRound && performance.now() > this.#roundAt + sinceMs) void this.#round();
    else this.nudge();
  }

  /** Gives whether all that is about earlier calls goes within `ms`. Otherwise it warns of the rest, and keeps that. */
  async flush(ms: number, why: string): Promise<boolean> {
    const beganAt = performance.now();
    for (;;) {
      const elapsedMs = performance.now() - beganAt;
      if (!this.#some(({ ageMs }) => ageMs >= elapsedMs)) return true;
      if (elapsedMs >= ms) {
        this.#warnOfOlder(elapsedMs, why);
        return false;
      }
      this.wake(FLUSH_PAUSE_MS);
      await new Promise((resolve) => setTimeout(resolve, FLUSH_POLL_MS));
    }
  }

  beforeExit(): void {
    if (this.#some(({ hasWarned }) => !hasWarned)) void this.flush(EXIT_MS, "the process ends");
  }

  atExit(): void {
    this.#warnOfOlder(0, "the process ends");
  }

  #some(holds: (entry: Entry) => boolean): boolean {
    for (const entries of [this.#sending, this.#kept]) for (const entry of entries) if (holds(entry)) return true;
    return false;
  }

  #warnOfOlder(ageMs: number, why: string): void {
    // The questions go first, since they may add to sums.
    for (const entry of this.#kept) if (entry.isQuestion && entry.ageMs >= ageMs) this.#giveUp(entry, why);
    for (const entry of [...this.#kept, ...this.#sending]) {
      if (entry.ageMs < ageMs) continue;
      entry.warn(why);
      // If the runtime has dropped its attempt, the rounds must take over.
      if (this.#sending.delete(entry)) this.keep(entry);
    }
  }

  #pause(ms: number): void {
    const turn = (this.#turn = {});
    [this.#isInRound, this.#dueAt] = [false, performance.now() + ms];
    inBackground(() => turn === this.#turn && this.#round(), ms);
  }

  async #round(): Promise<void> {
    const turn = (this.#turn = {});
    [this.#isInRound, this.#roundAt] = [true, performance.now()];
    this.#dueAt = this.#roundAt + this.#attemptMs;
    const byRegion = new Map<string | undefined, Entry[]>();
    for (const entry of this.#kept) {
      if (entry.isExpired) this.#giveUp(entry, "no answer has come in time");
      else if (!byRegion.get(entry.url)?.push(entry)) byRegion.set(entry.url, [entry]);
    }
    const gains = await Promise.all([...byRegion].map(([url, entries]) => this.#drain(url, entries, turn)));
    if (turn !== this.#turn) return;
    this.#isInRound = false;
    this.#pauseMs = gains.includes(true) ? PAUSE_MIN_MS : Math.min(2 * this.#pauseMs, PAUSE_MAX_MS);
    // Processes that have met the same outage do not return at once.
    if (!this.isEmpty) this.#pause(this.#pauseMs * (1 - Math.random() / 4));
  }

  /** Each sender stops at its first failure. Gives whether any entry is done. */
  async #drain(url: string | undefined, entries: Entry[], turn: object): Promise<boolean> {
    let [next, done] = [0, 0];
    const sendNext = async (): Promise<boolean> => {
      while (next < entries.length && !this.#isDue(entries[next])) next++;
      if (next === entries.length || turn !== this.#turn) return false;
      this.#dueAt = performance.now() + this.#attemptMs;
      const { mayRetry } = await this.retry(entries[next++]);
      if (!mayRetry) done++;
      return !mayRetry;
    };
    const sender = async (): Promise<void> => {
      while (await sendNext());
    };
    // A failed attempt may close a sum and tie it to a region, so only one of those goes ahead.
    if (url !== undefined || (await sendNext())) await Promise.all(Array.from({ length: ATTEMPTS_AT_ONCE }, sender));
    return done > 0;
  }

  #isDue(entry: Entry): boolean {
    if (!this.#kept.has(entry) || entry.isExpired) return false;
    return !entry.keepsOrder || this.#byKey.get(entry.key)?.[0] === entry;
  }

  #twinOf({ key, identity }: Entry): Entry | undefined {
    return identity === undefined ? undefined : this.#byKey.get(key)?.find((other) => other.identity === identity);
  }

  #isAbsorbed(entry: Entry, acrossMinutes: boolean): boolean {
    const others = this.#byKey.get(entry.key) ?? [];
    for (let at = others.length - 1; at >= 0; at--) if (others[at].absorb?.(entry, acrossMinutes)) return true;
    return false;
  }

  #hasRoomFor({ size, isQuestion }: Entry): boolean {
    const fits = (count: number, taken: number, share: number): boolean =>
      count < ENTRIES_MAX * share && taken + size <= SIZE_MAX * share;
    if (isQuestion && !fits(this.#questions.count, this.#questions.size, QUESTIONS_SHARE)) return false;
    return fits(this.#kept.size, this.#size, 1);
  }

  /** Adds up sums of different minutes. The earlier of two stays, so that what waits for either comes after it. */
  #makesRoomFor(entry: Entry): boolean {
    for (const entries of this.#byKey.values()) {
      for (let at = entries.length - 1; at > 0; at--) {
        if (!entries[at - 1].absorb?.(entries[at], true)) continue;
        this.#remove(entries[at]);
        if (this.#hasRoomFor(entry)) return true;
      }
    }
    return false;
  }

  #giveUp(entry: Entry, why: string): void {
    this.#remove(entry);
    entry.warn(why);
  }

  #remove(entry: Entry): void {
    const others = this.#byKey.get(entry.key);
    if (!this.#kept.delete(entry) || !others) return;
    others.splice(others.indexOf(entry), 1);
    if (others.length === 0) this.#byKey.delete(entry.key);
    this.#count(entry, -1);
    this.#noteIfIdle();
  }

  #count({ size, isQuestion }: Entry, sign: 1 | -1): void {
    this.#size += sign * size;
    if (!isQuestion) return;
    this.#questions.count += sign;
    this.#questions.size += sign * size;
  }

  #noteIfIdle(): void {
    if (this.isEmpty && this.#sending.size === 0) stopWatchingForExit(this);
  }
}
