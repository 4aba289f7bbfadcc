"""The examples of the clients' guide and reference, with the domains of policies.yaml."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fastapi import FastAPI
from fastapi.middleware.cors import CORSMiddleware
from pages import example
from processes import HTTP, eventually, free_ports
from quorate import AsyncClient, Client
from quorate.asgi import QuorateMiddleware
from servers import NEXT, NODE_APPS, calling, read_until, serving
from starlette.testclient import TestClient
from support import Regions

#: What the examples leave to their reader. The model writes 10 tokens at a time.
PYTHON = """
import asyncio, os
from fastapi import Depends, FastAPI, Request
from fastapi.responses import StreamingResponse
from quorate import AsyncClient
app, quorate = FastAPI(), AsyncClient(os.environ["QUORATE_URL"], on_failure="closed")
customer_of = lambda request: request.headers["x-customer"]
async def run_model():
    for _ in range(int(os.environ["CHUNKS"])):
        yield "more", 10
        await asyncio.sleep(0.05)
"""
NODE = """
import { Quorate } from "quorate";
const quorate = new Quorate({ url: process.env.QUORATE_URL, onFailure: "closed" });
async function* runModel() {
  for (let count = 0; count < Number(process.env.CHUNKS); count++) {
    yield { text: "more", tokens: 10 };
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
}
"""
FRAMEWORKS = {
    "express": """
import express from "express";
const [app, customerOf] = [express(), (req) => req.get("x-customer")];
app.listen(Number(process.env.PORT), "127.0.0.1");
""",
    "hono": """
import { serve } from "@hono/node-server";
import { Hono } from "hono";
const [app, customerOf] = [new Hono(), (c) => c.req.header("x-customer")];
serve({ fetch: app.fetch, port: Number(process.env.PORT), hostname: "127.0.0.1" });
""",
}


def next_app(variables: dict[str, str]) -> Path:
    """Builds it, and gives its folder."""
    folder = NODE_APPS / "next"
    (folder / "app/chat").mkdir(parents=True, exist_ok=True)
    code = example("clients.md", "next/server").replace('"llm"', '"chat"')
    customer_of = 'const customerOf = (request) => request.headers.get("x-customer");\n'
    (folder / "app/chat/route.js").write_text(NODE + customer_of + code)
    (folder / "next.config.js").write_text(f"export default {{ turbopack: {{ root: {str(NODE_APPS)!r} }} }};")
    subprocess.run([NEXT, "build"], cwd=folder, env=os.environ | variables, check=True)
    return folder


@pytest.fixture(scope="module", params=["fastapi", "fastapi that yields", "next", *FRAMEWORKS])
def app(request: pytest.FixtureRequest, cluster: Regions, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder, variables = tmp_path_factory.mktemp("manual"), {"QUORATE_URL": cluster.urls[0], "CHUNKS": "60"}
    if request.param == "next":
        variables["NEXT_TELEMETRY_DISABLED"] = "1"
        server, folder = "next", next_app(variables)
    elif request.param in FRAMEWORKS:
        server, code = "node", example("clients.md", "metered", f"quorate/{request.param}").replace('"llm"', '"chat"')
        (NODE_APPS / "manual.js").write_text(NODE + FRAMEWORKS[request.param] + code)
    else:
        server, code = "uvicorn", example("clients.md", "MeteringMiddleware")
        if request.param != "fastapi":
            code = code.partition("@app")[0] + example("clients.md", "Depends")
        (folder / "manual.py").write_text(PYTHON + code.replace('"llm"', '"chat"'))
    with serving(server, "manual", folder, **variables) as url:
        yield url


def test_a_whole_stream_is_sent_and_billed(app: str, regions: Regions, customer: str) -> None:
    assert HTTP.post(f"{app}/chat", headers={"x-customer": customer}).text == "more" * 60
    eventually(lambda: regions.chats(customer) == (1, 600, 0))


def test_a_denied_stream_gets_429(app: str, regions: Regions, customer: str) -> None:
    with Client(regions.urls[0], on_failure="closed") as client:
        assert client.report("chat", {"customer": customer}, costs={"tokens": 10**9})
    answer = HTTP.post(f"{app}/chat", headers={"x-customer": customer})
    assert answer.status_code == 429 and "retry-after" in answer.headers


def test_a_caller_that_hangs_up_is_billed_what_it_was_sent(app: str, regions: Regions, customer: str) -> None:
    with calling(f"{app}/chat", f"x-customer: {customer}", method="POST") as caller:
        read_until(caller, b"more", 3)
    eventually(lambda: regions.chats(customer)[1] < 4000)
    # A loop that had not stopped would go on adding.
    time.sleep(3)
    requests, tokens, permits = regions.chats(customer)
    assert (requests, permits) == (1, 0) and 30 <= tokens <= 400


def test_a_browser_reads_a_denial_and_its_preflights_are_free(regions: Regions, customer: str) -> None:
    app, origin = FastAPI(), {"origin": "https://app.example.com"}
    names: dict[str, Any] = {"app": app, "CORSMiddleware": CORSMiddleware, "QuorateMiddleware": QuorateMiddleware}
    names |= {"quorate": AsyncClient(regions.urls[0], on_failure="closed"), "tenant_of": lambda _: customer}
    exec(example("clients.md", "CORSMiddleware").replace('"api"', '"three"').replace('"tenant"', '"customer"'), names)
    app.get("/")(lambda: "hello")
    browser, answers = TestClient(app, headers=origin), []
    for _ in range(4):
        asks = {"access-control-request-method": "GET", "access-control-request-headers": "authorization"}
        assert browser.options("/", headers=asks).is_success
        answers.append(browser.get("/"))
    assert [answer.status_code for answer in answers] == [200, 200, 200, 429]
    assert answers[-1].headers["access-control-allow-origin"] == origin["origin"]
    assert "Retry-After" in answers[-1].headers["access-control-expose-headers"]


def test_calls_without_middleware(regions: Regions, customer: str) -> None:
    def ours(*words: str) -> str:
        code = example("clients.md", *words).replace('"llm"', '"chat"')
        return code.replace("acme", customer).replace("batch-17", customer)

    with Client(regions.urls[0], on_failure="closed") as client:
        exec(ours("with quorate.begin"), {"quorate": client, "summarise": lambda: 7})
    code = ours("await quorate.begin", "finally")
    (NODE_APPS / "manual.js").write_text(NODE + "const summarise = () => 20;\n" + code)
    subprocess.run(["node", NODE_APPS / "manual.js"], env=os.environ | {"QUORATE_URL": regions.urls[0]}, check=True)
    assert regions.chats(customer) == (2, 90_027, 0)


def test_the_tests_of_an_application(tmp_path: Path) -> None:
    port = str(free_ports(10))
    (tmp_path / "llm.yaml").write_text(example("metering.md", "policies:"))
    (tmp_path / "app.py").write_text(PYTHON + example("clients.md", "MeteringMiddleware"))
    (tmp_path / "test_app.py").write_text(example("reference/clients.md", "pytest").replace("8000", port))
    (tmp_path / "quorate").symlink_to(os.environ["DAEMON_BINARY"])
    variables = {"QUORATE_URL": f"http://127.0.0.1:{port}", "CHUNKS": "3", "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    pytest_run = [sys.executable, "-m", "pytest", "--quiet"]
    assert "2 passed" in subprocess.check_output(pytest_run, cwd=tmp_path, env=os.environ | variables, text=True)


def test_the_tests_of_an_express_application(tmp_path: Path) -> None:
    port = str(free_ports(10))
    express = FRAMEWORKS["express"].split("app.listen")[0] + example("clients.md", "metered", "quorate/express")
    (tmp_path / "llm.yaml").write_text(example("metering.md", "policies:"))
    (tmp_path / "package.json").write_text('{"type": "module"}')
    (tmp_path / "app.js").write_text(NODE + express + "export { app };")
    (tmp_path / "app.test.js").write_text(example("../clients/typescript/README.md", "node:test").replace("8000", port))
    (tmp_path / "node_modules").symlink_to(NODE_APPS / "node_modules")
    (tmp_path / "quorate").symlink_to(os.environ["DAEMON_BINARY"])
    variables = {"QUORATE_URL": f"http://127.0.0.1:{port}", "CHUNKS": "3", "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    node_run = ["node", "--test", "--test-reporter", "tap"]
    assert "# pass 2\n" in subprocess.check_output(node_run, cwd=tmp_path, env=os.environ | variables, text=True)
