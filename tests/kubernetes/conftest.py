"""A real API server with its controllers. No kubelet runs, so pods are admitted and stay pending."""

import json
import os
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from chart import REGIONS, make_keys, run
from processes import eventually, free_ports, running


def _is_ready() -> bool:
    return subprocess.run(["kubectl", "get", "--raw", "/readyz"], capture_output=True).returncode == 0


def _kubeconfig(port: int, authority: Path, token: str) -> str:
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(authority)}
    return json.dumps(
        {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
    )


@pytest.fixture(scope="session")
def api_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    folder, port, token = tmp_path_factory.mktemp("kubernetes"), free_ports(3), uuid.uuid4().hex
    make_keys(folder, {"api": "127.0.0.1"})
    run("openssl", "genrsa", "-out", folder / "accounts.key", 2048)
    (folder / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    (folder / "config").touch(0o600)
    (folder / "config").write_text(_kubeconfig(port, folder / "api/ca.crt", token))
    os.environ |= {"KUBECONFIG": str(folder / "config"), "KUBECACHEDIR": str(folder / "cache")}
    store, peer = (f"http://127.0.0.1:{port + offset}" for offset in (1, 2))
    etcd = f"""etcd --listen-client-urls {store} --advertise-client-urls {store} --listen-peer-urls {peer}
        --initial-advertise-peer-urls {peer} --initial-cluster default={peer}"""
    api = f"""kube-apiserver --etcd-servers {store} --bind-address 127.0.0.1 --advertise-address 127.0.0.1
        --secure-port {port} --tls-cert-file api/region.crt --tls-private-key-file api/region.key
        --token-auth-file tokens --service-account-issuer test --service-account-key-file accounts.key
        --service-account-signing-key-file accounts.key --service-cluster-ip-range 10.96.0.0/16
        --endpoint-reconciler-type none"""
    controllers = "kube-controller-manager --kubeconfig config --secure-port 0 --leader-elect=false"
    with ExitStack() as stack:
        for command in (etcd, api):
            stack.enter_context(running(command.split(), cwd=folder))
        eventually(_is_ready, 120)
        stack.enter_context(running(controllers.split(), cwd=folder))
        yield


@pytest.fixture
def namespace(api_server: None) -> str:
    """A new namespace under Pod Security `restricted`."""
    name = f"test-{uuid.uuid4().hex[:8]}"
    run("kubectl", "create", "namespace", name)
    run("kubectl", "label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
    return name


@pytest.fixture
def keys(tmp_path: Path) -> dict[str, Path]:
    hosts = {region: f"quorate.{region}.example" for region in REGIONS}
    return make_keys(tmp_path / "keys", hosts | {"us-east-standby": "standby.us-east.example"})
