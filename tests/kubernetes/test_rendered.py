"""What the chart renders: its objects fit together, and its files start real daemons."""

import base64
import os
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml
from chart import CHART, REGIONS, Json, make_keys, readme_values, render, run
from processes import HTTP, eventually, free_ports, running

DAEMON = os.environ["DAEMON_BINARY"]
MEMBER, REPLICA, STANDBY = "StatefulSet/quorate", "Deployment/quorate-replica", "StatefulSet/quorate-standby"
ADMIN_TLS = {"cert": "/run/quorate/tls.crt", "key": "/run/quorate/tls.key"}
ISSUED_TLS = {"cert": "/run/quorate-tls/tls.crt", "key": "/run/quorate-tls/tls.key"}


def secret(objects: dict[str, Json], source: Json) -> str:
    return base64.b64decode(objects[f"Secret/{source['name']}"]["data"][source["key"]]).decode()


def mount(objects: dict[str, Json], workload: str, root: Path, others: Json | None = None) -> dict[str, str]:
    """Writes a pod's volumes below `root`, and returns its variables. Absolute paths move there too."""

    def moved(text: str) -> str:
        for start in ("/etc/quorate", "/run/", "/var/lib/quorate", "/certs", "/data/"):
            text = text.replace(f" {start}", f" {root}{start}")
        return text

    objects = objects | (others or {})
    pod = objects[workload]["spec"]["template"]["spec"]
    container = pod.get("initContainers", pod["containers"])[0]
    paths = {item["name"]: Path(f"{root}{item['mountPath']}") for item in container["volumeMounts"]}
    for volume in (volume for volume in pod["volumes"] if volume["name"] in paths and "emptyDir" not in volume):
        name = f"Secret/{volume['secret']['secretName']}" if "secret" in volume else None
        name = name or f"ConfigMap/{volume['configMap']['name']}"
        paths[volume["name"]].mkdir(parents=True)
        files = objects[name]["data"]
        if items := volume.get("secret", {}).get("items"):
            files = {item["path"]: files[item["key"]] for item in items}
        for file, text in files.items():
            content = base64.b64decode(text).decode() if "secret" in volume else moved(text)
            (paths[volume["name"]] / file).write_text(content)
    variables = {item["name"]: moved(f" {item['value']}")[1:] for item in container["env"] if "value" in item}
    for item in container["env"]:
        source = item.get("valueFrom", {}).get("secretKeyRef")
        if source and (f"Secret/{source['name']}" in objects or not source.get("optional")):
            variables[item["name"]] = secret(objects, source)
    return variables


def start(stack: ExitStack, variables: dict[str, str], port: int, redis: int) -> None:
    """Runs a daemon on four ports of loopback, and waits until it listens."""
    names = ("HTTP", "GRPC", "PEER", "ADMIN")
    local = {f"QUORATE_LISTEN__{name}": f"127.0.0.1:{port + offset}" for offset, name in enumerate(names)}
    local |= {"QUORATE_STORE__REDIS__URL": f"redis://127.0.0.1:{redis}", "QUORATE_STORE__REDIS__TIMEOUT": "2s"}
    stack.enter_context(running([DAEMON, "serve"], variables | local))
    eventually(lambda: HTTP.get(f"http://127.0.0.1:{port + 3}/healthz").is_success)


def start_region(stack: ExitStack, objects: dict[str, Json], folder: Path, port: int) -> None:
    """The member at `port`, a replica four ports on, and Redis after them."""
    redis = objects["StatefulSet/redis"]["spec"]["template"]["spec"]["containers"][0]["args"]
    stack.enter_context(running([*redis, "--bind", "127.0.0.1", "--port", port + 8]))
    start(stack, mount(objects, MEMBER, folder / "member"), port, port + 8)
    start(stack, mount(objects, REPLICA, folder / "replica"), port + 4, port + 8)


