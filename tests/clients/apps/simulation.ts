/** A client in simulated time, whose regions are a function of the test. */

import type { TestContext } from "node:test";
import { Quorate, type Options } from "quorate";

export const [SECOND, MINUTE, HOUR] = [1000, 60_000, 3_600_000];
export const [FIRST, OTHER] = ["http://127.0.0.1:1", "http://127.0.0.1:2"];
/** The start of a minute. */
export const START = Date.UTC(2027, 2, 1, 12);

export interface Body {
  id?: string;
  attributes?: Record<string, string>;
  cost?: number;
  costs?: Record<string, number>;
  estimate?: boolean;
  receipt?: string;
  age_ms?: number;
}

export interface Call {
  region: string;
  path: string;
  body: Body;
  at: number;
}

/** A call is `refused` before it is sent. One that is `lost` arrives, and its answer does not. */
export type Fate = "refused" | "lost" | "answered" | Response | Promise<Response>;

const turnOfTheLoop = (): Promise<void> => new Promise((resolve) => setImmediate(resolve));

export class Simulation {
  readonly quorate: Quorate;
  readonly warnings: string[] = [];
  readonly attempts: (Call & { fate: Fate })[] = [];
  fate: Fate | ((call: Call) => Fate) = "answered";
  #now = 0;
  #timers = new Map<number, { at: number; work: () => void }>();
  #timersMade = 0;

  constructor(context: TestContext, options: Partial<Options<string | string[]>> = {}) {
    const later = (work: () => void, ms = 0): number => {
      this.#timers.set(++this.#timersMade, { at: this.#now + ms, work });
      return this.#timersMade;
    };
    const real = { setTimeout, clearTimeout, now: Date.now };
    Object.assign(globalThis, { setTimeout: later, clearTimeout: (timer: number) => this.#timers.delete(timer) });
    [Date.now, performance.now] = [() => START + this.#now, () => this.#now];
    context.after(async () => {
      // What is left would hold up the end of the process.
      this.fate = "answered";
      await this.during(this.quorate.flush({ withinMs: MINUTE }));
      Object.assign(globalThis, { setTimeout: real.setTimeout, clearTimeout: real.clearTimeout });
      Date.now = real.now;
      Reflect.deleteProperty(performance, "now");
    });
    const warn = (line: string): number => this.warnings.push(line);
    this.quorate = new Quorate({ url: FIRST, onFailure: "open", fetch: this.#fetch, warn, ...options });
  }

  /** The warnings that ask for a person. */
  get losses(): string[] {
    return this.warnings.filter((line) => line.startsWith("Quorate has not confirmed"));
  }

  answered(path: string): Call[] {
    return this.attempts.filter((call) => call.path === path && call.fate === "answered");
  }

  /** Lets time pass, and runs the timers that come due. */
  async pass(ms: number): Promise<void> {
    const end = this.#now + ms;
    while (await this.#runsNextTimer(end));
    this.#now = end;
  }

  /** Lets time pass as in a suspended machine: the timers run late. */
  skip(ms: number): void {
    this.#now += ms;
  }

  /** As Cloudflare Workers do when a request ends. */
  dropTimers(): void {
    this.#timers.clear();
  }

  /** Lets time pass until the work is done. */
  async during<T>(work: Promise<T>): Promise<T> {
    let isDone = false;
    const note = (): boolean => (isDone = true);
    work.then(note, note);
    while (await this.#runsNextTimer(Infinity, () => isDone));
    return work;
  }

  async #runsNextTimer(end: number, isDone = (): boolean => false): Promise<boolean> {
    await turnOfTheLoop();
    const at = [...this.#timers.values()].reduce((first, { at }) => Math.min(first, at), Infinity);
    if (isDone() || this.#timers.size === 0 || at > end) return false;
    this.#now = Math.max(this.#now, at);
    for (const [number, timer] of [...this.#timers]) if (timer.at === at && this.#timers.delete(number)) timer.work();
    return true;
  }

  readonly #fetch: typeof fetch = async (target, init) => {
    const { origin, pathname } = new URL(String(target));
    const [path, body] = [pathname.slice("/v1/".length), JSON.parse(String(init?.body))];
    const call = { region: origin, path, body, at: Date.now() };
    const fate = typeof this.fate === "function" ? this.fate(call) : this.fate;
    this.attempts.push({ ...call, fate });
    if (fate === "refused") throw Object.assign(new Error("refused"), { code: "ECONNREFUSED" });
    if (fate === "lost") throw new Error("cut");
    return fate === "answered" ? answer(200, usualAnswer(call)) : fate;
  };
}

/** Its body is read without a turn of the event loop. */
export function answer(status: number, body: object): Response {
  return { status, headers: new Headers(), text: async () => JSON.stringify(body) } as Response;
}

function usualAnswer({ path, body }: Call): object {
  if (path === "progress") return { open_ms: MINUTE };
  if (path === "settle") return { settled: true };
  const limits = [{ policy: "plan", allowed: true, reason: "ok" }];
  const permits = path === "acquire" ? { lease: `lease of ${body.id}`, expires_ms: HOUR } : {};
  return { allowed: true, limits, receipt: `receipt of ${body.id}`, open_ms: body.estimate && MINUTE, ...permits };
}

/** The request at the end of a warning. */
export function byHand(warning: string): { url: string; body: Body } {
  const [, url, body] = /To send it by hand: POST (\S+) (\{.*\})$/.exec(warning) ?? [];
  return { url, body: JSON.parse(body) };
}
