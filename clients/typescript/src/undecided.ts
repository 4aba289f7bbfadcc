/**
 * Bills a call whose answer never came, once.
 *
 * | the call | what happens |
 * | --- | --- |
 * | has certainly not been charged | It is reported. An estimate waits for its true costs. |
 * | may have been, or has its caller's id | It is repeated while that is safe. If it is denied, it is reported. |
 * | is still in doubt after that, and is an estimate | That lapses by itself, so the true costs are reported. |
 * | is still in doubt, and is no estimate | Nothing is sent, and a warning has the request. |
 */

import { isPassing, QuorateError, type Request } from "./bodies.js";
import type { Costs, Decision } from "./client.js";
import { amend, amountsOf, correct, differenceOf, type Correction, type Knowledge } from "./corrections.js";
import { hasRefund, isNothing, keyOfCall, Report, type Amounts, type Means, type ReportTerms } from "./messages.js";
import type { Entry, Outcome } from "./outbox.js";
import { DOUBT_MAX_MS, isTied, lacksStore, type Answer, type Route } from "./regions.js";
import { Moment } from "./time.js";

export interface Loss {
  decision: Decision;
  /** With its query. */
  path: string;
  answer: Pick<Answer, "askedAt" | "maybeChargedIn">;
  /** The caller may then repeat the call, and be charged for that. */
  hasOwnId: boolean;
  /** Is called if a repeat is admitted, and gives the decision of that. */
  onAdmitted(answer: Answer, askedAt: number): Decision;
}

/** What is known of the charge. With a decision, the region has it. An estimate that will lapse is `uncharged`. */
type Finding = Decision | "uncharged" | "unknown";

/** A caller may repeat a call with its own id for 60 s. Until then, a report could count beside that repeat. */
const OWN_ID_MS = 65_000;
/** A repeat is denied for these reasons even if its call was charged. */
const DENY_REPEATS = ["paused", "suspended", "store_unavailable"];
const ID_BYTES_MAX = 255;
const NOT_SENT = "it has passed without an answer, and may have been charged already";
const NOT_CORRECTED = "it corrects calls that have passed without an answer, and may not have been charged";

/** By request. */
const all = new WeakMap<Request, Undecided>();

export class Undecided implements Entry {
  readonly key: string;
  readonly size: number;
  readonly keepsOrder = false;
  readonly isQuestion = true;
  readonly #means: Means;
  readonly #loss: Loss;
  readonly #at: Moment;
  readonly #route: Route;
  readonly #body: string;
  /** The first attempt that may have been charged, if the route is tied. */
  #doubtAt: Moment;
  #finding?: Finding;
  /** What waits for the finding, in its order. */
  readonly #steps: ((finding: Finding) => void)[] = [];
  /** The first one stands. */
  #correction?: { to: string; outcome?: Promise<Outcome> };
  /** The latest one. */
  #report?: Report;

