"""The chart as a cluster of one region. The tests share one release, and each leaves it healthy."""

import json
from collections.abc import Iterator

import pytest
import yaml
from cluster import CHART, OLD_CHART, Region, describe, kubernetes, section, update_values
from machine import ROOT, eventually
from manual import replaced
from traffic import Target, ask, await_status, trickle

UPGRADE = section("Change the policies").script()
REPLICAS = "-l app.kubernetes.io/component=replica"
CUSTOMERS = 60_000


def policy(burst: int) -> dict[str, object]:
    limit = {"rate": "1000/s", "burst": burst}
    matching = {"name": "tenant-requests", "domain": "api", "match": [{"key": "tenant"}], "customer_key": "tenant"}
    return matching | {"limit": limit, "plans": {"pro": limit}, "mode": "strict", "on_partition": "keep"}


@pytest.fixture(scope="module")
def installed() -> Iterator[Region]:
    """The last release, installed as the page says."""
    with kubernetes("one-region") as machine:
        region = Region(machine, "quorate")
        _, install, _ = section("Kubernetes").commands()
        region.run(replaced(install, CHART, OLD_CHART))
        update_values(machine, {"image": {"repository": "registry.example/quorate"}})
        yield region


@pytest.fixture
def region(installed: Region) -> Iterator[Region]:
    try:
        installed.await_health()
        yield installed
    finally:
        print(describe(installed.machine))


@pytest.fixture
def upgraded(region: Region) -> Region:
    """For a test that runs alone."""
    if not region.is_upgraded():
        region.run(UPGRADE)
        region.await_health()
        region.quorate("upgrade finish")
    return region


def envoy_file(address: str) -> str:
    """deploy/envoy.yaml for a pod, with a service that says hello."""
    text = (ROOT / "deploy/envoy.yaml").read_text()
    text = replaced(text, "127.0.0.1, port_value: 10000 ", "0.0.0.0, port_value: 10000 ")
    file = yaml.safe_load(replaced(text, "{ socket_address: { address: 127.0.0.1, port_value: 8081 } }", address))
    service = yaml.safe_load((ROOT / "deploy/compose/service.yaml").read_text())
    file["static_resources"]["listeners"] += service["static_resources"]["listeners"]
    if "pipe" not in address:
        file["static_resources"]["clusters"][1] |= {"type": "STRICT_DNS", "dns_lookup_family": "V4_ONLY"}
    return yaml.safe_dump(file)


def expose(region: Region, deployment: str) -> Target:
    region.kubectl(f"rollout status deployment/{deployment} --timeout 5m")
    region.kubectl(f"expose deployment/{deployment} --port 10000")
    return Target(region.address(deployment), 10000, is_envoy=True)


def test_the_last_release_is_upgraded_under_requests(region: Region) -> None:
    redis = region.pods("redis")
    with trickle(region.machine, "one region: upgrade", region.target()):
        # This leaves out the defaults of values that the last release lacks.
        region.run(f"helm upgrade quorate {CHART} -n quorate --reuse-values")
        region.await_health()
        region.quorate("upgrade finish")
    assert region.is_upgraded()
    assert region.pods("redis") == redis, "a restart would lose its buckets"
    region.run(section("Kubernetes").commands()[2])


def test_a_rolling_restart_fails_no_request_of_a_caller_or_of_envoy(upgraded: Region) -> None:
    region, name = upgraded, section("Kubernetes").code("quorate-headless").split(":")
    region.machine.write(
        "front.yaml", envoy_file(f"{{ socket_address: {{ address: {name[0]}, port_value: {name[1]} }} }}")
    )
    front = next(yaml.safe_load_all((ROOT / "deploy/kubernetes/sidecar.yaml").read_text().replace("gateway", "front")))
    front["spec"]["replicas"] = 1
    del front["spec"]["template"]["spec"]["initContainers"]
    region.kubectl("create configmap front --from-file envoy.yaml=front.yaml")
    region.machine.run("kubectl -n quorate apply -f -", json.dumps(front).encode())
    before = region.pods("daemon,replica")
    with trickle(region.machine, "one region: rolling restart", region.target(), expose(region, "front")):
        region.kubectl("rollout restart statefulset/quorate deployment/quorate-replica")
        region.await_health()
    assert not set(before.values()) & set(region.pods("daemon,replica").values())
    region.kubectl("delete deployment/front service/front")


def test_a_deleted_member_fails_no_request(upgraded: Region) -> None:
    with trickle(upgraded.machine, "one region: deleted member", upgraded.target()):
        upgraded.kubectl("delete pod quorate-0")
        upgraded.await_health()


def test_a_new_redis_is_found_at_once_despite_a_dns_cache(upgraded: Region) -> None:
    region = upgraded
    with trickle(region.machine, "one region: deleted Redis", region.target(), is_orderly=False) as requests:
        region.kubectl("delete pod redis-0")
        eventually(requests.failures)
        region.machine.until("kubectl -n quorate exec redis-0 -- redis-cli ping")
        requests.await_calm()
        # The daemons have just looked its name up, so the cache has that answer for 30 s.
        region.kubectl("delete pod redis-0")
        region.machine.until("kubectl -n quorate exec redis-0 -- redis-cli ping")
        failed = len(requests.failures())
        requests.await_calm()
    late = [sent for sent, _, _ in requests.failures()[failed:]] or [0]
    assert max(late) - min(late) < 10, requests.describe()


