"""The caller's address in both clients, and in the daemon's forward-auth."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from processes import HTTP
from quorate import Client
from quorate.asgi import client_ip
from servers import NODE_APPS, one_region
from starlette.requests import Request
from support import HERE

TABLE = HERE / "client_ips.json"
CASES = json.loads(TABLE.read_text())


@pytest.mark.parametrize("case", CASES)
def test_asgi(case: dict[str, Any]) -> None:
    headers = [(name.encode(), value.encode()) for name, value in case.get("headers", {}).items()]
    scope = {"type": "http", "headers": headers, "client": (case["peer"], 1) if "peer" in case else None}
    for request in scope, Request(scope):
        if "error" in case:
            with pytest.raises((RuntimeError, ValueError), match=case["error"]):
                client_ip(request, trusted_proxies=case.get("trusted"))
        else:
            assert client_ip(request, trusted_proxies=case.get("trusted")) == case["ip"]


def test_a_forged_line_comes_before_the_proxys() -> None:
    headers = [(b"x-forwarded-for", b"9.9.9.9"), (b"x-forwarded-for", b"192.0.2.1")]
    assert client_ip({"headers": headers}, trusted_proxies=1) == "192.0.2.1"


def test_express_and_hono() -> None:
    found = json.loads(subprocess.check_output(["node", NODE_APPS / "client_ips.js", TABLE], timeout=60))
    for case, results in zip(CASES, found, strict=True):
        assert all(case["error"] in one if "error" in case else one == case["ip"] for one in results), (case, results)


def test_forward_auth_uses_the_same_buckets(tmp_path: Path) -> None:
    settings = {"domain": "crowd", "trusted_proxies": 1, "attributes": {"customer": "client-ip"}}
    with one_region(tmp_path, redis_timeout="5s", forward_auth=settings) as (url, _):
        client = Client(url, on_failure="closed", timeout=30)

        def used(ip: str) -> int:
            return client.check("crowd", {"customer": ip}, cost=0).limits[0]["used"]

        for case in (case for case in CASES if case.get("trusted") == 1 and "ip" in case):
            before = used(case["ip"])
            assert HTTP.get(f"{url}/v1/forward-auth", headers=case.get("headers")).is_success
            assert used(case["ip"]) == before + 1, case
