"""What the back office's calls return. The fields have the names of the HTTP API, and times are in UTC."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime


@dataclass(frozen=True, kw_only=True)
class Expiring:
    """What is unspent of the top-ups of prepaid credit that have one date."""

    amount: int
    expires: datetime


@dataclass(frozen=True, kw_only=True)
class Balance:
    """What a customer has left of one limit in all regions together, in whole tokens or permits."""

    policy: str
    #: The bucket's other values, if the policy gives a customer several buckets.
    values: Mapping[str, str]
    #: The quota with its top-ups, the burst, or the permits.
    limit: int
    #: The part of `limit` that top-ups have added.
    top_ups: int
    #: The parts of `remaining` that have a date, soonest first. They are spent in this order, before the rest.
    expiring: tuple[Expiring, ...] = ()
    #: All that has expired unspent. It is no longer in `limit` and `top_ups`.
    expired: int = 0
    #: `None` unless the policy has `usage`.
    used: int | None
    #: The part of `used` that open estimates have. `None` unless the policy has `usage`.
    held: int | None = None
    #: What lapsed estimates have given back. It is no part of `used`. `None` unless the policy has `usage`.
    abandoned: int | None = None
    #: `None` if it is unknown, as for a policy without `usage` while a region does not answer.
    remaining: int | None
    #: What was used beyond the limit. `None` unless the policy has `usage`.
    debt: int | None
    #: What the bucket lacks although its usage does not show it as spent. `None` unless the policy keeps books.
    withheld: int | None = None
    #: The running window, if the limit has one that ends.
    start: datetime | None
    end: datetime | None


@dataclass(frozen=True, kw_only=True)
class Change:
    """An entry of the audit trail."""

    at: datetime | None
    by: str
    region: str
    reason: str
    #: What was done, for people to read.
    change: str


@dataclass(frozen=True, kw_only=True)
class ScheduledChange:
    """A change of a customer that has yet to begin, or to be taken back."""

    #: Names it in `cancel_change`.
    id: int
    #: When it begins. `None` if it has begun.
    at: datetime | None
    #: When it is taken back. `None` if it stays.
    until: datetime | None
    #: The first of these times is the end of the running period, so a restart brings it forward.
    period_end: bool
    #: The fields that it sets: `{"plan": "pro"}`.
    set: Mapping[str, object]
    #: What it does, for people to read.
    change: str
    by: str
    reason: str


@dataclass(frozen=True, kw_only=True)
class Customer:
    """A registered customer."""

    name: str
    plan: str | None
    #: Sets the day and hour on which its periods begin.
    anchor: datetime | None
    suspended: bool
    #: Its own limits by policy, each as in a policy's `plans`: `{"quota": 5000}`.
    limits: Mapping[str, Mapping[str, int | str]]
    #: Its limit under each policy with a `customer_key`, without top-ups.
    in_force: Mapping[str, Mapping[str, int | str]]
    #: Grows when it is changed.
    revision: int
    #: Its latest changes and top-ups, newest first.
    history: tuple[Change, ...] = ()
    #: What is to come, in the order in which it was scheduled.
    scheduled: tuple[ScheduledChange, ...] = ()


@dataclass(frozen=True, kw_only=True)
class TopUp:
    """A quota after a top-up."""

    policy: str
    #: The quota with all its top-ups. For prepaid credit that is all that was added, less what has expired.
    limit: int
    #: When the window and its top-ups end. `None` for prepaid credit.
    end: datetime | None
    #: As in a `Balance`: also what earlier top-ups have left.
    expiring: tuple[Expiring, ...] = ()
    #: Why this may not be what was meant, such as a name that Quorate has never seen.
    warnings: tuple[str, ...] = ()
    #: Its `id` was known, so nothing was added. The client's own retry, after a lost answer, also gets this.
    repeated: bool = False


@dataclass(frozen=True, kw_only=True)
class Statement:
    """One month of a customer's prepaid credit, by the date of booking, in whole tokens.

    `opening + bought + granted - taken_back - spent - expired` is `closing`.
    """

    customer: str
    policy: str
    #: The bucket's other values, if the policy gives a customer several buckets.
    values: Mapping[str, str]
    #: In UTC, such as `"2027-03"`.
    month: str
    opening: int
    bought: int
    granted: int
    taken_back: int
    #: `spent_dated` and `spent_bought` together.
    spent: int
    spent_dated: int
    spent_bought: int
    expired: int
    closing: int
    #: The month has ended, so this will never change.
    final: bool
    #: The policy's `unit`, if it has one.
    unit: Mapping[str, int | str] | None = None


@dataclass(frozen=True, kw_only=True)
class UsageRow:
    """One bucket's usage in one window, or with `sum_by` the sum of several such rows."""

    policy: str
    #: By key of the policy's `match`.
    values: Mapping[str, str]
    #: The window. Prepaid credit has none: its row is a total since the first top-up.
    start: datetime | None
    end: datetime | None
    used: int
    #: The part of `used` that open estimates have. A final row has none.
    held: int = 0
    #: What lapsed estimates have given back. It is no part of `used`.
    abandoned: int = 0
    #: The quota with its top-ups. `None` for a meter.
    limit: int | None
    #: The customer's plan, now or when the window ended.
    plan: str | None
    #: The row will never change again, so it can be invoiced.
    final: bool
    #: The regions whose charges or refunds `used` may lack.
    lost: tuple[str, ...]
    #: The table of usage was full, so other buckets of this window are missing.
    incomplete: bool
    #: A clock was wrong, so `used` may have usage of another window. `lost` then names all regions.
    wrong_clock: bool = False


@dataclass(frozen=True, kw_only=True)
class Gap:
    """A time for which some of a region's usage may be missing, even whole rows."""

    region: str
    policies: tuple[str, ...]
    #: The API's `from`. `None` if the gap reaches back to the region's first usage.
    since: datetime | None
    #: The API's `to`, which is the present time while the gap is `open`.
    until: datetime
    open: bool