def status(port: int, cost: int) -> int:
    eventually(lambda: HTTP.get(f"http://127.0.0.1:{port + 3}/readyz").is_success, 60)
    body = {"domain": "api", "attributes": {"tenant": "7"}, "cost": cost}
    return HTTP.post(f"http://127.0.0.1:{port}/v1/check", json=body).status_code


def test_without_any_value_a_region_decides(tmp_path: Path) -> None:
    with ExitStack() as stack:
        start_region(stack, render({}), tmp_path, port := free_ports(9))
        eventually(lambda: status(port + 4, 1500) == 200)
        assert status(port, 2001) == 429


def test_three_regions_and_a_standby_share_a_quota(tmp_path: Path) -> None:
    base = free_ports(40)
    ports = {name: base + 10 * index for index, name in enumerate([*REGIONS, "us-east-standby"])}
    urls = {name: f"https://127.0.0.1:{port + 2}" for name, port in ports.items()}
    keys = make_keys(tmp_path / "keys", dict.fromkeys(ports, "127.0.0.1"))
    values = readme_values("Three regions")
    values["cluster"]["regions"] = {region: urls[region] for region in REGIONS}
    standby = {"standby": {"url": urls["us-east-standby"]}}
    first = render(values | standby, keys["us-east"], keys["us-east-standby"])
    with ExitStack() as stack:
        for region in REGIONS:
            objects = first if region == "us-east" else render(values, keys[region])
            start_region(stack, objects, tmp_path / region, ports[region])
        eventually(lambda: status(ports["eu-west"] + 4, 600_000) == 200, 60)
        assert status(ports["ap-south"] + 4, 600_000) == 429

        start(stack, mount(first, STANDBY, tmp_path / "standby"), ports["us-east-standby"], base + 8)
        admin = ["--admin", base + 3, "--token-file", tmp_path / "keys/us-east/admin-token"]
        run(DAEMON, "region", "add", "us-east-standby", "--url", urls["us-east-standby"], "--standby", *admin)


@pytest.mark.parametrize(
    ("more", "says"),
    [
        ({"gateway": {"type": "envoy-gateway", "defaults": [{"mode": "split"}]}}, "envoy-gateway-system:18001"),
        ({"gateway": {"type": "envoy-ai-gateway"}}, "18002"),
        ({"gateway": {"type": "files"}}, "/data/ratelimit/config"),
        ({"redis": {"urlSecret": "url", "caSecret": "envoy-rate-limit"}}, "url_file"),
        ({"keys": {"issuer": {"name": "own"}}}, "/run/quorate-tls/tls.crt"),
        ({"cluster": {"witnesses": ["us-east"]}}, "witnesses:\n  - us-east"),
        ({"config": {"admin_tls": ADMIN_TLS}}, "admin: 0.0.0.0:8083"),
        (
            {"keys": {"issuer": {"name": "own"}}, "config": {"admin_tls": ISSUED_TLS}},
            "/run/quorate-tls/tls.crt",
        ),
        ({"redis": {"buckets": 2_000_000}}, "receipts:\n  memory_mib: 160"),
        ({"config": {"caller_limits": {"lease_memory_mib": 64}}}, "lease_memory_mib: 64"),
    ],
)
def test_the_daemon_accepts_the_files_of_each_option(
    more: Json, says: str, keys: dict[str, Path], tmp_path: Path
) -> None:
    (tmp_path / "values.yaml").write_text(yaml.safe_dump(readme_values("Three regions")))
    objects = render(more, tmp_path / "values.yaml", keys["us-east"])
    others = dict.fromkeys(["Secret/envoy-rate-limit", "Secret/quorate-tls"], objects["Secret/quorate"])
    others["Secret/url"] = {"data": {"url": base64.b64encode(b"rediss://:secret@redis.example")}}
    others["ConfigMap/ratelimit-config"] = {"data": {}}
    for index, workload in enumerate(name for name in (MEMBER, REPLICA) if name in objects):
        variables = mount(objects, workload, tmp_path / str(index), others)
        run(
            "env",
            *(f"{name}={value}" for name, value in variables.items()),
            DAEMON,
            "validate",
            variables["QUORATE_CONFIG"],
        )
    assert says in objects["ConfigMap/quorate"]["data"]["region.yaml"]
    has_own_redis = set(more.get("redis", {})) <= {"buckets"} and "cluster" not in more
    assert ("StatefulSet/redis" in objects) == has_own_redis


