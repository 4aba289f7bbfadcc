"""The back office's clients: balances, usage, customers and top-ups, on the admin listener."""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from types import EllipsisType
from typing import Self, TypeVar

from . import aio_http, office_protocol, sync_http
from .office_protocol import Listener, Listing, Month, Name, OwnLimit, Page, Request, Time, is_passing
from .records import Balance, Customer, Statement, TopUp, UsageRow

T = TypeVar("T")


class UsageRows(Listing):
    """Each loop over it asks anew, and holds one page at a time."""

    def __init__(self, query: Mapping[str, str], ask: Callable[[Request[Page]], Page]) -> None:
        super().__init__(query)
        self._ask = ask

    def __iter__(self) -> Iterator[UsageRow]:
        after = None
        while True:
            self._note(page := self._ask(self._page(after)), after)
            yield from page.rows
            if not (after := page.next):
                return


class AsyncUsageRows(Listing):
    """Like `UsageRows`, for `async for`."""

    def __init__(self, query: Mapping[str, str], ask: Callable[[Request[Page]], Awaitable[Page]]) -> None:
        super().__init__(query)
        self._ask = ask

    async def __aiter__(self) -> AsyncIterator[UsageRow]:
        after = None
        while True:
            self._note(page := await self._ask(self._page(after)), after)
            for row in page.rows:
                yield row
            if not (after := page.next):
                return


class BackOffice:
    """Calls the admin listener of any one member. Threads may share it.

    `token` is the back office's token or the admin token. Every call is safe to repeat, so it is tried up to four
    times within `timeout` seconds, of which one attempt gets at most half. It then raises `UnavailableError`.
    A refusal raises `QuorateError`, and a wrong argument `ValueError`.

    Names may have any characters, but cannot be empty, `.` or `..`.
    """

    def __init__(
        self, url: str, *, token: str | None = None, timeout: float = 30.0, tls: ssl.SSLContext | None = None
    ) -> None:
        self._listener = Listener(url, token, tls, timeout)
        self._http = sync_http.Connections()

    def balances(self, customer: Name) -> list[Balance]:
        """What is left under each policy with a `customer_key`, also for a name that is not registered.

        It asks all regions, so limit how often end users can cause it. Meters have no balance.
        """
        return self._ask(office_protocol.balances(customer))

    def usage(
        self,
        *,
        policy: str | None = None,
        customer: Name | EllipsisType = ...,
        values: Mapping[str, Name] | None = None,
        since: Time | None = None,
        until: Time | None = None,
        select_by: str | None = None,
        above: str | None = None,
        left_below: int | None = None,
        sum_by: Sequence[str] | None = None,
        page_size: int = 1000,
    ) -> UsageRows:
        """The rows of usage, in no set order. They are fetched as you loop, and `timeout` applies to each page.

        - `customer`: leave it out for all customers. `None` is refused, lest a missing name select them all.
        - `values`: those of the policy's other keys, such as `{"model": "large"}`.
        - `since`, `until`: only windows that end after the one and by the other, so adjacent ranges add up.
        - `select_by`: `"start"` selects the windows that begin in the range, and `"overlap"` all that touch it.
        - `above`, `left_below`: only rows that have used a share such as `"80%"`, or have less than an amount left.
          Without `since` and `until`, they select only running windows and prepaid credit.
        - `sum_by`: adds up each policy's rows that agree in these keys. `"start"` keeps windows apart, and `[]`
          gives one sum for each policy. Each page of sums reads the whole table, which may need a longer `timeout`.
        - `page_size`: up to 10,000.

        Before you invoice, look at each row's `final`, `lost` and `incomplete`, and then at the result's `gaps`.
        """
        times = (since, until, select_by)
        query = office_protocol.usage(policy, customer, values, times, above, left_below, sum_by, page_size)
        return UsageRows(query, self._ask)

    def statement(
        self, customer: Name, *, since: Month | None = None, until: Month | None = None, policy: str | None = None
    ) -> list[Statement]:
        """The customer's prepaid credit by month, oldest first. Only a policy with `usage` has one.

        `since` and `until` are months of UTC, both included: `"2027-03"`, or any date in it. A name that is not
        registered and has no statement is refused with 404.
        """
        return self._ask(office_protocol.statement(customer, since, until, policy))

    def customer(self, name: Name) -> Customer | None:
        """`None` if the name is not registered."""
        return self._ask(office_protocol.customer(name))

    def set_customer(
        self,
        name: Name,
        *,
        plan: str | None | EllipsisType = ...,
        anchor: Time | None | EllipsisType = ...,
        suspended: bool | EllipsisType = ...,
        limits: Mapping[str, OwnLimit] | None | EllipsisType = ...,
        at: Time | None = None,
        until: Time | None = None,
        reason: str = "",
    ) -> None:
        """Changes a customer, and registers it if it is new. What you leave out stays, and `None` removes.

        That is so for each of `limits` too, which are the customer's own, by policy: `{"tokens-month": 70_000_000}`.
        The plan `"free"` means none, unless a policy has such a plan. `reason` is for the audit trail.
        Of two changes of one field at the same time, either may stay.

        `at` makes the change later, and `until` takes it back then. Each is a time, a date in the policies' time zone,
        or `"period-end"`. A time that has passed is refused with 400. Without them, each field that you give cancels
        what was scheduled for it, even if its value stays.
        """
        dates = {"at": at, "until": until}
        self._ask(office_protocol.set_customer(name, plan, anchor, suspended, limits, dates, reason))

    def cancel_change(self, name: Name, id: int, *, reason: str = "") -> bool:
        """Cancels one of `Customer.scheduled`. One that has begun is then not taken back, and so stays for good.

        `False` means that it was made or cancelled before, maybe by the client's own first attempt.
        """
        return self._ask(office_protocol.cancel_change(name, id, reason))

    def top_up(
        self,
        policy: str,
        values: Mapping[str, Name],
        *,
        amount: int,
        id: Name,
        expires: Time | None = None,
        reason: str = "",
    ) -> TopUp:
        """Adds prepaid credit, or raises a quota until its window ends. A negative `amount` takes top-ups back.

        `values` has each key of the policy: `{"customer": "acme"}`. Only registered customers have credit.
        One `id`, such as a payment's, adds to a bucket only once, and the result then says that it is `repeated`. With
        another amount it is refused with 409.

        `expires` is when the unspent part of this credit goes; a date means its first moment in UTC. Dated credit is
        spent first, and needs a policy with `usage`. A time that has passed is refused with 409, but a repeated `id`
        changes nothing, whatever its date. To take dated credit back, give its date.
        """
        return self._ask(office_protocol.top_up(policy, values, amount, id, expires, reason))

    def close(self) -> None:
        """Closes the connections."""
        self._http.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _ask(self, request: Request[T]) -> T:
        for attempt in self._listener.attempts():
            time.sleep(attempt.pause)
            if not is_passing(reply := self._http.send(attempt, request.method, request.target, request.content)):
                break
        return self._listener.result(request, reply)


