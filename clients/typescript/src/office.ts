/** The back office's client: balances, usage, statements, customers and top-ups, on the admin listener. */

import { encode } from "./bodies.js";
import { Listener } from "./listener.js";
import type { Amount, Balance, Customer, Gap, Statement, TopUp, UsageRow, UsageRows } from "./records.js";

/** A customer's name or another value. It is spelt as in the attributes of a check. */
export type Name = string | number | bigint;

export interface BackOfficeOptions {
  /** The admin listener of any one member. */
  url: string;
  /** The back office's token or the admin token. */
  token?: string;
  /** How long a call or a page may take, retries included. One attempt gets at most half. The default is 30,000. */
  timeoutMs?: number;
  /** For TLS with your own authority or certificate. */
  fetch?: typeof fetch;
}

export interface UsageQuery {
  policy?: string;
  /** Leave it out for all customers. `undefined` is refused, lest a missing name select them all. */
  customer?: Name;
  /** Those of the policy's other keys, such as `{ model: "large" }`. */
  values?: Record<string, Name>;
  /** Only windows that end after this and by `to`, so adjacent ranges add up. Text is a date, or RFC 3339. */
  from?: Date | string;
  to?: Date | string;
  /**
   * Only rows that have used such a share of their limit, apart from what is `held`. Without `from` and `to`, only
   * running windows and credit.
   */
  above?: `${number}%`;
  /** Like `above`, for rows that have less than this amount left. */
  leftBelow?: number | bigint;
  /**
   * Adds up each policy's rows that agree in these keys. `"start"` keeps windows apart, and `[]` gives one sum for
   * each policy. Each page of sums reads the whole table, which may need a longer `timeoutMs`.
   */
  sumBy?: readonly string[];
  /** `"start"` selects the windows that begin in the range, and `"overlap"` all that touch it. */
  selectBy?: "end" | "overlap" | "start";
  /** Up to 10,000. The default is 1,000. */
  pageSize?: number;
}

/** A month is text such as `2027-03`, or a date, which means its month in UTC. Both ends are included. */
export interface StatementQuery {
  since?: Date | string;
  until?: Date | string;
  policy?: string;
}

/** What you leave out stays, and `null` removes. */
export interface CustomerOptions {
  /** `"free"` means none, unless a policy has such a plan. */
  plan?: string | null;
  /** Text is a time in RFC 3339, or a date, which means midnight in UTC. */
  anchor?: Date | string | null;
  suspended?: boolean;
  /** The customer's own, by policy: an `Amount`, a number, or text such as `10/s, burst 20`. The others stay. */
  limits?: Record<string, Amount | number | bigint | string | null> | null;
  /**
   * Makes the change later. Text is a time in RFC 3339, a date in the policies' time zone, or `"period-end"`. A time
   * that has passed is refused with 400.
   */
  at?: Date | string;
  /** Takes the change back then. It is written like `at`. */
  until?: Date | string;
  /** For the audit trail. */
  reason?: string;
}

export interface TopUpOptions {
  /** A negative one takes top-ups back. */
  amount: number | bigint;
  /** One id, such as a payment's, adds to a bucket only once. With another amount it is refused with 409. */
  id: Name;
  /**
   * When the unspent part of this credit goes. Text is a time in RFC 3339, or a date, which means its first moment in
   * UTC. Dated credit is spent first, and needs a policy with `usage`. A time that has passed is refused with 409, but
   * a repeated `id` changes nothing, whatever its date. To take dated credit back, give its date.
   */
  expires?: Date | string | null;
  /** For the audit trail. */
  reason?: string;
}

interface Page {
  usage: UsageRow[];
  next: string | null;
  gaps: Gap[];
  stale: string[];
}

/** The parameters of `/v1/usage` that no key of a policy can replace. */
const USAGE_PARAMETERS = ["policy", "customer", "from", "to", "after", "limit", "format"];

/**
 * Every call is safe to repeat, so it is tried up to four times. It then rejects with `UnavailableError`. A refusal
 * is a `QuorateError`, a wrong argument a `TypeError`, and an answer with a number of 2^53 or more a `RangeError`.
 *
 * Names may have any characters, but cannot be empty, `.` or `..`.
 *
 * @example
 * const office = new BackOffice({ url: "http://localhost:8003", token });
 * await office.setCustomer("acme", { plan: "pro" });
 * await office.topUp("credit", { customer: "acme" }, { amount: 10_000_000, id: "invoice-8" });
 * for await (const row of office.usage({ customer: "acme" })) console.log(row.policy, row.start, row.used);
 */
export class BackOffice {
  readonly #listener: Listener;

  constructor(options: BackOfficeOptions) {
    this.#listener = new Listener(options);
  }

