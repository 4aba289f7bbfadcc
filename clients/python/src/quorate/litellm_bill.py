"""Bills a call to LiteLLM under the attributes of the models that have answered it."""

from collections import Counter
from contextlib import suppress
from typing import Any

from .aio import AsyncClient
from .metering import AsyncMeteredCall
from .protocol import Attributes, Costs, QuorateError
from .tally import COST_MAX

NOTHING: Costs = {"tokens": 0, "usd_micros": 0}
#: Attributes, as a key.
Account = frozenset[tuple[str, Any]]


class Bill:
    """The estimate is charged to one account. What belongs to another, as after a fallback, is reported there."""

    def __init__(self, client: AsyncClient, domain: str) -> None:
        self._client, self._domain = client, domain
        self.metered: AsyncMeteredCall | None = None
        self._account: Account | None = None
        self._reported: dict[Account, Costs] = {}
        self._has_request = False

    async def begin(self, attributes: Attributes, estimate: Costs) -> AsyncMeteredCall:
        call = await self._client.begin(self._domain, attributes, costs=estimate)
        if call.decision.allowed:
            # It stays if the proxy shuts down first.
            call.set(estimate)
            self.metered, self._account = call, frozenset(attributes.items())
        return call

    async def settle(self, items: list[tuple[Attributes, Costs]]) -> None:
        """Ends the call. Repeated with all its items, it bills the difference."""
        totals = {account: Counter(NOTHING) for account in self._reported}
        for attributes, costs in items:
            totals.setdefault(frozenset(attributes.items()), Counter()).update(costs)
        own = totals.pop(self._account, None) if self._account else None
        moves_request = bool(totals) and own is None and not self._has_request
        # Reports come first, so that a budget never seems to have room in between.
        for account, costs in totals.items():
            if await self._report(account, costs, cost=int(moves_request and not self._has_request)):
                self._has_request |= moves_request
            elif account not in self._reported:
                own = Counter(NOTHING) if own is None else own
                own.update(costs)
        self._has_request = True
        if self.metered and moves_request and own is None:
            await self.withdraw()
        elif self.metered:
            self.metered.set({name: min(cost, COST_MAX) for name, cost in (own or NOTHING).items()})
            await self.metered.end()

    async def withdraw(self) -> None:
        """Refunds the estimate and the request."""
        metered, self.metered, self._account = self.metered, None, None
        if metered:
            await metered.refund()

    async def _report(self, account: Account, total: Costs, *, cost: int) -> bool:
        earlier = self._reported.get(account, NOTHING)
        costs = {name: total[name] - earlier[name] for name in NOTHING}
        if not cost and not any(costs.values()):
            return True
        # The client logs a failure.
        with suppress(QuorateError):
            if await self._client.report(self._domain, dict(account), cost=cost, costs=costs):
                self._reported[account] = dict(total)
                return True
        return False
