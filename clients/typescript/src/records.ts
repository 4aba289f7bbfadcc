/** What the back office's calls return. The fields have the names of the HTTP API, and times are in RFC 3339. */

/** What is unspent of the top-ups of prepaid credit that have one date. */
export interface Expiring {
  amount: number;
  expires: string;
}

/** What a customer has left of one limit in all regions together, in whole tokens or permits. */
export interface Balance {
  policy: string;
  /** The bucket's other values, if the policy gives a customer several buckets. */
  values: Record<string, string>;
  /** The quota with its top-ups, the burst, or the permits. */
  limit: number;
  /** The part of `limit` that top-ups have added. */
  top_ups: number;
  /** The parts of `remaining` that have a date, soonest first. They are spent in this order, before the rest. */
  expiring: Expiring[];
  /** All that has expired unspent. It is no longer in `limit` and `top_ups`. */
  expired: number;
  /** Null unless the policy has `usage`. */
  used: number | null;
  /** The part of `used` that open estimates have. Null unless the policy has `usage`. */
  held: number | null;
  /** What lapsed estimates have given back. It is not part of `used`. Null unless the policy has `usage`. */
  abandoned: number | null;
  /** Null if it is unknown, as for a policy without `usage` while a region does not answer. */
  remaining: number | null;
  /** What was used beyond the limit. Null unless the policy has `usage`. */
  debt: number | null;
  /** What the bucket lacks although its usage does not show it as spent. Null unless the policy keeps books. */
  withheld: number | null;
  /** The running window, if the limit has one that ends. */
  start: string | null;
  end: string | null;
}

/** A limit's amount, as in a policy's `plans`. */
export interface Amount {
  quota?: number;
  rate?: string;
  burst?: number;
  concurrent?: number;
}

/** An entry of the audit trail. */
export interface Change {
  at: string | null;
  by: string;
  region: string;
  reason: string;
  /** What was done, for people to read. */
  change: string;
}

/** A change of a customer that has yet to begin, or to be taken back. */
export interface ScheduledChange {
  /** Names it in `cancelChange`. */
  id: number;
  /** When it begins. Null if it has begun. */
  at: string | null;
  /** When it is taken back. Null if it stays. */
  until: string | null;
  /** The first of these times is the end of the running period, so a restart brings it forward. */
  period_end: boolean;
  /** The fields that it sets. */
  set: { plan?: string | null; anchor?: string | null; suspended?: boolean; limits?: Record<string, Amount | null> };
  /** What it does, for people to read. */
  change: string;
  by: string;
  reason: string;
}

/** A registered customer. */
export interface Customer {
  name: string;
  plan: string | null;
  /** Sets the day and hour on which its periods begin. */
  anchor: string | null;
  suspended: boolean;
  /** Its own limits, by policy. */
  limits: Record<string, Amount>;
  /** Its limit under each policy with a `customer_key`, without top-ups. */
  in_force: Record<string, Amount>;
  /** Grows when it is changed. */
  revision: number;
  /** Its latest changes and top-ups, newest first. */
  history: Change[];
  /** What is to come, in the order in which it was scheduled. */
  scheduled: ScheduledChange[];
}

/** A quota after a top-up. */
export interface TopUp {
  policy: string;
  /** The quota with all its top-ups. For prepaid credit that is all that was added, less what has expired. */
  limit: number;
  /** When the window and its top-ups end. Null for prepaid credit. */
  end: string | null;
  /** As in a `Balance`: also what earlier top-ups have left. */
  expiring: Expiring[];
  /** Why this may not be what was meant, such as a name that Quorate has never seen. */
  warnings: string[];
  /** Its id was known, so nothing was added. */
  repeated: boolean;
}

/**
 * One month of a customer's prepaid credit, by the date of booking, in whole tokens.
 *
 * `opening + bought + granted - taken_back - spent - expired` is `closing`.
 */
export interface Statement {
  customer: string;
  policy: string;
  /** The bucket's values. */
  values: Record<string, string>;
  /** In UTC, such as `2027-03`. */
  month: string;
  opening: number;
  bought: number;
  granted: number;
  taken_back: number;
  /** The sum of `spent_dated` and `spent_bought`. */
  spent: number;
  spent_dated: number;
  spent_bought: number;
  expired: number;
  closing: number;
  /** The month has ended, so this will never change again. */
  final: boolean;
  /** The policy's, if it has one: `per` tokens are one `symbol`. */
  unit?: { symbol: string; per: number };
}

/** One bucket's usage in one window, or with `sumBy` the sum of several such rows. */
export interface UsageRow {
  policy: string;
  /** By key of the policy's `match`. */
  values: Record<string, string>;
  /** The window. Prepaid credit has none: its row is a total since the first top-up. */
  start: string | null;
  end: string | null;
  used: number;
  /** The part of `used` that open estimates have. */
  held: number;
  /** What lapsed estimates have given back. It is not part of `used`, and work worth up to this may be unbilled. */
  abandoned: number;
  /** The quota with its top-ups. Null for a meter. */
  limit: number | null;
  /** The customer's plan, now or when the window ended. */
  plan: string | null;
  /** The row will never change again, so it can be invoiced. */
  final: boolean;
  /** The regions whose charges or refunds `used` may lack. */
  lost: string[];
  /** The table of usage was full, so other buckets of this window are missing. */
  incomplete: boolean;
  /** A clock was wrong, so `used` may have usage of another window. `lost` then names all regions. */
  wrong_clock?: boolean;
}

/** A time for which some of a region's usage may be missing, even whole rows. */
export interface Gap {
  region: string;
  policies: string[];
  /** Null if the gap reaches back to the region's first usage. */
  from: string | null;
  /** The present time while the gap is `open`. */
  to: string;
  open: boolean;
}

/** Each loop over it asks anew, and holds one page at a time. */
export interface UsageRows extends AsyncIterable<UsageRow> {
  /** The gaps in the query's time, whatever else it selects. Read the rows first. */
  readonly gaps: Gap[];
  /** Why rows that are not final may lack the latest requests. Normally empty. Read the rows first. */
  readonly stale: string[];
}
