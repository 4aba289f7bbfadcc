"""Pauses the limit of a model whose provider has answered 429."""

import math
import time
from collections.abc import Sequence

from fastapi import HTTPException
from litellm.llms.base_llm.chat.transformation import BaseLLMException

from . import retry_after
from .aio import AsyncClient
from .litellm_call import Call
from .litellm_models import Model
from .protocol import LOG, Attributes, Decision, Json
from .tasks import in_background
from .usage import field

#: Where LiteLLM's exceptions keep the provider's headers.
HEADERS = ("litellm_response_headers", "response.headers", "headers")
#: OpenAI answers 429 to a single request that is larger than the whole limit.
TOO_LARGE = "Request too large"


class Pauses:
    def __init__(self, client: AsyncClient, domain: str, keys: str | Sequence[str], seconds: float) -> None:
        """`keys` name the attributes of a pause, and `seconds` is its length if the provider tells none."""
        self._client, self._domain, self._seconds = client, domain, seconds
        self._keys = [keys] if isinstance(keys, str) else list(keys)
        #: By the id of a deployment, until when its provider refuses calls.
        self._refuses_until: dict[str | None, float] = {}
        self._has_warned = False
        if "customer" in self._keys:
            raise ValueError('pause_by has "customer", which would pause plans; name the keys of a provider\'s limit')
        if not 0 < seconds < math.inf:
            raise ValueError(f"pause_seconds is {seconds!r}; give the length of a pause without Retry-After")

    async def note_failed_attempt(self, call: Call, attempt: Json, error: object) -> None:
        await self._note_failure(call, field(attempt, "model_info.id"), error)

    async def note_failed_call(self, call: Call, error: object) -> None:
        """LiteLLM opens some streams, such as Gemini's, only after their attempt has succeeded."""
        is_from_provider = isinstance(error, BaseLLMException) or field(error, "litellm_response_headers")
        if is_from_provider and call.evidence and not call.evidence.has_failed:
            await self._note_failure(call, field(error, "failed_deployment_id") or call.evidence.only_id(), error)

    async def _note_failure(self, call: Call, deployment_id: object, error: object) -> None:
        """It does not wait for Quorate."""
        if not (self._keys and call.evidence and _is_refusal(error)) or call.brings_own_key:
            return
        if not (model := call.evidence.deployment(deployment_id)) or model.name in call.denials:
            return
        seconds = self._note_refusal(model, call.evidence.deployments(model.name), error)
        if seconds > 0 and (attributes := await call.known_attributes_of(model)) is not None:
            in_background(self._pause(attributes, seconds))

    def _note_refusal(self, model: Model, deployments: list[Model], error: object) -> float:
        """Returns for how long all `deployments` refuse. Until then, LiteLLM has another to try."""
        told = (retry_after.seconds_of(headers) for place in HEADERS if (headers := field(error, place)))
        seconds, now = next((one for one in told if one is not None), self._seconds), time.monotonic()
        self._refuses_until[model.id] = now + seconds
        return min(self._refuses_until.get(one.id, now) for one in deployments) - now

    async def _pause(self, attributes: Attributes, seconds: float) -> None:
        chosen = {key: attributes.get(key) for key in self._keys}
        if None not in chosen.values():
            await self._client.pause(self._domain, chosen, seconds=seconds)
        elif not self._has_warned:
            self._has_warned = True
            LOG.warning("A provider has answered 429, but nothing is paused: `attributes` must give %s", self._keys)


def is_paused(decision: Decision) -> bool:
    """Whether nothing but a pause has denied a call."""
    return {limit["reason"] for limit in decision.limits if not limit["allowed"]} == {"paused"}


def _is_refusal(error: object) -> bool:
    """The denials of Quorate and of LiteLLM's own limits are `HTTPException`s."""
    return field(error, "status_code") == 429 and not isinstance(error, HTTPException) and TOO_LARGE not in str(error)
