/** What a client owes Quorate: settlements, reports and releases. Each counts once, or is told of in a warning. */

import { COST_MAX, isPassing, mapCosts, type Request, type Subject } from "./bodies.js";
import type { Costs } from "./client.js";
import type { Entry, Outbox, Outcome } from "./outbox.js";
import { isTied, whyNot, type Answer, type Regions, type Route } from "./regions.js";
import { HOUR_MS, Moment } from "./time.js";

/** What a client lends to its calls. */
export interface Means {
  regions: Regions;
  outbox: Outbox;
  /** Never throws. */
  warn(message: string): void;
}

export interface Amounts {
  cost: number;
  costs?: Costs;
}

/** An open estimate can be settled for so long, and a report can be so old. */
const AGE_MAX_MS = 48 * HOUR_MS;
/** A region remembers a report's id for a day. */
const REPORT_LIFE_MS = 23 * HOUR_MS;
/** A report that is younger goes without its age. */
const AGE_MIN_MS = 100;
const MAY_HAVE_COUNTED = "It may have counted already, and the region could count it again";

/** Names the call that a message is about, by an id that is unique in its domain. */
export function keyOfCall({ domain, id }: Pick<Request, "domain" | "id">): string {
  return JSON.stringify([domain, id]);
}

interface Terms {
  /** The region that it must go to. Without one, it stays with the first that it may have reached. */
  url?: string;
  /** False if the region is likely to count each attempt. */
  mayRepeat?: boolean;
  /** Is called if the region has taken it, and could not store that. */
  onUnremembered?: () => void;
}

export abstract class Message implements Entry {
  abstract readonly key: string;
  abstract readonly keepsOrder: boolean;
  abstract readonly size: number;
  abstract readonly isExpired: boolean;
  readonly isQuestion = false;
  hasWarned = false;
  protected readonly means: Means;
  protected readonly subject: Subject;
  protected readonly route: Route;
  protected readonly mayRepeat: boolean;
  protected readonly madeAt = new Moment();
  /** The attempts that are on their way. */
  protected attempts = 0;
  /** The last answer. */
  #answer?: Answer;
  #isTaken = false;
  #isRefused = false;
  #isUnremembered = false;
  readonly #onUnremembered?: () => void;

  constructor(means: Means, { domain, attributes }: Subject, { url, mayRepeat = true, onUnremembered }: Terms) {
    [this.means, this.subject, this.mayRepeat] = [means, { domain, attributes }, mayRepeat];
    this.route = { url, isFixed: url !== undefined, arrivals: 0 };
    this.#onUnremembered = onUnremembered;
  }

  get url(): string | undefined {
    return isTied(this.route) ? this.route.url : undefined;
  }

  get ageMs(): number {
    return this.madeAt.ageMs;
  }

  get isConfirmed(): boolean {
    return this.#isTaken;
  }

  /** Whether it has counted or may yet, and the region would count a repeat too. */
  get isUnrepeatable(): boolean {
    return this.#isUnremembered || (!this.mayRepeat && !this.#isRefused);
  }

  async attempt(): Promise<Outcome> {
    if (!this.mayRepeat && this.route.arrivals > 0) return this.#fail(`no answer has come. ${MAY_HAVE_COUNTED}`);
    this.attempts++;
    const body = JSON.stringify(this.body());
    const answer = await this.means.regions.postAlong(this.route, this.path, body, this.mayRepeat);
    this.attempts--;
    // While Quorate is away, a proxy may answer for it with a 404. At first, that is more likely a wrong URL.
    const isForeign = this.#answer !== undefined && answer.status !== 200 && answer.body.detail === undefined;
    this.#answer = answer;
    if (isPassing(answer) || isForeign) {
      const mayRetry = this.mayRepeat || this.route.arrivals === 0;
      return mayRetry ? { isConfirmed: false, answer, mayRetry } : this.#fail(MAY_HAVE_COUNTED, answer);
    }
    this.#isRefused = answer.status !== 200 && this.route.arrivals === 0;
    if (answer.status === 200 && answer.body.remembered === false) {
      this.#isUnremembered = true;
      this.#onUnremembered?.();
    }
    const outcome = await this.read(answer);
    this.#isTaken ||= outcome.isConfirmed;
    return outcome;
  }

  warn(why: string): void {
    if (this.hasWarned) return;
    this.hasWarned = true;
    // A person and a later attempt must reach the same region, which then counts only the first.
    Object.assign(this.route, { url: this.url ?? this.means.regions.firstChoice(), isFixed: true });
    const { domain, attributes } = this.subject;
    const what = `${this.name} for ${JSON.stringify(attributes)} in ${JSON.stringify(domain)}`;
    const last = this.#answer && this.#answer.status !== 200 ? ` The last attempt got ${whyNot(this.#answer)}.` : "";
    this.means.warn(`Quorate has not confirmed ${what}: ${why}.${last} To send it by hand: ${this.byHand()}`);
  }

