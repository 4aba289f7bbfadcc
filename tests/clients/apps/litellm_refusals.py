"""Prints the routes of the installed LiteLLM that the hook refuses because it does not know them, one a line."""

import importlib
import re
from collections.abc import Iterable, Iterator
from typing import Any

from litellm.proxy import proxy_server
from litellm.proxy._lazy_features import LAZY_FEATURES
from quorate.litellm_routes import UNKNOWN, unbillable_work
from starlette.routing import WebSocketRoute


def flattened(routes: Iterable[Any]) -> Iterator[Any]:
    for route in routes:
        yield from flattened(route.original_router.routes) if hasattr(route, "original_router") else [route]


for feature in LAZY_FEATURES:
    feature.register_fn(proxy_server.app, importlib.import_module(feature.module_path))
for route in flattened(proxy_server.app.routes):
    for method in ["WEBSOCKET"] if isinstance(route, WebSocketRoute) else getattr(route, "methods", None) or []:
        if unbillable_work(method, re.sub(r"{[^}]*}", "a", route.path)) == UNKNOWN:
            print(method, route.path)