class AsyncBackOffice:
    """Like `BackOffice`, which describes the methods, for asyncio. Event loops may share it.

    A loop sends 32 such calls at once, and the others wait within their `timeout`. They never hold up a decision.
    A change whose task is cancelled may have been made.
    """

    def __init__(
        self, url: str, *, token: str | None = None, timeout: float = 30.0, tls: ssl.SSLContext | None = None
    ) -> None:
        self._listener = Listener(url, token, tls, timeout)
        self._http = aio_http.Connections(is_back_office=True)

    async def balances(self, customer: Name) -> list[Balance]:
        """What is left under each policy with a `customer_key`, also for a name that is not registered."""
        return await self._ask(office_protocol.balances(customer))

    def usage(
        self,
        *,
        policy: str | None = None,
        customer: Name | EllipsisType = ...,
        values: Mapping[str, Name] | None = None,
        since: Time | None = None,
        until: Time | None = None,
        select_by: str | None = None,
        above: str | None = None,
        left_below: int | None = None,
        sum_by: Sequence[str] | None = None,
        page_size: int = 1000,
    ) -> AsyncUsageRows:
        """The rows of usage, in no set order, for `async for`. `BackOffice.usage` describes the arguments."""
        times = (since, until, select_by)
        query = office_protocol.usage(policy, customer, values, times, above, left_below, sum_by, page_size)
        return AsyncUsageRows(query, self._ask)

    async def statement(
        self, customer: Name, *, since: Month | None = None, until: Month | None = None, policy: str | None = None
    ) -> list[Statement]:
        """The customer's prepaid credit by month, oldest first. `since` and `until` are both included."""
        return await self._ask(office_protocol.statement(customer, since, until, policy))

    async def customer(self, name: Name) -> Customer | None:
        """`None` if the name is not registered."""
        return await self._ask(office_protocol.customer(name))

    async def set_customer(
        self,
        name: Name,
        *,
        plan: str | None | EllipsisType = ...,
        anchor: Time | None | EllipsisType = ...,
        suspended: bool | EllipsisType = ...,
        limits: Mapping[str, OwnLimit] | None | EllipsisType = ...,
        at: Time | None = None,
        until: Time | None = None,
        reason: str = "",
    ) -> None:
        """Changes a customer, and registers it if it is new. What you leave out stays, and `None` removes."""
        dates = {"at": at, "until": until}
        await self._ask(office_protocol.set_customer(name, plan, anchor, suspended, limits, dates, reason))

    async def cancel_change(self, name: Name, id: int, *, reason: str = "") -> bool:
        """Cancels one of `Customer.scheduled`. One that has begun is then not taken back, and so stays for good."""
        return await self._ask(office_protocol.cancel_change(name, id, reason))

    async def top_up(
        self,
        policy: str,
        values: Mapping[str, Name],
        *,
        amount: int,
        id: Name,
        expires: Time | None = None,
        reason: str = "",
    ) -> TopUp:
        """Adds prepaid credit, or raises a quota until its window ends. One `id` adds to a bucket only once."""
        return await self._ask(office_protocol.top_up(policy, values, amount, id, expires, reason))

    async def close(self) -> None:
        """Closes this loop's connections, unless another client uses them."""
        await self._http.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _ask(self, request: Request[T]) -> T:
        for attempt in self._listener.attempts():
            await asyncio.sleep(attempt.pause)
            if not is_passing(reply := await self._http.send(attempt, request.method, request.target, request.content)):
                break
        return self._listener.result(request, reply)