  /**
   * What is left under each policy with a `customer_key`, also for a name that is not registered.
   *
   * It asks all regions, so limit how often end users can cause it. Meters have no balance.
   */
  async balances(customer: Name): Promise<Balance[]> {
    const path = `/v1/customers/${segment("customer", customer)}/activity`;
    return this.#listener.ask({ call: "balances", path, read: (body: { balances?: Balance[] }) => body.balances });
  }

  /**
   * The rows of usage, in no set order. They are fetched as you loop with `for await`.
   *
   * Before you invoice, look at each row's `final`, `lost` and `incomplete`, and then at the result's `gaps`.
   */
  usage(query: UsageQuery = {}): UsageRows {
    return new Listing(this.#listener, usageParameters(query));
  }

  /**
   * A customer's prepaid credit by month, oldest first. Only credit with `usage` has a statement.
   *
   * A name that has none and is not registered is refused with 404.
   */
  async statement(customer: Name, query: StatementQuery = {}): Promise<Statement[]> {
    const path = `/v1/customers/${segment("customer", customer)}/statement`;
    const read = (body: { statements?: Statement[] }): Statement[] | undefined => body.statements;
    return this.#listener.ask({ call: "statement", path, query: statementParameters(query), read });
  }

  /** Null if the name is not registered. */
  async customer(name: Name): Promise<Customer | null> {
    const read = (body: Partial<Customer>): Customer | undefined => {
      const { name, plan = null, anchor = null, suspended = false, revision } = body;
      const { limits = {}, in_force = {}, history = [], scheduled = [] } = body;
      if (name === undefined || revision === undefined) return undefined;
      return { name, plan, anchor, suspended, limits, in_force, revision, history, scheduled };
    };
    const path = `/v1/customers/${segment("name", name)}`;
    return this.#listener.ask<Customer, Customer | null>({ call: "customer", path, read, unregistered: null });
  }

  /**
   * Changes a customer, and registers it if it is new. Of two changes of one field at once, either may stay.
   *
   * Without `at` and `until`, each field that you give cancels what was scheduled for it, even if its value stays.
   */
  async setCustomer(name: Name, { reason, anchor, at, until, ...others }: CustomerOptions = {}): Promise<void> {
    const times = { anchor: time("anchor", anchor), at: time("at", at), until: time("until", until) };
    // A batch of one is the only request that both registers a customer and keeps its other fields.
    const change = { ...exact("", others), ...times, name: nameOf("name", name) };
    await this.#listener.ask<{ added: number }, number>({
      call: "setCustomer",
      path: "/v1/customers",
      query: reason ? [["reason", reason]] : [],
      body: encode({ customers: [change] }),
      read: ({ added }) => added,
    });
  }

  /**
   * Cancels one of a customer's `scheduled`. One that has begun is then not taken back, and so stays for good.
   *
   * False means that it was made or cancelled before, maybe by the client's own first attempt.
   */
  async cancelChange(name: Name, id: number, options: { reason?: string } = {}): Promise<boolean> {
    return this.#listener.ask<{ cancelled: number }, boolean>({
      call: "cancelChange",
      path: `/v1/customers/${segment("name", name)}/scheduled/${segment("id", id)}/cancel`,
      body: encode(options),
      read: ({ cancelled }) => (cancelled === undefined ? undefined : cancelled > 0),
    });
  }

  /**
   * Adds prepaid credit, or raises a quota until its window ends.
   *
   * `values` has each key of the policy: `{ customer: "acme" }`. Only registered customers have credit.
   */
  async topUp(policy: string, values: Record<string, Name>, options: TopUpOptions): Promise<TopUp> {
    const { id, expires, ...others } = options;
    return this.#listener.ask<TopUp, TopUp>({
      call: "topUp",
      path: `/v1/buckets/${segment("policy", policy)}/add`,
      query: pairs(values),
      body: encode({ ...exact("", others), id: text("id", id), expires: time("expires", expires) }),
      read: ({ limit, end = null, expiring = [], warnings = [], repeated = false }) =>
        limit === undefined ? undefined : { policy, limit, end, expiring, warnings, repeated },
    });
  }
}

class Listing implements UsageRows {
  readonly #listener: Listener;
  readonly #query: [string, string][];
  #notes?: Pick<Page, "gaps" | "stale">;