  constructor(means: Means, loss: Loss) {
    const { decision, answer, hasOwnId } = loss;
    const { request, allowed } = decision;
    [this.#means, this.#loss, this.#body] = [means, loss, JSON.stringify(request)];
    this.#at = this.#doubtAt = new Moment(answer.askedAt);
    [this.key, this.size] = [`?${keyOfCall(request)}`, this.#body.length];
    this.#route = { url: answer.maybeChargedIn, isFixed: false, arrivals: answer.maybeChargedIn ? 1 : 0 };
    all.set(request, this);
    const isFree = !request.estimate && isNothing(amountsOf(request));
    if (allowed && !request.estimate) this.#steps.push((finding) => this.#charge(finding));
    if (!isFree && (answer.maybeChargedIn || hasOwnId)) means.outbox.keep(this);
    else this.#find("uncharged");
  }

  /** Gives nothing for a decision that Quorate has made, or that comes from another process. */
  static of({ request }: Decision): Undecided | undefined {
    return all.get(request);
  }

  get url(): string | undefined {
    return isTied(this.#route) ? this.#route.url : undefined;
  }

  get ageMs(): number {
    return this.#at.ageMs;
  }

  get isExpired(): boolean {
    return isTied(this.#route) ? this.#doubtAt.ageMs > DOUBT_MAX_MS : this.ageMs > OWN_ID_MS;
  }

  get hasWarned(): boolean {
    return this.#finding !== undefined;
  }

  /** Repeats the call. */
  async attempt(): Promise<Outcome> {
    if (this.isExpired) this.warn();
    if (this.#finding) return { isConfirmed: false };
    const askedAt = performance.now();
    if (!isTied(this.#route)) this.#doubtAt = new Moment(askedAt);
    // A further attempt could come after the region has forgotten the id.
    const answer = await this.#means.regions.postAlong(this.#route, this.#loss.path, this.#body, false);
    const { status, body } = answer;
    const isDenied = status === 429 && body.allowed === false;
    const tellsNothing = isDenied
      ? isTied(this.#route) && body.limits?.some(({ reason }) => DENY_REPEATS.includes(reason))
      : isPassing(answer) || (lacksStore(body.limits) && body.remembered !== true);
    if (tellsNothing) return { isConfirmed: false, answer, mayRetry: true };
    if (this.#finding) return { isConfirmed: false };
    if (status === 200 && body.allowed) this.#find(this.#loss.onAdmitted(answer, askedAt));
    else if (status === 409) this.#find(this.#chargedWithoutReceipt());
    else if (isDenied) this.#find("uncharged");
    else this.warn();
    return { isConfirmed: true };
  }

  /** Stops asking. */
  warn(): void {
    const isEstimate = this.#loss.decision.request.estimate;
    this.#find(isEstimate || !isTied(this.#route) ? "uncharged" : "unknown");
  }

  /** Like `correct` for a decision. It rejects only if the call has been settled with other costs. */
  async correct(to: Correction, call?: Knowledge): Promise<Outcome> {
    const isFirst = !this.#correction;
    const correction = (this.#correction ??= { to: JSON.stringify(to) });
    if (correction.to !== JSON.stringify(to)) {
      if (to === "refund") return { isConfirmed: false };
      throw new QuorateError(409, "the call was settled with other costs");
    }
    if (isFirst) this.#whenFound((finding) => (correction.outcome = this.#correct(finding, to, call)));
    else if (typeof this.#finding === "object") return correct(this.#means, this.#finding, to, call);
    if (!this.#finding) await this.#means.outbox.retry(this);
    const outcome = (await correction.outcome) ?? { isConfirmed: false };
    if (typeof this.#finding !== "string") return outcome;
    return { ...outcome, isConfirmed: this.#report?.isConfirmed ?? true };
  }

  /** Like `amend` for a decision. */
  async amend(costs: Costs): Promise<void> {
    let sending: Promise<Outcome> | undefined;
    this.#whenFound((finding) => {
      sending = typeof finding === "object" ? amend(this.#means, finding, costs) : this.#send({ cost: 0, costs });
    });
    await sending;
  }

  #whenFound(step: (finding: Finding) => void): void {
    if (this.#finding) step(this.#finding);
    else this.#steps.push(step);
  }

  #find(finding: Finding): void {
    if (this.#finding) return;
    this.#finding = finding;
    for (const step of this.#steps.splice(0)) step(finding);
  }

  /** The region knows the id, and no longer repeats its answer. */
  #chargedWithoutReceipt(): Finding {
    const { decision } = this.#loss;
    if (decision.request.estimate) return "uncharged";
    return { ...decision, allowed: true, decided: true, url: this.#route.url };
  }

  /** Bills a call that is no estimate. */
  #charge(finding: Finding): void {
    const amounts = amountsOf(this.#loss.decision.request);
    if (typeof finding === "object" || isNothing(amounts)) return;
    const terms = finding === "unknown" ? { doubt: NOT_SENT } : { id: this.#idOf("passed") };
    this.#means.outbox.keep(this.#reportOf(amounts, terms));
  }

  async #correct(finding: Finding, to: Correction, call?: Knowledge): Promise<Outcome> {
    const { request } = this.#loss.decision;
    if (typeof finding === "object") return correct(this.#means, finding, to, call);
    if (request.estimate) {
      if (to === "refund") return { isConfirmed: true };
      return this.#send({ ...amountsOf(request), costs: { ...request.costs, ...to } }, this.#idOf("passed"));
    }
    const difference = differenceOf(request, amountsOf(request), to);
    if (finding === "uncharged") return this.#send(difference, this.#idOf("corrected"));
    if (!isNothing(difference)) this.#means.outbox.keep(this.#reportOf(difference, { doubt: NOT_CORRECTED }));
    return { isConfirmed: false };
  }

  async #send(amounts: Amounts, id?: string): Promise<Outcome> {
    if (isNothing(amounts)) return { isConfirmed: true };
    // Only the region that has charged credit can give it back.
    const url = hasRefund(amounts) ? this.#report?.url : undefined;
    const [{ outbox }, report] = [this.#means, this.#reportOf(amounts, { id, url })];
    // While others wait, an attempt of its own would probably fail, and could keep it out of their sums.
    if (outbox.isEmpty) return outbox.send(report);
    outbox.keep(report);
    return { isConfirmed: false, mayRetry: true };
  }

  #reportOf(amounts: Amounts, terms: ReportTerms): Report {
    const { request } = this.#loss.decision;
    const after = this.#loss.hasOwnId && !terms.doubt ? request : undefined;
    const report = new Report(this.#means, request, amounts, { ...terms, after, at: this.#at });
    return (this.#report = report);
  }

  /** A call that passes again with its caller's id is reported once. The caller may use that id for a report too. */
  #idOf(step: string): string | undefined {
    const id = `${step}:${this.#loss.decision.request.id}`;
    return this.#loss.hasOwnId && new Blob([id]).size <= ID_BYTES_MAX ? id : undefined;
  }
}