@pytest.mark.parametrize(
    ("values", "says"),
    [
        ({"replica": {"min": 1}}, "'replica' not allowed"),
        ({"gateway": {"type": "istio"}}, "/gateway/type"),
        ({"cluster": {"regions": {"local": "a.example"}}, "keys": {"secret": "s"}}, "write https://HOST:PORT"),
        ({"cluster": {"regions": dict.fromkeys(["local", "b"], "https://a:1")}, "keys": {"secret": "s"}}, "its own"),
        ({"cluster": {"witnesses": ["far"]}}, "names `far`"),
        ({"region": "US_East"}, "/region"),
        ({"keys": {"ca": "a", "cert": "b", "key": "c"}}, "`cluster.regions` is empty"),
        ({"keys": {"issuer": {"kind": "Issuer"}}}, "/keys/issuer"),
        ({"image": {"repository": "registry.example:5000/quorate:1"}}, "image.tag"),
        ({"member": {"storage": "2GB"}}, "/member/storage"),
        ({"redis": {"url": "redis.example:6379"}}, "no scheme"),
        ({"cluster": {"regions": {"a": "https://a.example:8082"}}}, "no peer URL for the region `local`"),
        ({"cluster": {"regions": {"local": "https://a.example:8082"}}}, "local has no certificate"),
        ({"redis": {"url": "redis://:secret@redis.example"}}, "redis.urlSecret"),
        ({"replicas": {"min": 20}}, "replicas.max"),
        ({"backup": {"schedule": "@daily"}}, "name it in `backup.claim`"),
        ({"backup": {"schedule": "@daily", "claim": "data-quorate-0"}}, "a daemon's own volume"),
        ({"backup": {"keep": 0}}, "/backup/keep"),
        ({"applyPolicies": True, "gateway": {"type": "files"}}, "keep one"),
        ({"maxAtStake": 5}, "set that too"),
        ({"config": {"admin_tls": {"cert": "a"}}}, "needs `cert` and `key`"),
        ({"config": {"admin_tls": ADMIN_TLS}, "monitoring": {"serviceMonitor": True}}, "monitoring.tlsConfig"),
    ],
)
def test_a_wrong_value_is_named(values: Json, says: str) -> None:
    with pytest.raises(AssertionError, match=says):
        render(values)


def picks(selector: Json, labels: Json) -> bool:
    rules = selector.get("matchExpressions", [])
    is_in = all(labels.get(rule["key"]) in rule["values"] for rule in rules)
    return is_in and selector.get("matchLabels", {}).items() <= labels.items()


