"""The costs of a call to LiteLLM: by LiteLLM's prices, and by the hook's own where LiteLLM has none."""

import math
from dataclasses import dataclass, field

from fastapi import HTTPException

from .estimate import Estimate
from .litellm_models import Model
from .protocol import LOG, Costs
from .tally import COST_MAX
from .usage import Usage

#: How many models are warned of. Callers may choose the names.
WARNINGS_MAX = 1000
NAME_MAX = 200
#: The estimate of a call whose cost is known only afterwards. A budget that is used up would admit one of 0.
LEAST_MICROS = 1


@dataclass
class Prices:
    output_tokens: int
    usd_per_million: float
    refuses_unpriced: bool
    _warned: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        if not 0 <= self.usd_per_million < math.inf:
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

    def warn_if_free(self, model: Model | None) -> None:
        """For a call that has cost nothing."""
        if not model:
            return
        name = repr(model.name[:NAME_MAX])
        if not model.prices:
            fix = "Give it prices in LiteLLM, or set usd_per_million or refuse_unpriced"
            self._warn(f"LiteLLM has no price for the model {name}, so it is free. {fix}")
        elif model.costs_money:
            self._warn(f"LiteLLM has no price for some calls to {name}, which tell no usage. Report their costs")

    def admit(self, models: list[Model], job: str | None) -> None:
        """A `job` goes on at the provider, so LiteLLM does not see its usage."""
        unpriced = next((model for model in models if not model.prices), None)
        if job:
            self.refuse_if_asked(job)
            self._warn(f"LiteLLM has no price for {job}, so they are free. Report their costs, or set refuse_unpriced")
        if unpriced and self.refuses_unpriced and not self.usd_per_million:
            raise HTTPException(403, f"the model {unpriced.name[:NAME_MAX]!r} has no price, so it cannot be used")

    def refuse_if_asked(self, work: str) -> None:
        """For `work` that cannot be billed."""
        if self.refuses_unpriced:
            raise HTTPException(403, f"{work} cannot be billed, so they cannot be used")

    def warn_of_route(self, work: str) -> None:
        self._warn(f"LiteLLM asks no hook about {work}, so they are free. Keep your customers from that route")

    def _own(self, tokens: int) -> float:
        return tokens * self.usd_per_million / 1e6

    def _warn(self, text: str) -> None:
        if text not in self._warned and len(self._warned) < WARNINGS_MAX:
            self._warned.add(text)
            LOG.warning(text)


def _costs(tokens: int, micros: int) -> Costs:
    return {"tokens": min(tokens, COST_MAX), "usd_micros": max(min(micros, COST_MAX), 0)}
