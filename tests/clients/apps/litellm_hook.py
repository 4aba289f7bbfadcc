"""The proxy has no database here, so an API key is its user's name.

`plain` bills every user that has no "apart" in its name. Each of the others bills the users whose names begin with its
own. `plain` and `linked` let a stream stop with its caller.
"""

import os
from collections.abc import Callable, Mapping
from typing import Any

from fastapi import Request, WebSocket
from litellm.integrations.custom_logger import CustomLogger
from litellm.proxy import proxy_server
from litellm.proxy._types import LiteLLMRoutes, UserAPIKeyAuth
from litellm.proxy.common_utils.proxy_rate_limit_error import ProxyRateLimitError
from quorate import AsyncClient, AsyncMeteredCall, metering
from quorate.litellm import QuorateHook, by_owner_and_model


async def authenticate(request: Request, api_key: str) -> UserAPIKeyAuth:
    return UserAPIKeyAuth(api_key=api_key, user_id=api_key.removeprefix("sk-"))


def only(start: str) -> Callable[..., Any]:
    async def attributes(key: Any, request: dict[str, Any]) -> dict[str, Any] | None:
        is_counted = key.user_id.startswith(start) and request.get("model") != "broken"
        return {"customer": key.user_id, "model": request.get("model")} if is_counted else None

    return attributes


def unless_apart(key: Any, request: dict[str, Any]) -> Mapping[str, str] | None:
    return None if "apart" in (key.user_id or "") else by_owner_and_model(key, request)


def with_deployment(key: Any, request: dict[str, Any]) -> dict[str, Any] | None:
    """Each user has its own limit for each model, so that tests share no pause."""
    attributes = {"customer": key.user_id, "deployment": f"{key.user_id}/{request.get('model')}"}
    return attributes if key.user_id.startswith("pausing") else None


class Heir(QuorateHook):
    """LiteLLM does not look for inherited hooks."""


class Busy(CustomLogger):
    """Refuses a model as LiteLLM's own limits do."""

    async def async_pre_call_hook(self, data: dict[str, Any], **_: object) -> None:
        if data.get("model") == "busy":
            raise ProxyRateLimitError("busy")


class Recorder(AsyncClient):
    """Keeps each customer's last metered call in the domain `money`, or that of the hook `lenient`."""

    # LiteLLM runs this module anew for each hook.
    calls: dict[str, AsyncMeteredCall] = getattr(proxy_server.app.state, "calls", {})
    proxy_server.app.state.calls = calls

    async def begin(self, domain: str, attributes: Any, **options: Any) -> AsyncMeteredCall:
        call = await super().begin(domain, attributes, **options)
        if domain == "money" or attributes["customer"].startswith("lenient"):
            self.calls[attributes["customer"]] = call
        return call


@proxy_server.app.get("/cost-so-far/{customer}")
async def cost_so_far(customer: str) -> dict[str, int]:
    return dict(Recorder.calls[customer].used)


@proxy_server.app.get("/has-ended/{customer}")
async def has_ended(customer: str) -> bool:
    return metering.has_ended(Recorder.calls[customer])


@proxy_server.app.post("/v1/novelty")
async def novelty() -> str:
    """A route that a later LiteLLM may add to its API for models, and that asks no hook."""
    return "served"


@proxy_server.app.websocket("/v1/novelty")
async def novel_socket(socket: WebSocket) -> None:
    await socket.accept()
    await socket.close()


LiteLLMRoutes.openai_routes.value.append("/v1/novelty")
busy = Busy()
direct = Recorder([os.environ["DEAD_URL"], os.environ["REGION_URL"]], on_failure="closed", timeout=60)
over_link = AsyncClient(os.environ["QUORATE_URL"], on_failure="closed", timeout=20)
plain = QuorateHook(direct, domain="money", attributes=unless_apart, finish_streams=False)
linked = QuorateHook(over_link, domain="second", attributes=only("linked"), finish_streams=False)
house = Heir(direct, domain="second", attributes=only("house"), usd_per_million=2)
gratis = QuorateHook(direct, domain="second", attributes=only("gratis"), usd_per_million=0)
strict = QuorateHook(direct, domain="second", attributes=only("strict"))
lenient = QuorateHook(direct, domain="second", attributes=only("lenient"), refuse_unpriced=False)
tokens = QuorateHook(direct, domain="metered", attributes=only("tokens"))
staff = QuorateHook(direct, domain="staff", attributes=only("staff"))
failing_open = AsyncClient(os.environ["REGION_URL"], on_failure="open", timeout=60)
misnamed = QuorateHook(failing_open, domain="sold", attributes=only("misnamed"))
patient = QuorateHook(direct, domain="second", attributes=only("patient"))
pausing = QuorateHook(direct, domain="upstream", attributes=with_deployment, pause_by="deployment", pause_seconds=900)
astray = QuorateHook(direct, domain="second", attributes=only("astray"), pause_by="model")
keyless = QuorateHook(direct, domain="second", attributes=only("keyless"), pause_by=["model", "provider"])