def test_services_and_network_policies_reach_what_listens(keys: dict[str, Path]) -> None:
    values = readme_values("Three regions") | readme_values("A standby for the member")
    values["monitoring"] = {"serviceMonitor": True, "alerts": True}
    objects = render(values, keys["us-east"], keys["us-east-standby"])
    pods = {name: item["spec"]["template"] for name, item in objects.items() if "template" in item.get("spec", {})}
    policies = [item["spec"] for item in objects.values() if item["kind"] == "NetworkPolicy"]
    daemon = {53, 4317, 6379}
    sends = {MEMBER: daemon | {8082}, STANDBY: daemon | {8082}, REPLICA: daemon, "StatefulSet/redis": set()}
    for name, pod in pods.items():
        own = [policy for policy in policies if picks(policy["podSelector"], pod["metadata"]["labels"])]
        ingress, egress = (
            {port["port"] for policy in own for rule in policy.get(way, []) for port in rule["ports"]}
            for way in ("ingress", "egress")
        )
        assert {port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]} <= ingress, name
        assert own and egress == sends[name], name
    for name, service in ((name, item["spec"]) for name, item in objects.items() if item["kind"] == "Service"):
        behind = [
            pod for pod in pods.values() if picks({"matchLabels": service["selector"]}, pod["metadata"]["labels"])
        ]
        assert len(behind) == {"Service/quorate": 2, "Service/quorate-headless": 2, "Service/quorate-metrics": 3}.get(
            name, 1
        )
        for pod in behind:
            names = {port["name"] for port in pod["spec"]["containers"][0]["ports"]}
            assert {port["targetPort"] for port in service["ports"]} <= names, name
    monitor = objects["ServiceMonitor/quorate"]["spec"]
    assert picks(monitor["selector"], objects["Service/quorate-metrics"]["metadata"]["labels"])
    assert "{{ $labels.region }}" in str(objects["PrometheusRule/quorate"]["spec"]["groups"])


def test_jobs_reach_only_the_member_and_get_no_private_key() -> None:
    values = {"applyPolicies": True, "backup": {"schedule": "@daily", "claim": "backups"}}
    objects = render(values | {"config": {"admin_tls": ADMIN_TLS, "listen": {"admin": "[::]:9443"}}})
    member = objects[MEMBER]["spec"]["template"]["metadata"]["labels"]
    own, admin = objects["NetworkPolicy/quorate-jobs"]["spec"], objects["NetworkPolicy/quorate"]["spec"]["ingress"][1]
    _, out = own["egress"]
    assert picks(out["to"][0]["podSelector"], member) and out["ports"] == admin["ports"] == [{"port": 9443}]
    for job in (objects["CronJob/quorate-backup"]["spec"]["jobTemplate"], objects["Job/quorate-apply-policies"]):
        pod = job["spec"]["template"]
        labels = pod["metadata"]["labels"]
        assert picks(own["podSelector"], labels) and picks(admin["from"][1]["podSelector"], labels)
        items = [item["key"] for volume in pod["spec"]["volumes"] for item in volume.get("secret", {}).get("items", [])]
        assert items == ["admin-token", "tls.crt"]
    assert not [name for name in render({}) if "Job/" in name], "both are off by default"


def test_the_job_accepts_only_the_money_that_the_values_name() -> None:
    def args(values: Json) -> list[str]:
        job = render(values | {"applyPolicies": True})["Job/quorate-apply-policies"]
        return job["spec"]["template"]["spec"]["containers"][0]["args"]

    assert not {"--yes", "--max-at-stake"} & set(args({}))
    assert args({"maxAtStake": 50_000_000})[-2:] == ["--max-at-stake", "50000000"]
    assert args({"maxAtStake": "any"})[-1] == "--yes"


def test_other_policies_restart_the_member_unless_a_job_applies_them() -> None:
    def restarted(values: Json) -> list[str]:
        before, after = render(values), render(values | {"policies": []})
        pods = (MEMBER, REPLICA)
        return [name for name in pods if before[name]["spec"]["template"] != after[name]["spec"]["template"]]

    assert restarted({}) == [MEMBER]
    assert restarted({"applyPolicies": True}) == []


def test_callers_in_other_pods_can_connect() -> None:
    listen = yaml.safe_load(render({})["ConfigMap/quorate"]["data"]["region.yaml"])["listen"]
    assert (listen["http"], listen["grpc"]) == ("0.0.0.0:8080", "0.0.0.0:8081")


