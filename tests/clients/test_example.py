"""clients/python/example: its own tests, and its bills under hang-ups, changes of plan and Redis restarts."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from clock import Clock
from example_service import EXAMPLE, FREE, PATIENCE, Service, a_turn, example, is_exact
from processes import eventually, free_ports
from servers import Redis


def test_its_own_tests(tmp_path: Path) -> None:
    (tmp_path / "quorate").symlink_to(os.environ["DAEMON_BINARY"])
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = [sys.executable, "-m", "pytest", "--quiet", "-p", "no:cacheprovider"]
    subprocess.run(command, cwd=EXAMPLE, env=os.environ | variables, check=True)


def is_exact_or_marked(sent: int, counted: int, is_marked: bool) -> bool:
    return sent == counted or is_marked


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Service, Redis]]:
    # A new window would bring new quotas.
    clock = Clock(tmp_path, monkeypatch, a_turn() + 60)
    with ExitStack() as stack:
        port = free_ports(5)
        redis = Redis(tmp_path, port + 4, stack)
        redis.start()
        yield stack.enter_context(example(tmp_path, port, clock)), redis


@pytest.mark.parametrize("restart", ["none", "with its data", "without its data"])
def test_the_tokens_sent_are_billed_and_metered(shop: tuple[Service, Redis], restart: str) -> None:
    service, redis = shop
    service.sign_up("steady", plan="scale", credit=25_000_000)
    service.sign_up("crossing", credit=25_000_000)
    service.sign_up("upgrading", credit=25_000_000)
    service.sign_up("downgrading", plan="pro", credit=25_000_000)
    service.sign_up("broke", credit=50_000)
    solvent = ["steady", "crossing", "upgrading", "downgrading"]
    with service.crowd(*solvent, "broke"):
        service.send(FREE + 75_000, *solvent)
        if restart != "none":
            redis.stop(saves=restart == "with its data")
            service.send(50_000, "steady")
            redis.start()
        service.send(75_000, *solvent)
        # Until lost tokens are given back, a lowered quota does not know all that was spent.
        eventually(lambda: not service.withholds("five-hours", "month"), PATIENCE)
        service.notify("plan.changed", organisation="upgrading", plan="pro", version=2)
        service.notify("plan.changed", organisation="downgrading", plan="free", version=2)
        service.send(125_000, *solvent)
    # No restart may mark the rows of a later customer.
    service.sign_up("later", credit=25_000_000)
    with service.crowd("later"):
        service.send(FREE + 150_000, "later")

    assert service.audit(["later"], is_exact) == {}
    is_right = is_exact_or_marked if restart == "without its data" else is_exact
    assert service.audit([*solvent, "broke"], is_right) == {}
    for name in service.keys:
        print(service.books(name), [service.rows(name, policy)[0] for policy in ("month", "credit")])
    print(service.endings)

    # The run has had all the cases, and the right source has paid.
    assert {"whole", "cut", "unanswered", "429"} <= set(service.endings) and "500" not in service.endings
    assert all(micros <= service.sent(*account.split("/")) for account, micros in service.received.items())
    credit = {name: service.rows(name, "credit")[0] for name in service.keys}
    assert credit["steady"] == 0 and credit["broke"] <= 50_000, credit
    assert all(credit[name] > 0 for name in ("crossing", "upgrading", "downgrading", "later")), credit
    assert service.rows("upgrading", "month")[0] > FREE
    assert service.rows("later", "month")[0] == FREE
    if restart == "none":
        assert service.rows("crossing", "month")[0] == FREE
