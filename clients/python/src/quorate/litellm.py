"""A hook for LiteLLM's proxy: it charges an estimate before each call, and settles it afterwards."""

import asyncio
import math
import uuid
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any

from fastapi import HTTPException
from litellm import token_counter
from litellm.integrations.custom_logger import CustomLogger

from .aio import AsyncClient
from .protocol import Costs, Decision, Json

#: Finds a call again in its metadata. The hook always sets it, so a caller cannot.
KEY = "quorate_call"
#: LiteLLM keeps its metadata under either name, by endpoint.
METADATA = ("litellm_metadata", "metadata")
#: A call keeps its estimate if this many others begin before it ends. Its hooks come in no fixed order.
CALLS_MAX = 20_000
OUTPUT_MAX = 10**9


@dataclass
class _Call:
    decision: Decision
    has_answered: bool = False


def by_owner(key: Any, _request: Json) -> Mapping[str, str]:
    """The team, else the user, else the hash of the API key."""
    return {"customer": key.team_id or key.user_id or key.api_key or "anonymous"}


class QuorateHook(CustomLogger):
    """Charges one request and the costs `tokens` and `usd_micros`, and holds permits while the request lasts.

    The estimate is the prompt plus the request's limit on its output, or else `output_tokens`. Each token is
    estimated at `usd_per_million`: give your highest price. `attributes` gets LiteLLM's key and the request.
    """

    def __init__(
        self,
        client: AsyncClient,
        *,
        domain: str,
        attributes: Callable[[Any, Json], Mapping[str, str]] = by_owner,
        output_tokens: int = 4096,
        usd_per_million: float = 0,
    ) -> None:
        super().__init__()
        self._client, self._domain, self._attributes = client, domain, attributes
        self._output_tokens, self._usd_per_million = output_tokens, usd_per_million
        self._calls: dict[str, _Call] = {}
        self._releases: set[asyncio.Task[None]] = set()

    async def async_pre_call_hook(self, user_api_key_dict: Any, cache: Any, data: Json, call_type: str) -> Json:
        name = str(uuid.uuid4())
        for metadata in [data[field] for field in METADATA if isinstance(data.get(field), dict)]:
            metadata[KEY] = name
        tokens = await asyncio.to_thread(self._estimate, data)
        costs = {"tokens": tokens, "usd_micros": math.ceil(tokens * self._usd_per_million)}
        decision = await self._hold(self._attributes(user_api_key_dict, data), costs)
        if not decision.allowed:
            detail = "a limit is used up" if decision.status == 429 else "the limits cannot be checked"
            raise HTTPException(decision.status, detail, dict(decision.headers))
        self._calls[name] = _Call(decision)
        if len(self._calls) > CALLS_MAX:
            del self._calls[next(iter(self._calls))]
        return data

    async def async_post_call_response_headers_hook(
        self, data: Json, user_api_key_dict: Any, response: Any, **_: Any
    ) -> dict[str, str] | None:
        call = self._calls.get(_name(data))
        if call is None:
            return None
        call.has_answered |= response is not None
        return dict(call.decision.headers)

    async def async_log_success_event(self, kwargs: Json, response_obj: Any, start_time: Any, end_time: Any) -> None:
        call = self._calls.get(_name(kwargs.get("litellm_params") or {}))
        used = kwargs.get("standard_logging_object")
        if call and used:
            costs = {"tokens": used["total_tokens"], "usd_micros": round(used["response_cost"] * 1e6)}
            await self._client.settle(call.decision, costs)

    async def async_post_call_failure_hook(self, request_data: Json, *_: Any, **__: Any) -> None:
        # A stream that breaks off has used tokens, so its estimate stays.
        call = self._calls.get(_name(request_data))
        if call and not call.has_answered:
            await self._client.settle(call.decision, {"tokens": 0, "usd_micros": 0})

    async def _hold(self, attributes: Mapping[str, str], costs: Costs) -> Decision:
        """Holds permits until the request's task ends, because no hook is sure to see a caller hang up."""
        held, request = AsyncExitStack(), asyncio.current_task()
        permit = await held.enter_async_context(self._client.hold(self._domain, attributes, costs=costs))

        def release(_: object) -> None:
            task = asyncio.create_task(held.aclose())
            self._releases.add(task)
            task.add_done_callback(self._releases.discard)

        assert request is not None
        request.add_done_callback(release)
        return permit.decision

    def _estimate(self, data: Json) -> int:
        if messages := data.get("messages"):
            prompt: int = token_counter(messages=messages, use_default_image_token_count=True)
        else:
            prompt = token_counter(text=str(data.get("input") or data.get("prompt") or ""))
        output = _count(data, "max_completion_tokens", "max_tokens", "max_output_tokens") or self._output_tokens
        return prompt + min(output * (_count(data, "n") or 1), OUTPUT_MAX)


def _count(data: Json, *fields: str) -> int | None:
    """The first of these fields that is a positive number."""
    return next((value for field in fields if isinstance(value := data.get(field), int) and value > 0), None)


def _name(holder: Json) -> str:
    names = (metadata.get(KEY) for field in METADATA if isinstance(metadata := holder.get(field), dict))
    return str(next(filter(None, names), ""))
