"""The chart as three regions, each in a namespace. The tests share them, and each leaves them healthy."""

from collections.abc import Iterator

import pytest
import yaml
from cluster import CHART, OLD_CHART, Region, describe, kubernetes, section, update_values
from manual import replaced
from traffic import Target, ask, await_status, trickle

NAMES = ("us-east", "eu-west", "ap-south")
PAGE = section("Three regions")
INSTALL = PAGE.script(1)
#: The page's policy decides alone when a lease is late, as on a busy host. This one shows what is counted.
STRICT = """
  - { name: exact, domain: api, match: [{ key: account }], limit: { quota: 1000000, per: year }, mode: strict }
"""
Regions = tuple[Region, ...]


def counted(region: Region) -> Target:
    return Target(region.address(), key="account")


def name_peer(region: Region, service: str, host: str) -> None:
    """A Service's own address stands in for its load balancer."""
    region.machine.run(f"echo {region.address(service)} {host}.{region.namespace}.example >> /run/k8s/hosts")


def upgrade(region: Region) -> None:
    region.run(replaced(INSTALL, "helm install", "helm upgrade").replace("us-east", region.namespace))


@pytest.fixture(scope="module")
def installed() -> Iterator[Regions]:
    """The last release, installed as the page says."""
    with kubernetes("three-regions") as machine:
        machine.run(PAGE.script(0))
        machine.write("values.yaml", PAGE.blocks("yaml")[0] + STRICT)
        regions = tuple(Region(machine, name) for name in NAMES)
        for region in regions:
            region.run(replaced(INSTALL, CHART, OLD_CHART).replace("us-east", region.namespace))
            name_peer(region, "quorate-peer", "quorate")
        yield regions


@pytest.fixture
def regions(installed: Regions) -> Iterator[Regions]:
    try:
        for region in installed:
            region.await_health()
        yield installed
    finally:
        print(describe(installed[0].machine))


@pytest.fixture
def upgraded(regions: Regions) -> Regions:
    """For a test that runs alone."""
    if not regions[0].is_upgraded():
        for step in (upgrade, Region.await_health):
            for region in regions:
                step(region)
        regions[0].quorate("upgrade finish")
    return regions


def test_the_last_release_is_upgraded_region_by_region_and_keeps_its_counts(regions: Regions) -> None:
    us, eu, _ = regions
    machine = us.machine
    await_status(machine, counted(us), "before", 600_000)
    with trickle(machine, "three regions: upgrade", *(region.target() for region in regions)):
        for region in regions:
            upgrade(region)
            region.await_health()
        us.quorate("upgrade finish")
    assert us.is_upgraded() and eu.is_upgraded()
    assert ask(machine, counted(eu), "before", 600_000).startswith("429")
    await_status(machine, counted(eu), "before", 300_000)


def test_deleted_members_and_a_deleted_redis_fail_no_request(upgraded: Regions) -> None:
    us, eu, ap = upgraded
    targets = [region.target() for region in upgraded]
    with trickle(us.machine, "three regions: deleted members", *targets):
        for region in (us, eu):
            region.kubectl("delete pod quorate-0")
            region.await_health()
    # The page's policy serves without Redis.
    with trickle(us.machine, "three regions: deleted Redis", *targets):
        ap.kubectl("delete pod redis-0")
        ap.kubectl("rollout status statefulset/redis --timeout 5m")
        ap.await_health()


def test_a_region_that_lost_its_volume_is_added_anew(upgraded: Regions) -> None:
    us, eu, ap = upgraded
    machine, stop = us.machine, section("Restore a snapshot").script(0)
    await_status(machine, counted(eu), "elsewhere", 600_000)
    with trickle(machine, "three regions: the others beside a lost volume", eu.target(), ap.target()):
        us.run(replaced(stop, "-f values.yaml", "-f values.yaml -f keys/us-east/values.yaml"))
        for command in section("One region has lost its volume").commands():
            (eu if command.startswith("eu$ ") else us).run(command.removeprefix("eu$ "))
        us.await_health()
    await_status(machine, counted(us), "newcomer", 600_000)
    assert ask(machine, counted(us), "elsewhere", 600_000).startswith("429")


def test_a_standby_leases_while_the_member_is_gone(upgraded: Regions) -> None:
    us, eu, _ = upgraded
    machine, page = us.machine, section("A standby for the member")
    # The standby keeps off the member's node, which this label names.
    machine.run("kubectl label node sealed kubernetes.io/hostname-")
    update_values(machine, yaml.safe_load(page.blocks("yaml")[0]))
    keys, install, add = page.commands()
    with trickle(machine, "three regions: a standby is added, takes over and hands back", us.target(), eu.target()):
        us.run(f"{keys}\n{install}")
        name_peer(us, "quorate-standby-peer", "standby")
        us.await_health()
        us.run(add)
        us.kubectl("rollout status statefulset/quorate-standby --timeout 5m")

        us.kubectl("scale statefulset/quorate --replicas 0")
        us.kubectl("wait pod/quorate-0 --for delete --timeout 5m")
        machine.until("kubectl -n us-east exec quorate-standby-0 -- quorate status --ready | grep '\"standby\"'")
        await_status(machine, counted(us), "meanwhile", 600_000)
        assert ask(machine, counted(eu), "meanwhile", 600_000).startswith("429"), "the standby has leased it"
        us.kubectl("scale statefulset/quorate --replicas 1")
        us.await_health()
        machine.until("kubectl -n us-east exec quorate-standby-0 -- quorate status")