def test_policies_in_the_values_take_effect(upgraded: Region) -> None:
    region, machine, target = upgraded, upgraded.machine, upgraded.target()

    def has_burst(burst: int) -> bool:
        return json.loads(region.quorate("policies show --json"))["policies"][0]["limit"]["burst"] == burst

    def upgrade_with_restart(values: dict[str, object]) -> None:
        update_values(machine, values)
        region.run(UPGRADE)
        region.kubectl("rollout status statefulset/quorate")

    with trickle(machine, "one region: policies by a restart", target):
        upgrade_with_restart({"policies": [policy(2500)]})
        assert has_burst(2500)
        upgrade_with_restart(yaml.safe_load(section("Change the policies").blocks("yaml")[0]))

    pods = region.pods()
    with trickle(machine, "one region: policies", target):
        update_values(machine, {"policies": [policy(3000)]})
        region.run(UPGRADE)
        assert has_burst(3000)
        await_status(machine, target, "large", 2500)
        update_values(machine, {"policies": [policy(4000)]})
        region.run(UPGRADE)
        assert has_burst(4000)
        region.run("helm rollback quorate -n quorate")
        assert has_burst(3000)

        file = region.get("configmap/quorate")["data"]
        update_values(machine, {"policies": [policy(5000) | {"mode": "strikt"}]})
        with pytest.raises(AssertionError, match="quorate-check-policies"):
            region.run(UPGRADE)
        assert "strikt" in region.run(section("Change the policies").code("kubectl -n quorate logs") + " 2>&1")
        assert has_burst(3000) and region.get("configmap/quorate")["data"] == file

        update_values(machine, {"policies": [policy(5000)]})
        machine.write("policies.yaml", yaml.safe_dump({"policies": [policy(5000)]}))
        region.run(section("Change the policies").script(1))
        assert has_burst(5000)
    assert region.pods() == pods


def test_a_sidecar_answers_its_envoy_through_a_restart(upgraded: Region) -> None:
    region, page = upgraded, section("A sidecar beside each Envoy")
    region.machine.write("envoy.yaml", envoy_file(page.code("{ pipe")))
    region.run("sed -i 's|image: quorate:|image: registry.example/quorate:|' deploy/kubernetes/sidecar.yaml")
    region.run(page.script())
    with trickle(region.machine, "sidecar: rolling restart", expose(region, "gateway")):
        region.kubectl("rollout restart deployment/gateway")
        region.kubectl("rollout status deployment/gateway --timeout 5m")
        region.await_rollout()
    region.kubectl("delete deployment/gateway service/gateway")


def test_a_lost_volume_is_restored_from_the_cronjobs_backup(upgraded: Region) -> None:
    region, machine, page = upgraded, upgraded.machine, section("Backups")
    machine.write("policies.yaml", yaml.safe_dump({"policies": [policy(5000)]}))
    region.run(section("Change the policies").script(1))
    # Random names do not compress, so the snapshot is larger than a ConfigMap or a Secret can be.
    machine.run(f"(echo name,plan; openssl rand -hex {24 * CUSTOMERS} | fold -w 48 | sed 's/$/,pro/') > customers.csv")
    region.kubectl("exec -i quorate-0 -- quorate customers import - < customers.csv")
    region.run(page.script())
    assert int(machine.run("stat -c %s pool.save && rm pool.save")) > 1 << 20
    assert not region.get("cronjobs")["items"], "it is off until it is configured"

    claim, values = page.blocks("yaml")
    machine.write("backups.yaml", claim)
    update_values(machine, {"backup": yaml.safe_load(values)["backup"] | {"keep": 2}})
    with trickle(machine, "one region: backups", region.target()):
        region.run(page.script(1))
        for name in ("second", "third"):
            region.quorate(f"customers set {name} --plan pro")
            region.run("\n".join(page.commands(1)[2:]).replace("first", name))

    restore = section("Restore a snapshot")
    region.run(restore.script(0))
    assert len(region.run(restore.commands(1)[0]).splitlines()) == 2
    for step in (1, 2, 3):
        region.run(restore.script(step))
    region.await_health()
    listed = region.quorate("customers list --plan pro")
    assert "third" in listed and len(listed.splitlines()) >= CUSTOMERS + 2
    await_status(machine, region.target(), "third", 4500)


def test_probes_commands_and_jobs_work_with_admin_tls(installed: Region) -> None:
    region, machine = Region(installed.machine, "tls"), installed.machine
    machine.run("deploy/certificates.sh tls local:quorate.example")
    tls = yaml.safe_load(section("Options").code("{ cert"))
    values = {
        "image": {"repository": "registry.example/quorate"},
        "cluster": {"regions": {"local": "https://quorate.example:8082"}},
        "config": {"admin_tls": tls, "admin_reads_need_token": True, "listen": {"admin": "0.0.0.0:9443"}},
        "replicas": {"min": 1},
        "applyPolicies": True,
    }
    machine.write("tls.yaml", yaml.safe_dump(values))
    release = f"quorate {CHART} -n quorate -f tls.yaml -f tls/local/values.yaml"
    region.run(f"helm install {release} --create-namespace")
    await_status(machine, region.target(), "a")
    machine.until("kubectl -n tls exec quorate-0 -- quorate status")
    machine.write("tls.yaml", yaml.safe_dump(values | {"policies": [policy(10)]}))
    region.run(f"helm upgrade {release}")
    region.kubectl(f"wait pod {REPLICAS} --for condition=Ready --timeout 5m")
    region.quorate("status --ready", "deployment/quorate-replica")
    assert "burst: 10" in region.quorate("policies show")
    assert ask(machine, region.target(), "b", 11).startswith("429")
    with pytest.raises(AssertionError, match="with https://"):
        region.quorate("status --admin http://127.0.0.1:9443")
