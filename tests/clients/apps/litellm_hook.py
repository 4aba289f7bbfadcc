"""The proxy has no database of keys here, so a request's `user`, or else a header, names the customer."""

import os
from typing import Any

from litellm.integrations.custom_logger import CustomLogger
from litellm.proxy.common_utils.proxy_rate_limit_error import ProxyRateLimitError
from quorate import AsyncClient
from quorate.litellm import QuorateHook


def metered(key: Any) -> bool:
    return str(key.end_user_id).startswith("metered-")


async def by_header(key: Any, _request: object) -> dict[str, str] | None:
    return {"customer": key.end_user_id} if metered(key) else None


class Meter(QuorateHook):
    """LiteLLM does not look for inherited hooks."""


class Busy(CustomLogger):
    """Refuses a model as LiteLLM's own limits do."""

    async def async_pre_call_hook(self, data: dict[str, Any], **_: object) -> None:
        if data.get("model") == "busy":
            raise ProxyRateLimitError("busy")


busy = Busy()
roaming = AsyncClient([os.environ["DEAD_URL"], os.environ["QUORATE_URL"]], on_failure="closed", timeout=60)
meter = Meter(roaming, domain="metered", attributes=by_header)
hook = QuorateHook(
    AsyncClient(os.environ["QUORATE_URL"], on_failure="closed"),
    domain="llm",
    attributes=lambda key, data: None if metered(key) else {"customer": data["user"], "model": data["model"]},
    usd_per_million=10,
)