  /** The request that a person can send. */
  byHand(): string {
    return `POST ${this.route.url}/v1/${this.path} ${JSON.stringify(this.body())}`;
  }

  protected abstract readonly path: string;
  /** For a warning. */
  protected abstract readonly name: string;
  protected abstract body(): object;

  /** Takes an answer that another attempt would not change. */
  protected read(answer: Answer): Outcome | Promise<Outcome> {
    if (answer.status === 200) return { isConfirmed: true, answer };
    return this.#fail(`it is refused with ${answer.status}`, answer);
  }

  #fail(why: string, answer?: Answer): Outcome {
    this.warn(why);
    return { isConfirmed: false, answer };
  }
}

export interface ReportTerms extends Terms {
  /** The caller may repeat a report with an id of its own, so that is never part of a sum. */
  id?: string;
  /** Makes it follow the other messages about a call, and keeps it out of sums. */
  after?: Pick<Request, "domain" | "id">;
  /** When the usage happened. The default is now. */
  at?: Moment;
  /** Why it is not sent, and only goes into a warning. */
  doubt?: string;
}

/** Without an id, it is also the sum of equal requests, until it may have been sent. */
export class Report extends Message {
  readonly key: string;
  readonly identity?: string;
  readonly size: number;
  protected readonly path = "report";
  readonly #id: string;
  readonly #isSum: boolean;
  readonly #isOfCall: boolean;
  readonly #doubt?: string;
  #amounts: Amounts;
  #at: Moment;
  /** The sum that has taken it in. */
  #host?: Report;
  #hasAbsorbed = false;