def test_prometheus_scrapes_an_admin_listener_with_tls() -> None:
    trust = {"serverName": "quorate.example", "ca": {"secret": {"name": "quorate", "key": "ca.crt"}}}
    objects = render({"config": {"admin_tls": ADMIN_TLS}, "monitoring": {"serviceMonitor": True, "tlsConfig": trust}})
    [endpoint] = objects["ServiceMonitor/quorate"]["spec"]["endpoints"]
    assert (endpoint["scheme"], endpoint["tlsConfig"]) == ("https", trust)
    assert "admin_tls" not in objects["ConfigMap/quorate"]["data"]["region.yaml"], "sidecars lack the files"


def test_the_network_policy_opens_the_port_of_an_outside_redis() -> None:
    policy = render({"redis": {"url": "rediss://[2001:db8::17]:6380/2"}})["NetworkPolicy/quorate"]["spec"]
    assert {port["port"] for rule in policy["egress"] for port in rule["ports"]} == {53, 4317, 6379, 6380, 26379}


def test_memory_limits_follow_the_manual() -> None:
    objects = render({"redis": {"buckets": 4_000_000}})
    member, replica, redis = (
        objects[name]["spec"]["template"]["spec"]["containers"][0] for name in (MEMBER, REPLICA, "StatefulSet/redis")
    )
    limits = [int(item["resources"]["limits"]["memory"].removesuffix("Mi")) for item in (member, replica, redis)]
    leases = next(int(item["value"]) for item in replica["env"] if item["name"].endswith("LEASE_MEMORY_MIB"))
    maxmemory = int(redis["args"][redis["args"].index("--maxmemory") + 1].removesuffix("mb"))
    assert limits[0] >= 256 + 4 * 320 and limits[1] >= 128 + 2 * leases
    assert 300 * 4_000_000 <= maxmemory << 20 < limits[2] << 20


def test_pods_stay_ready_without_redis(tmp_path: Path) -> None:
    objects = render({})
    with ExitStack() as stack:
        start_region(stack, objects, tmp_path, port := free_ports(9))
        eventually(lambda: status(port, 1) == status(port + 4, 1) == 200)
        run("redis-cli", "-p", port + 8, "shutdown")
        for workload, admin in ((MEMBER, f"http://127.0.0.1:{port + 3}"), (REPLICA, f"http://127.0.0.1:{port + 7}")):
            eventually(lambda admin=admin: HTTP.get(f"{admin}/readyz").status_code == 503)
            container = objects[workload]["spec"]["template"]["spec"]["containers"][0]
            for probe in ("readinessProbe", "livenessProbe"):
                assert HTTP.get(admin + container[probe]["httpGet"]["path"]).is_success


@pytest.mark.parametrize(
    ("config", "seconds"),
    [({"drain_wait": 0}, 40), ({"drain_wait": "60s"}, 90), ({"drain_wait": "2m", "drain_within": "20500ms"}, 161)],
)
def test_the_grace_period_follows_the_drain(config: Json, seconds: int) -> None:
    objects = render({"config": config})
    for workload in (MEMBER, REPLICA):
        assert objects[workload]["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] == seconds


def test_external_dns_finds_either_spelling(keys: dict[str, Path]) -> None:
    service = render(readme_values("Three regions"), keys["us-east"])["Service/quorate-peer"]
    names = [f"external-dns{stage}.kubernetes.io/hostname" for stage in ("", ".alpha")]
    assert service["metadata"]["annotations"] == dict.fromkeys(names, "quorate.us-east.example")


def test_a_copy_works_as_a_subchart_and_misses_its_alerts_aloud(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/quorate", symlinks=True)
    needs = [{"name": "quorate", "version": "*", "condition": "quorate.enabled"}]
    parent = {"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": needs}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(parent))
    command = ("helm", "template", tmp_path, "--set", "quorate.enabled=true,quorate.monitoring.alerts=true")
    assert "alert: Quorate" in run(*command)
    (tmp_path / "charts/quorate/alerts.yaml").unlink()
    with pytest.raises(AssertionError, match="lacks its alerts.yaml"):
        run(*command)
