"""The models that could answer a call to LiteLLM, and what LiteLLM says they cost."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field

import litellm
from litellm.proxy import proxy_server
from litellm.router_utils.fallback_event_handlers import get_fallback_model_group

from .estimate import Estimate
from .protocol import Json
from .usage import Usage

PRICE = re.compile(r"cost|tiered_pricing")
FALLBACKS = ("fallbacks", "context_window_fallbacks", "content_policy_fallbacks")
#: How many names of models a call is followed to. Its caller may list any number.
NAMES_MAX = 64
#: By a provider's own route, what LiteLLM calls that provider.
PROVIDERS = {"openai_passthrough": "openai", "vertex-ai": "vertex_ai"}


@dataclass(frozen=True)
class Model:
    """One deployment of a model."""

    #: As callers know it.
    name: str
    #: As LiteLLM knows it, such as `openai/gpt-4o`.
    source: str
    id: str | None = None
    base_model: str | None = None
    provider: str | None = None
    #: LiteLLM's prices. Empty if it has none, which differs from a price of 0.
    prices: Json = field(default_factory=dict, compare=False)

    @property
    def has_own_prices(self) -> bool:
        return bool(_prices_at(self.id))

    @property
    def costs_money(self) -> bool:
        return self._price(*self.prices) > 0

    def usd(self, usage: Usage, service_tier: object = None) -> float | None:
        """`None` if LiteLLM cannot tell."""
        if not self.prices:
            return None
        tokens = litellm.Usage(
            prompt_tokens=usage.input,
            completion_tokens=usage.output,
            total_tokens=usage.total,
            cache_read_input_tokens=usage.cache_read,
            cache_creation_input_tokens=usage.cache_written,
        )
        try:
            usd = litellm.completion_cost(
                litellm.ModelResponse(model=self.source, usage=tokens),
                model=self.source,
                custom_llm_provider=self.provider,
                base_model=self.base_model,
                custom_pricing=self.has_own_prices,
                router_model_id=self.id,
                service_tier=service_tier if isinstance(service_tier, str) else None,
            )
        except Exception:
            # LiteLLM raises plain exceptions, as for a model that does not chat.
            usd = usage.input * self._price("input_cost_per_token")
            usd += usage.output * self._price("output_cost_per_token")
        return float(usd)

    def usd_at_most(self, most: Estimate, picture_tokens: int, service_tier: object) -> float | None:
        usd = self.usd(Usage(most.input, most.output), service_tier)
        if usd is None:
            return None
        if most.is_cached:
            writing = self._price("cache_creation_input_token_cost", "cache_creation_input_token_cost_above_1hr")
            usd += most.input * max(writing - self._price("input_cost_per_token"), 0)
        if self.prices.get("mode") in ("image_generation", "image_edit"):
            by_token = picture_tokens * self._price("output_cost_per_image_token")
            usd += most.answers * max(by_token, self._price("input_cost_per_image", "output_cost_per_image"))
        return (
            usd
            + most.answers * self._price("input_cost_per_query", "ocr_cost_per_page")
            + (0 if usd else most.characters * self._price("input_cost_per_character"))
            + (0 if usd else most.seconds * self._price("output_cost_per_second", "output_cost_per_video_per_second"))
        )

    def _price(self, *names: str) -> float:
        return max((price for name in names if isinstance(price := self.prices.get(name), int | float)), default=0)


def candidates(request: Json, names: list[str], team: str | None) -> list[Model]:
    """The deployments of `names`, and then of all that these fall back on."""
    names, models = names[:NAMES_MAX], []
    for name in names:
        deployments = _deployments(name, team)
        routers = [one for one in deployments if one["litellm_params"]["model"].startswith("auto_router/")]
        models += [_deployed(name, one) for one in deployments if one not in routers]
        texts = (text for one in routers for text in _texts(one["litellm_params"]))
        choices = (text for text in texts if text in proxy_server.llm_router.model_names)
        for other in (*choices, *_fallbacks(request, name)):
            if other not in names and len(names) < NAMES_MAX:
                names.append(other)
    return models


def fallbacks_after_an_error(request: Json, name: str) -> list[str]:
    """In the order in which LiteLLM tries them: each is followed by its own."""
    names: list[str] = []
    unseen = [name]
    while unseen and len(names) < NAMES_MAX:
        if (one := unseen.pop()) not in names:
            names.append(one)
            unseen += reversed(list(_fallbacks(request, one, ["fallbacks"])))
    return names[1:]


def by_id(id: object) -> Model | None:
    deployment = _deployment_at(id)
    return _deployed(deployment["model_name"], deployment) if deployment else None


def by_name(name: str, route: str) -> Model:
    """A model that the proxy's configuration need not list, as on a provider's own route."""
    start = route.lstrip("/").partition("/")[0]
    # For some names `get_model_info` would ask a server, and the caller chooses this one.
    keys = (f"{PROVIDERS.get(start, start)}/{name}", name, name.partition("/")[2])
    source = next(filter(_prices_at, keys), name)
    return Model(name, source, prices=_prices_at(source))


def _deployments(name: str, team: str | None) -> list[Json]:
    """A caller may also give a deployment's id, or its name at the provider."""
    if not (router := proxy_server.llm_router):
        return []
    if deployment := _deployment_at(name):
        return [deployment]
    listed = router.get_model_list(model_name=name, team_id=team)
    return list(listed or (one for one in router.model_list if one["litellm_params"]["model"] == name))