  constructor(listener: Listener, query: [string, string][]) {
    [this.#listener, this.#query] = [listener, query];
  }

  get gaps(): Gap[] {
    return this.#knownNotes().gaps;
  }

  get stale(): string[] {
    return this.#knownNotes().stale;
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<UsageRow, void> {
    let [after, stale]: [string | null, string[]] = [null, []];
    do {
      const page: Page = await this.#page(after);
      if (page.stale.length > 0) stale = page.stale;
      this.#notes = { gaps: page.gaps, stale };
      yield* page.usage;
      after = page.next;
    } while (after);
  }

  #page(after: string | null): Promise<Page> {
    const read = ({ usage, next, gaps = [], stale = [] }: Partial<Page>): Page | undefined => {
      const hasComeAgain = after !== null && next === after;
      return usage && next !== undefined && !hasComeAgain ? { usage, next, gaps, stale } : undefined;
    };
    const query: [string, string][] = after ? [...this.#query, ["after", after]] : this.#query;
    return this.#listener.ask({ call: "usage", path: "/v1/usage", query, read });
  }

  #knownNotes(): Pick<Page, "gaps" | "stale"> {
    if (!this.#notes) throw new Error("gaps and stale come with the rows; loop over those first");
    return this.#notes;
  }
}

function usageParameters(query: UsageQuery): [string, string][] {
  if (typeof query !== "object") throw new TypeError('usage takes an object, as in { customer: "acme" }');
  const { policy, customer, values = {}, from, to, above, leftBelow, sumBy, selectBy, pageSize, ...others } = query;
  // A misspelt `customer` would select everybody.
  const [unknown] = Object.keys(others);
  if (unknown) throw new TypeError(`${unknown} is no option of usage; a policy's other keys belong in values`);
  const selected = pairs(values);
  const taken = selected.find(([key]) => USAGE_PARAMETERS.includes(key));
  if (taken) {
    throw new TypeError(`values has "${taken[0]}", which the API takes for a parameter; use an option, or filter rows`);
  }
  const parameters = {
    policy,
    customer: "customer" in query ? text("customer", customer) : undefined,
    from: time("from", from),
    to: time("to", to),
    // With `used.`, these cannot be taken for a policy's keys.
    "used.above": above,
    "used.left_below": leftBelow,
    "used.sum_by": sumBy,
    "used.select_by": selectBy,
    limit: pageSize,
  };
  const given = Object.entries(parameters).filter(([, value]) => value !== undefined && value !== null);
  return [...selected, ...given.map(([key, value]): [string, string] => [key, String(value)])];
}

function statementParameters(query: StatementQuery): [string, string][] {
  if (typeof query !== "object") throw new TypeError('statement takes an object, as in { since: "2027-03" }');
  const { since, until, policy, ...others } = query;
  // A misspelt `since` would select every month.
  const [unknown] = Object.keys(others);
  if (unknown) throw new TypeError(`${unknown} is no option of statement; it has since, until and policy`);
  const parameters = Object.entries({ from: month("since", since), to: month("until", until), policy });
  return parameters.flatMap(([key, value]) => (value === undefined || value === null ? [] : [[key, value]]));
}

function month(place: string, value?: Date | string): string | null | undefined {
  return typeof value === "string" ? value : time(place, value)?.slice(0, "2027-03".length);
}

/** Refuses what would select another customer, or all of them. */
function text(place: string, value: unknown): string {
  if (typeof value === "number") return String(whole(place, value));
  if (typeof value !== "string" && typeof value !== "bigint") {
    throw new TypeError(`${place} is ${value === null ? "null" : typeof value}; give text or a number`);
  }
  if (/\p{Surrogate}/u.test(String(value))) {
    throw new TypeError(`${place} has half of a surrogate pair; give valid Unicode`);
  }
  return String(value);
}

/** `fetch` and proxies resolve `.` and `..` in a path, even if they are encoded. */
function nameOf(place: string, value: unknown): string {
  const name = text(place, value);
  if (!["", ".", ".."].includes(name)) return name;
  throw new TypeError(`${place} is "${name}"; Quorate has no name that is empty, "." or ".."`);
}

function segment(place: string, value: unknown): string {
  return encodeURIComponent(nameOf(place, value));
}

function pairs(values: Record<string, Name>): [string, string][] {
  if (typeof values !== "object" || values === null) {
    throw new TypeError('values is no object; give each key of the policy, as in { customer: "acme" }');
  }
  return Object.entries(values).map(([key, value]) => [text("a key of values", key), text(`values.${key}`, value)]);
}

/** In JSON an invalid date would be null, which removes an anchor or a date of expiry. */
function time(place: string, value?: Date | string | null): string | null | undefined {
  if (typeof value !== "object" || value === null) return value;
  if (Number.isNaN(value.getTime())) throw new TypeError(`${place} is an invalid date; give a valid one`);
  return value.toISOString();
}

/** In JSON `NaN` and `Infinity` would be null, which removes a limit. */
function whole(place: string, value: number | bigint): number {
  if (Number.isSafeInteger(Number(value))) return Number(value);
  throw new TypeError(`${place} is ${value}; give a whole number below 2^53`);
}

/** A copy whose numbers JSON holds exactly. Unknown fields stay in it, so that Quorate refuses them. */
function exact(prefix: string, fields: object): object {
  const copy = (place: string, value: unknown): unknown => {
    if (typeof value === "number" || typeof value === "bigint") return whole(place, value);
    return typeof value === "object" && value !== null ? exact(`${place}.`, value) : value;
  };
  return Object.fromEntries(Object.entries(fields).map(([key, value]) => [key, copy(prefix + key, value)]));
}
