"""The proxy has no database of keys here, so a request's `user` names the customer."""

import os

from quorate import AsyncClient
from quorate.litellm import QuorateHook

hook = QuorateHook(
    AsyncClient(os.environ["QUORATE_URL"], on_failure="closed"),
    domain="llm",
    attributes=lambda _key, request: {"customer": request["user"], "model": request["model"]},
    usd_per_million=10,
)