def _deployment_at(id: object) -> Json | None:
    router = proxy_server.llm_router
    deployment = router.get_deployment(model_id=id) if router and isinstance(id, str) else None
    return dict(deployment.model_dump(exclude_none=True)) if deployment else None


def _deployed(name: str, deployment: Json) -> Model:
    settings, info = deployment["litellm_params"], deployment.get("model_info") or {}
    source, provider = settings["model"], settings.get("custom_llm_provider")
    base_model = info.get("base_model") or settings.get("base_model")
    prices = (_listed_prices(base_model, None) or _listed_prices(source, provider)) | _prices_at(info.get("id"))
    return Model(name, source, info.get("id"), base_model, provider, prices)


def _listed_prices(source: str | None, provider: str | None) -> Json:
    """`get_model_info` finds a model's entry, but gives 0 for a price that the entry lacks."""
    with suppress(Exception):
        if source:
            return _prices_at(litellm.get_model_info(source, provider)["key"])
    return {}


def _prices_at(key: str | None) -> Json:
    entry = litellm.model_cost.get(key) or {}
    prices = {name: price for name, price in entry.items() if PRICE.search(name) and price is not None}
    return prices | {"mode": entry.get("mode")} if prices else {}


def _fallbacks(request: Json, name: str, kinds: Iterable[str] = FALLBACKS) -> Iterator[str]:
    """Those of the request, else of its key or team, else of the proxy. A fallback may list its own."""
    if request.get("disable_fallbacks") is True:
        return
    override = request.get("router_settings_override")
    for kind in kinds:
        rules = request.get(kind) or (override.get(kind) if isinstance(override, dict) else None)
        rules = rules or getattr(proxy_server.llm_router, kind, None)
        targets = list(rules) if isinstance(rules, list) else []
        # LiteLLM itself answers rules that are malformed.
        with suppress(Exception):
            targets += (target for target in get_fallback_model_group(rules, name)[0] or () if target not in targets)
        for target in targets:
            if isinstance(target, str):
                yield target
            elif isinstance(target, dict) and isinstance(model := target.get("model"), str):
                yield model
                yield from _fallbacks(target, model, [kind for kind in FALLBACKS if target.get(kind)])


def _texts(settings: object) -> Iterator[str]:
    """A router that chooses among models names them somewhere in its settings."""
    if isinstance(settings, str):
        yield settings
    elif isinstance(settings, dict | list):
        for value in settings.values() if isinstance(settings, dict) else settings:
            yield from _texts(value)