  constructor(means: Means, subject: Subject, { cost, costs }: Amounts, terms: ReportTerms = {}) {
    super(means, subject, terms);
    const { domain, attributes } = subject;
    const { id, after, at = this.madeAt, doubt } = terms;
    [this.#id, this.#amounts, this.#at, this.#doubt] = [id ?? crypto.randomUUID(), { cost, costs }, at, doubt];
    [this.#isSum, this.#isOfCall] = [after === undefined && id === undefined, after !== undefined];
    this.key = after ? keyOfCall(after) : JSON.stringify([domain, Object.entries(attributes).sort(), doubt]);
    const content = JSON.stringify([id, this.subject, this.#amounts]);
    if (id !== undefined) this.identity = content;
    this.size = this.key.length + content.length;
  }

  /** A refund that came before its charge would find nothing to give back. */
  get keepsOrder(): boolean {
    return this.#isOfCall || hasRefund(this.#amounts);
  }

  override get url(): string | undefined {
    return this.#host ? this.#host.url : super.url;
  }

  override get ageMs(): number {
    return this.#at.ageMs;
  }

  get isExpired(): boolean {
    return this.#doubt !== undefined || this.madeAt.ageMs > REPORT_LIFE_MS;
  }

  override get isConfirmed(): boolean {
    return this.#host ? this.#host.isConfirmed : super.isConfirmed || this.#isCancelled;
  }

  override async attempt(): Promise<Outcome> {
    return this.#isCancelled ? { isConfirmed: true } : super.attempt();
  }

  absorb(other: Entry, acrossMinutes: boolean): boolean {
    if (!(this.#isSum && other instanceof Report && (acrossMinutes || other.#at.minute === this.#at.minute))) return false;
    const [ours, theirs] = [this.#amounts, other.#amounts];
    if (!this.#isOpen || !other.#isOpen || namesOf(ours) !== namesOf(theirs)) return false;
    const costs = ours.costs && mapCosts(ours.costs, (cost, name) => cost + (theirs.costs?.[name] ?? 0));
    const sum = { cost: ours.cost + theirs.cost, costs };
    // An amount that Quorate refuses must not take others with it.
    if (![ours, theirs, sum].flatMap(numbersOf).every(isValid)) return false;
    // A minute's earliest time stays in it although a report takes time to arrive. Of two minutes, the later one is
    // less likely to be in a window that is final.
    const [earlier, later] = other.ageMs > this.ageMs ? [other.#at, this.#at] : [this.#at, other.#at];
    [this.#amounts, this.#at, other.#host] = [sum, earlier.minute === later.minute ? earlier : later, this];
    return (this.#hasAbsorbed = true);
  }

  override warn(why: string): void {
    if (!this.#isCancelled) super.warn(this.#doubt ?? why);
    this.hasWarned = true;
  }

  protected get name(): string {
    return `the usage of ${this.#at}`;
  }

  protected body(): object {
    const ageMs = Math.min(Math.floor(this.ageMs), AGE_MAX_MS);
    return { id: this.#id, ...this.subject, ...this.#amounts, age_ms: ageMs < AGE_MIN_MS ? undefined : ageMs };
  }

  get #isOpen(): boolean {
    return this.#isSum && !isTied(this.route) && this.attempts === 0 && !this.hasWarned;
  }

  /** Whether refunds have made up for all of a sum. */
  get #isCancelled(): boolean {
    return this.#hasAbsorbed && isNothing(this.#amounts);
  }
}

export interface SettlementTerms extends Terms {
  /** Makes the report that takes its place if the region has forgotten the receipt. */
  instead(): Report;
  /** Whether no other settlement of the receipt can have counted, so that this report is safe to send. */
  isOnlyOne: boolean;
}

export class Settlement extends Message {
  readonly key: string;
  readonly identity: string;
  readonly keepsOrder = true;
  readonly size: number;
  protected readonly path = "settle";
  protected readonly name: string;
  readonly #body: Partial<Amounts> & { receipt: string };
  readonly #terms: SettlementTerms;
  /** Set once the region has forgotten the receipt. */
  #report?: Report;

  constructor(means: Means, request: Request, body: Partial<Amounts> & { receipt: string }, terms: SettlementTerms) {
    super(means, request, terms);
    [this.key, this.identity, this.#body, this.#terms] = [keyOfCall(request), JSON.stringify(body), body, terms];
    this.name = `the settlement of the call ${JSON.stringify(request.id)}`;
    this.size = this.identity.length + JSON.stringify(request).length;
  }

  get isExpired(): boolean {
    return this.#report ? this.#report.isExpired : this.ageMs > AGE_MAX_MS;
  }

  override get isConfirmed(): boolean {
    return this.#report ? this.#report.isConfirmed : super.isConfirmed;
  }

  override attempt(): Promise<Outcome> {
    return this.#report?.attempt() ?? super.attempt();
  }

  override byHand(): string {
    return this.#report?.byHand() ?? super.byHand();
  }

  protected body(): object {
    return this.#body;
  }

  protected override read(answer: Answer): Outcome | Promise<Outcome> {
    // A settlement is meant to stand against a later refund.
    if (answer.status === 409 && this.#body.cost === 0) return { isConfirmed: false, answer };
    if (answer.status !== 200 || answer.body.settled !== false) return super.read(answer);
    const mayHaveCounted = !this.#terms.isOnlyOne || this.route.arrivals > 1;
    this.#report ??= this.#terms.instead();
    if (!mayHaveCounted) return this.#report.attempt();
    this.warn("the region has forgotten its receipt. Unless it was settled earlier, the difference is missing");
    return { isConfirmed: false, answer };
  }
}

/** It gives no warning when it expires, since its permits have then done so too. */
export class Release extends Message {
  readonly key: string;
  readonly keepsOrder = false;
  readonly size: number;
  protected readonly path = "release";
  protected readonly name = "the release of permits, which expire by themselves,";
  readonly #endsAt: number;

  /** `answer` has a `lease`, which lasts until `endsAt`. */
  constructor(means: Means, subject: Subject, { url, body }: Answer, endsAt: number) {
    super(means, subject, { url });
    [this.key, this.#endsAt] = [String(body.lease), endsAt];
    this.size = this.key.length + JSON.stringify(this.subject).length;
  }

  get isExpired(): boolean {
    return performance.now() > this.#endsAt;
  }

  override warn(why: string): void {
    if (!this.isExpired) super.warn(why);
    this.hasWarned = true;
  }

  protected body(): object {
    return { lease: this.key };
  }

  protected override read(answer: Answer): Outcome | Promise<Outcome> {
    // A permit that has ended gets 404.
    return answer.status === 404 ? { isConfirmed: true, answer } : super.read(answer);
  }
}

export function isNothing(amounts: Amounts): boolean {
  return numbersOf(amounts).every((amount) => amount === 0);
}

export function hasRefund(amounts: Amounts): boolean {
  return numbersOf(amounts).some((amount) => amount < 0);
}

function numbersOf({ cost, costs = {} }: Amounts): number[] {
  return [cost, ...Object.values(costs)];
}

/** A request without `costs` charges `cost` to every policy, so it differs from one whose `costs` are empty. */
function namesOf({ costs }: Amounts): string | undefined {
  return costs && JSON.stringify(Object.keys(costs).sort());
}

function isValid(amount: number): boolean {
  return Number.isInteger(amount) && Math.abs(amount) <= COST_MAX;
}
