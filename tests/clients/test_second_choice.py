"""The Python clients with a list of regions."""

import json
import os
import socket
import time
from contextlib import ExitStack
from pathlib import Path

from processes import HTTP, eventually, free_ports, running
from quorate import Client
from support import DEAD_URL, HERE, Connect, Regions


def test_a_region_that_cannot_be_reached_costs_no_request(connect: Connect, regions: Regions) -> None:
    # With a full backlog it drops attempts to connect, as a dead host does.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full, socket.create_connection(full.getsockname()):
        decision = connect([DEAD_URL, f"http://127.0.0.1:{full.getsockname()[1]}", regions.urls[1]])()
    assert (decision.allowed, decision.url) == (True, regions.urls[1])


def test_a_silent_region_costs_one_request_and_is_chosen_again(
    connect: Connect, regions: Regions, customer: str
) -> None:
    link = regions.links[0]
    check, link.delay = connect([link.url, regions.urls[1]]), 30
    decisions = [check()]
    assert (decisions[0].status, decisions[0].url) == (503, link.url), "it may have been charged there"
    for _ in range(15):
        decisions.append(check())
        assert (decisions[-1].allowed, decisions[-1].url) == (True, regions.urls[1])
        time.sleep(0.1)
    link.delay = 0
    eventually(lambda: decisions.append(check()) or decisions[-1].url == link.url)
    eventually(lambda: regions.used("crowd", customer) == len(decisions))


def test_a_daemon_without_redis_costs_no_request(
    connect: Connect, regions: Regions, customer: str, tmp_path: Path
) -> None:
    port = free_ports(5)
    listen = {name: f"127.0.0.1:{port + offset}" for offset, name in enumerate(("http", "grpc", "peer", "admin"))}
    file = {
        "region": "a",
        "listen": listen,
        "data_dir": str(tmp_path / "data"),
        "policies": str(HERE / "policies.yaml"),
    }
    file["cluster"] = {"name": "own", "regions": {"a": f"http://{listen['peer']}"}}
    file["store"] = {"redis": {"url": f"redis://127.0.0.1:{port + 4}"}}
    (tmp_path / "region.yaml").write_text(json.dumps(file))
    first, ready = f"http://{listen['http']}", f"http://{listen['admin']}/readyz"
    check = connect([first, regions.urls[1]])
    with running([os.environ["DAEMON_BINARY"], "serve", "--config", tmp_path / "region.yaml"]):
        with running(["redis-server", "--bind", "127.0.0.1", "--port", port + 4, "--save", ""]):
            eventually(lambda: HTTP.get(ready).is_success and check().url == first, 60)
        eventually(lambda: HTTP.get(ready).status_code == 503)
        decision = check()
        uncounted = Client(first, on_failure="closed").check("lenient", {"customer": customer}, costs={"tokens": 600})
    assert (decision.allowed, decision.url) == (True, regions.urls[1])
    # What `on_store_failure: allow` has not charged is not refunded.
    assert Client(regions.urls[1], on_failure="closed").settle(uncounted, {"tokens": 70})
    eventually(lambda: regions.used("lenient", customer) == 70)


def test_a_charge_is_settled_renewed_and_released_where_it_was_made(regions: Regions, customer: str) -> None:
    link, values = regions.links[0], {"customer": customer}
    client, link.losses = Client([link.url, regions.urls[1]], on_failure="closed"), 1000
    assert not client.check("app", values).decided
    with ExitStack() as held:
        decision = client.check("llm", values, costs={"tokens": 600})
        brief, _ = (held.enter_context(client.hold(domain, values)) for domain in ("brief", "crowd"))
        link.losses = 0
        eventually(lambda: client.check("app", values).url == link.url)
        time.sleep(2)
        assert brief.held and regions.seats_taken(customer, 1) == 1
        assert client.settle(decision, {"tokens": 250})
    assert regions.seats_taken(customer, 1) == 0
    eventually(lambda: regions.used("tokens", customer) == 250)
