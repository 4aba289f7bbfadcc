"""Each pod, command and scrape gets the tokens that it needs, and no others."""

import base64
import json
import shlex
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml
from chart import CHART, Json, make_keys, render, run
from processes import HTTP, eventually, free_ports, running
from test_rendered import DAEMON, MEMBER, REPLICA, STANDBY, mount, secret, start, status

SIDECAR = "Deployment/gateway"
SIDECARS = {SIDECAR: next(yaml.safe_load_all((CHART.parent / "sidecar.yaml").read_text()))}
COMPONENT = "__meta_kubernetes_pod_label_app_kubernetes_io_component"


def own_secret(**tokens: str) -> Json:
    return {"data": {name: base64.b64encode(token.encode()).decode() for name, token in tokens.items()}}


def execute(variables: dict[str, str], *command: object) -> str:
    """Runs the binary as `kubectl exec` does, with the pod's variables."""
    return run("env", *(f"{name}={value}" for name, value in variables.items()), DAEMON, *command)


def scrape_configs(objects: dict[str, Json], ports: dict[str, int]) -> list[Json]:
    """What the Prometheus Operator makes of the ServiceMonitor. It copies credentials verbatim."""
    targets = []
    for workload, port in ports.items():
        labels = objects[workload]["spec"]["template"]["metadata"]["labels"]
        if "quorate-exports" in labels:
            component = labels["app.kubernetes.io/component"]
            targets.append({"targets": [f"127.0.0.1:{port + 3}"], "labels": {COMPONENT: component}})
    names = {"sourceLabels": "source_labels", "targetLabel": "target_label"}
    jobs = []
    for index, endpoint in enumerate(objects["ServiceMonitor/quorate"]["spec"]["endpoints"]):
        rules = [{names.get(key, key): value for key, value in rule.items()} for rule in endpoint["relabelings"]]
        job = {"job_name": str(index), "scrape_interval": "1s", "static_configs": targets, "relabel_configs": rules}
        if "authorization" in endpoint:
            job["authorization"] = {"credentials": secret(objects, endpoint["authorization"]["credentials"])}
        jobs.append(job)
    return jobs


@pytest.mark.parametrize("is_closed", [False, True])
def test_pods_probes_notes_and_scrapes_work(is_closed: bool, namespace: str, tmp_path: Path) -> None:
    base = free_ports(18)
    ports = {workload: base + 4 * index for index, workload in enumerate([MEMBER, REPLICA, SIDECAR, STANDBY])}
    redis, prometheus = base + 16, f"127.0.0.1:{base + 17}"
    keys = make_keys(tmp_path / "keys", dict.fromkeys(["local", "local-standby"], "127.0.0.1"))
    values = {
        "cluster": {"regions": {"local": f"https://127.0.0.1:{ports[MEMBER] + 2}"}},
        "standby": {"url": f"https://127.0.0.1:{ports[STANDBY] + 2}"},
        "config": {"admin_reads_need_token": is_closed},
    }
    objects = render(values | {"monitoring": {"serviceMonitor": True}}, *keys.values()) | SIDECARS
    flags = [word for file in keys.values() for word in ("-f", file)]
    notes = run("helm", "install", "quorate", CHART, "-n", namespace, *flags, "-f", "-", stdin=json.dumps(values))
    commands = [shlex.split(line.split(" -- quorate ")[1]) for line in notes.splitlines() if " -- quorate " in line]
    assert [command[0] for command in commands] == ["region", "status"]
    variables = {workload: mount(objects, workload, tmp_path / str(port)) for workload, port in ports.items()}
    (tmp_path / "prometheus.yml").write_text(yaml.safe_dump({"scrape_configs": scrape_configs(objects, ports)}))
    with ExitStack() as stack:
        stack.enter_context(running(["redis-server", "--bind", "127.0.0.1", "--port", redis, "--save", ""]))
        for workload, port in ports.items():
            start(stack, variables[workload], port, redis)
        scraper = ["prometheus", "--config.file", "prometheus.yml", "--storage.tsdb.path", "scraped"]
        stack.enter_context(running([*scraper, "--web.listen-address", prometheus], cwd=tmp_path))
        eventually(lambda: all(status(ports[workload], 1) == 200 for workload in (MEMBER, REPLICA, SIDECAR)))
        for command in commands:
            execute(variables[MEMBER], *command, "--admin", ports[MEMBER] + 3)
        for workload, port in ports.items():
            admin, pod = f"http://127.0.0.1:{port + 3}", objects[workload]["spec"]["template"]["spec"]
            for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
                url = admin + pod.get("initContainers", pod["containers"])[0][probe]["httpGet"]["path"]
                eventually(lambda url=url: HTTP.get(url).is_success, 60)
            assert HTTP.get(f"{admin}/metrics").status_code == (401 if is_closed else 200), workload

        def each_is_scraped_once() -> bool:
            answer = HTTP.get(f"http://{prometheus}/api/v1/targets")
            targets = answer.json()["data"]["activeTargets"] if answer.is_success else []
            errors = [target["lastError"] for target in targets if "deadline" not in target["lastError"]]
            assert not any(errors), errors
            return [(target["labels"]["job"], target["health"]) for target in targets] == [("quorate-prod", "up")] * 3

        eventually(each_is_scraped_once, 60)


@pytest.mark.parametrize(
    ("config", "files"),
    [
        ({}, []),
        ({"admin_reads_need_token": "false"}, []),
        ({"admin_reads_need_token": "True"}, ["admin-token"]),
        ({"admin_reads_need_token": True, "back_office_token_file": "/run/quorate/office"}, ["admin-token", "office"]),
        ({"redact": ["tenant"], "redact_key_file": "/run/quorate/redact"}, ["redact"]),
    ],
)
def test_a_replica_gets_only_what_it_needs_of_your_secret(config: Json, files: list[str], tmp_path: Path) -> None:
    objects = render({"keys": {"secret": "own"}, "config": config, "monitoring": {"serviceMonitor": True}})
    tokens = {name: name * 8 for name in ("admin-token", "office", "redact", "tls.key")}
    objects["Secret/own"] = own_secret(**tokens)
    variables = mount(objects, REPLICA, tmp_path)
    execute(variables, "validate", variables["QUORATE_CONFIG"])
    assert sorted(file.name for file in tmp_path.glob("run/quorate/*")) == files
    [job] = scrape_configs(objects, {})
    assert job.get("authorization") == ({"credentials": tokens["admin-token"]} if "admin-token" in files else None)


def test_a_sidecar_never_gets_the_admin_token(tmp_path: Path) -> None:
    values = {"keys": {"adminToken": "admin" * 8}, "config": {"admin_reads_need_token": True}}
    variables = mount(render(values) | SIDECARS, SIDECAR, tmp_path)
    assert "admin" * 8 not in variables["QUORATE_ADMIN_TOKEN"] and not list(tmp_path.glob("run/quorate/*"))
    assert render(values) == render(values), "Argo CD would see a change each time"
