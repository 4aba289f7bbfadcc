"""Bills a call to LiteLLM under the attributes of the models that have answered it."""

from collections import Counter
from contextlib import suppress
from typing import Any

from .aio import AsyncClient
from .metering import AsyncMeteredCall, let_lapse
from .protocol import COST_MAX, Attributes, Costs, Decision, QuorateError

NOTHING: Costs = {"tokens": 0, "usd_micros": 0}
#: Attributes, as a key.
Account = frozenset[tuple[str, Any]]
Items = list[tuple[Attributes, Costs]]


class Bill:
    """The estimate is charged to one account. What belongs to another, as after a fallback, is reported there."""

    def __init__(self, client: AsyncClient, domain: str) -> None:
        self._client, self._domain = client, domain
        self.metered: AsyncMeteredCall | None = None
        self._account: Account | None = None
        self._reported: dict[Account, Costs] = {}
        self._is_settled = False

    async def begin(self, attributes: Attributes, estimate: Costs) -> AsyncMeteredCall:
        call = await self._client.begin(self._domain, attributes, costs=estimate)
        if call.decision.allowed:
            self.metered, self._account = call, frozenset(attributes.items())
        return call

    async def counted_costs(self, attributes: Attributes) -> tuple[Decision, set[str]]:
        """Asks which of the hook's costs some policy charges for `attributes`. It spends nothing."""
        decision = await self._client.check(self._domain, attributes, cost=0, costs=NOTHING)
        if not decision.decided or any(limit["mode"] == "exempt" for limit in decision.limits):
            return decision, set()
        return decision, set(NOTHING).difference(decision.answer.get("unknown_costs", ()))

    def note_progress(self, attributes: Attributes | None, costs: Costs) -> None:
        """What is billed if the proxy dies now. Only the account with the estimate can be told."""
        if self.metered and not self._is_settled:
            is_own = attributes is not None and frozenset(attributes.items()) == self._account
            self.metered.set(costs if is_own and self._account not in self._reported else NOTHING)

    async def report(self, items: Items) -> None:
        """Bills what a call has used so far, and leaves it open."""
        for account, costs in self._totals(items).items():
            await self._report(account, costs, cost=0)

    async def settle(self, items: Items, *, is_whole: bool) -> None:
        """Ends the call. Repeated with all its items, it bills the difference.

        Unless the items are its whole cost, the estimate is left to lapse at them, so that the seller sees the rest.
        """
        if self._is_settled and not is_whole:
            return
        totals = self._totals(items)
        owes_request = not self._is_settled and bool(totals) and self._account not in totals
        self._is_settled, is_moved, own = True, False, Counter(NOTHING)
        # Reports come first, so that a budget never seems to have room in between.
        for account, costs in totals.items():
            is_own = account == self._account and account not in self._reported
            if not is_own and await self._report(account, costs, cost=int(owes_request and not is_moved)):
                is_moved = owes_request
            elif account not in self._reported:
                # The metered call also takes what Quorate has refused as a report.
                own.update(costs)
        if is_moved and not any(own.values()):
            await self.withdraw()
        elif self.metered:
            self.metered.set({name: min(cost, COST_MAX) for name, cost in own.items()})
            await (self.metered.end() if is_whole else let_lapse(self.metered))

    async def withdraw(self) -> None:
        """Refunds the estimate and the request."""
        metered, self.metered, self._account = self.metered, None, None
        if metered:
            await metered.refund()

    def _totals(self, items: Items) -> dict[Account, Counter[str]]:
        totals = {account: Counter(NOTHING) for account in self._reported}
        for attributes, costs in items:
            totals.setdefault(frozenset(attributes.items()), Counter()).update(costs)
        return totals

    async def _report(self, account: Account, total: Costs, *, cost: int) -> bool:
        earlier = self._reported.get(account, NOTHING)
        costs = {name: total[name] - earlier[name] for name in NOTHING}
        if not cost and not any(costs.values()):
            return True
        # The client logs a refusal, and keeps a report that gets no answer.
        with suppress(QuorateError):
            await self._client.report(self._domain, dict(account), cost=cost, costs=costs)
            self._reported[account] = dict(total)
            return True
        return False
