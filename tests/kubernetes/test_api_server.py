"""The chart and the examples against a real API server."""

import json
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from chart import CHART, ROOT, Json, readme_values, run
from processes import eventually

#: The last release that has a kustomize tree.
KUSTOMIZE_RELEASE = "f8186b5"
#: The latest release.
CHART_RELEASE = "5fa11d65"


def get(namespace: str, what: str) -> Json:
    return json.loads(run("kubectl", "-n", namespace, "get", what, "-o", "json"))


def helm(action: str, namespace: str, *flags: object, values: Json | None = None) -> str:
    # Without a kubelet, the Job that checks the policies before an upgrade would never end. tests/deploy runs it.
    flags = (*flags, "--no-hooks") if action == "upgrade" else flags
    return run("helm", action, "quorate", CHART, "-n", namespace, *flags, "-f", "-", stdin=json.dumps(values or {}))


def unpack(release: str, folder: Path) -> None:
    if subprocess.run(["git", "-C", ROOT, "archive", "-o", folder / "tree.tar", release, "deploy"]).returncode:
        pytest.skip(f"needs commit {release}: fetch the full history")
    shutil.unpack_archive(folder / "tree.tar", folder)


def has_pods(namespace: str, *starts: str, image: str = "") -> None:
    def are_there() -> bool:
        pods = get(namespace, "pods")["items"]
        names = [pod["metadata"]["name"] for pod in pods if pod["spec"]["containers"][0]["image"].endswith(image)]
        return all(any(name.startswith(start) for name in names) for start in starts)

    eventually(are_there, 90)


def test_the_default_is_installed_upgraded_and_rolled_back(namespace: str) -> None:
    helm("install", namespace)
    has_pods(namespace, "quorate-0", "quorate-replica-", "redis-0")
    token, redis = get(namespace, "secret/quorate")["data"], get(namespace, "pod/redis-0")["metadata"]["uid"]
    helm("upgrade", namespace, values={"image": {"tag": "next"}})
    has_pods(namespace, "quorate-0", "quorate-replica-", image=":next")
    run("helm", "rollback", "quorate", "-n", namespace)
    has_pods(namespace, "quorate-0", image=yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"])
    assert get(namespace, "secret/quorate")["data"] == token
    assert get(namespace, "pod/redis-0")["metadata"]["uid"] == redis, "a restart would lose its buckets"


def test_a_region_with_a_standby_a_gateway_and_sidecars(namespace: str, keys: dict[str, Path]) -> None:
    values = readme_values("Three regions") | readme_values("A standby for the member")
    values["gateway"] = {"type": "envoy-gateway"}
    notes = helm("install", namespace, "-f", keys["us-east"], "-f", keys["us-east-standby"], values=values)
    assert "region add us-east-standby --url https://standby.us-east.example:8082 --standby" in notes
    run("kubectl", "-n", namespace, "apply", "-f", CHART.parent / "sidecar.yaml")
    has_pods(namespace, "quorate-0", "quorate-standby-0", "quorate-replica-", "redis-0", "gateway-")


@pytest.mark.parametrize("example", ["service/ratelimit.yaml", "envoy-ai-gateway.yaml"])
def test_a_gateways_example_gets_pods(namespace: str, example: str) -> None:
    items = yaml.safe_load_all((ROOT / "deploy/gateways" / example).read_text())
    deployment = next(item for item in items if item["kind"] == "Deployment")
    deployment["metadata"]["namespace"] = namespace
    run("kubectl", "apply", "-f", "-", stdin=json.dumps(deployment))
    has_pods(namespace, deployment["metadata"]["name"])


def test_a_region_from_the_kustomize_tree_is_adopted(namespace: str, keys: dict[str, Path], tmp_path: Path) -> None:
    unpack(KUSTOMIZE_RELEASE, tmp_path)
    overlay = tmp_path / "deploy/kubernetes/overlays/us-east"
    shutil.copytree(keys["us-east"].parent, overlay / "secrets")
    run("kubectl", "apply", "-k", overlay)
    has_pods("quorate", "quorate-0", "redis-0")
    kept = ("pvc/data-quorate-0", "statefulset/quorate", "service/quorate-peer", "pod/redis-0")
    before = [get("quorate", what)["metadata"]["uid"] for what in kept]

    values, adopt = readme_values("Three regions"), ("--take-ownership", "--force-conflicts")
    helm("install", "quorate", "-f", keys["us-east"], *adopt, values=values)
    helm("install", namespace, "-f", keys["us-east"], values=values)
    has_pods("quorate", "quorate-0", "quorate-replica-", image=":0.8.0")
    assert [get("quorate", what)["metadata"]["uid"] for what in kept] == before
    for workload in ("statefulset/quorate", "deployment/quorate-replica"):
        adopted, fresh = (get(place, workload)["spec"]["template"]["spec"] for place in ("quorate", namespace))
        for pod in (adopted, fresh):
            # The tree set the region there too.
            env = pod["containers"][0]["env"]
            env[:] = sorted((item for item in env if item["name"] != "QUORATE_REGION"), key=str)
        assert adopted == fresh, workload


@pytest.mark.parametrize("apply", ["--server-side=true", "--server-side=false"])
def test_an_earlier_release_keeps_its_policy_file_and_its_replicas(namespace: str, apply: str, tmp_path: Path) -> None:
    def size() -> int:
        return get(namespace, "deployment/quorate-replica")["spec"]["replicas"]

    unpack(CHART_RELEASE, tmp_path)
    earlier = tmp_path / "deploy/kubernetes/chart"
    run("helm", "install", "quorate", earlier, "-n", namespace, apply, "--set", "replicas.min=6,replicas.max=6")
    file = get(namespace, "configmap/quorate")["data"]["policies.yaml"]
    for count in (6, 6, 8, 8):
        if size() != count:
            run("kubectl", "-n", namespace, "scale", "deployment/quorate-replica", "--replicas", count)
        helm("upgrade", namespace, apply, values={"replicas": {"min": 3, "max": 12}})
        assert size() == count
    helm("upgrade", namespace, apply, values={"replicas": {"min": 4, "max": 4}})
    eventually(lambda: size() == 4, 60)
    assert get(namespace, "configmap/quorate")["data"]["policies.yaml"] == file


def test_another_volume_size_is_refused_with_the_steps(namespace: str) -> None:
    helm("install", namespace)
    has_pods(namespace, "quorate-0")
    helm("upgrade", namespace, values={"member": {"storage": "2048Mi"}})
    pod = get(namespace, "pod/quorate-0")["metadata"]["uid"]
    with pytest.raises(AssertionError, match="cannot shrink"):
        helm("upgrade", namespace, values={"member": {"storage": "1.5Gi"}})
    with pytest.raises(AssertionError) as refusal:
        helm("upgrade", namespace, values={"member": {"storage": "5Gi"}})
    patch, orphan = (shlex.split(line) for line in str(refusal.value).splitlines() if "kubectl" in line)
    # Nothing provides volumes here.
    with pytest.raises(AssertionError, match="bound"):
        run(*patch)
    run(*orphan)
    helm("upgrade", namespace, values={"member": {"storage": "5Gi"}})
    assert get(namespace, "pod/quorate-0")["metadata"]["uid"] == pod
