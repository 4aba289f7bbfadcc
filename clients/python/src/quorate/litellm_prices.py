"""The costs of a call to LiteLLM: by LiteLLM's prices, and by the hook's own where LiteLLM has none."""

import math
from dataclasses import dataclass, field

from .estimate import Estimate
from .litellm_models import Model
from .protocol import COST_MAX, LOG, Costs
from .usage import Usage

#: How many warnings are logged. Callers may choose the names of models.
WARNINGS_MAX = 1000
NAME_MAX = 200
#: The estimate of a call whose cost is known only afterwards. A budget that is used up would admit one of 0.
LEAST_MICROS = 1


@dataclass
class Prices:
    output_tokens: int
    usd_per_million: float | None
    _warned: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        if not 0 <= (self.usd_per_million or 0) < math.inf:
            raise ValueError(f"usd_per_million is {self.usd_per_million!r}; give the dollars for a million tokens")

    def estimate(self, models: list[Model], most: Estimate, answers: int, service_tier: object) -> Costs:
        """For so many `answers` of the dearest model."""
        tokens = most.input + most.output
        distinct = {(one.source, one.base_model, one.has_own_prices and one.id): one for one in models}
        quotes = (one.usd_at_most(most, self.output_tokens, service_tier) for one in distinct.values())
        usd = max((self._own(tokens) if usd is None else usd for usd in quotes), default=self._own(tokens))
        least = LEAST_MICROS if any(one.costs_money for one in models) else 0
        return _costs(tokens * answers, max(math.ceil(usd * answers * 1e6), least))

    def costs(self, model: Model | None, usage: Usage, usd: float | None, service_tier: object) -> Costs:
        """`usd` is LiteLLM's own sum, if it has one."""
        if usd is None:
            listed = model.usd(usage, service_tier) if model else None
            usd = self._own(usage.total) if listed is None else listed
            if not usd:
                self.warn_if_free(model)
        return _costs(usage.total, round(usd * 1e6))

    def at_least(self, model: Model | None, usage: Usage, service_tier: object) -> Costs:
        """A provider may serve a call in its standard tier, whichever was asked for."""
        tiers = [None, service_tier] if service_tier else [None]
        quotes = (model.usd(usage, tier) if model else None for tier in tiers)
        usd = min(self._own(usage.total) if quote is None else quote for quote in quotes)
        return _costs(usage.total, math.floor(usd * 1e6))

    def warn_if_free(self, model: Model | None) -> None:
        """For a call that has cost nothing."""
        if model and model.costs_money:
            name = model.name[:NAME_MAX]
            self.warn(f"LiteLLM has no price for some calls to {name!r}, which tell no usage. Report their costs")

    def warn_of_untold_usage(self, model: Model | None) -> None:
        name = model.name[:NAME_MAX] if model else ""
        self.warn(f"Some calls to {name!r} end without their usage, so their estimates lapse. Look at `abandoned`")

    def lacks(self, model: Model) -> bool:
        return not model.prices and self.usd_per_million is None

    def _own(self, tokens: int) -> float:
        return tokens * (self.usd_per_million or 0) / 1e6

    def warn(self, text: str) -> None:
        """Once for each text."""
        if text not in self._warned and len(self._warned) < WARNINGS_MAX:
            self._warned.add(text)
            LOG.warning(text)


def _costs(tokens: int, micros: int) -> Costs:
    return {"tokens": min(tokens, COST_MAX), "usd_micros": max(min(micros, COST_MAX), 0)}
