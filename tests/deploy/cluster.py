"""A Kubernetes in a sealed machine, and the regions in it."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import yaml
from machine import NO_INIT, Machine, said, sealed
from manual import Section
from traffic import Target

PAGE = "deploy/kubernetes/README.md"
CHART = "deploy/kubernetes/chart"
OLD_CHART = "/opt/releases/old/quorate-chart-*.tgz"
#: Adds the values for a small machine to the page's commands. Their own files come later, and win.
HELM = """helm() {
    case $1 in install | upgrade) set -- "$1" -f /src/tests/deploy/inside/kubernetes/small.yaml "${@:2}" ;; esac
    command helm "$@"
}
"""
Json = dict[str, Any]


def section(heading: str) -> Section:
    return Section(PAGE, heading)


@contextmanager
def kubernetes(name: str) -> Iterator[Machine]:
    with sealed(name, NO_INIT) as machine:
        machine.run("tests/deploy/inside/kubernetes/start")
        yield machine


def describe(machine: Machine) -> str:
    """What helps to understand a failure."""
    script = """kubectl get pods -A -o wide; kubectl get events -A --field-selector type=Warning | tail -n 20
        tail -n 12 /var/log/pods/*/quorate/*.log | cut -c 1-400"""
    return said(machine.attempt(script))


def update_values(machine: Machine, more: Json) -> None:
    """Replaces top-level keys of `values.yaml`."""
    values = yaml.safe_load(machine.run("cat values.yaml 2>/dev/null || true")) or {}
    machine.write("values.yaml", yaml.safe_dump(values | more))


class Region:
    """A release of the chart. The page's commands get its namespace in the place of `quorate`."""

    def __init__(self, machine: Machine, namespace: str) -> None:
        self.machine, self.namespace = machine, namespace

    def run(self, script: str) -> str:
        return self.machine.run(HELM + re.sub(r"-n quorate\b", f"-n {self.namespace}", script))

    def kubectl(self, arguments: str) -> str:
        return self.run(f"kubectl -n quorate {arguments}")

    def quorate(self, arguments: str, pod: str = "quorate-0") -> str:
        return self.kubectl(f"exec {pod} -- quorate {arguments}")

    def get(self, what: str) -> Json:
        return json.loads(self.kubectl(f"get {what} -o json"))

    def pods(self, component: str = "daemon,replica,redis,standby") -> dict[str, str]:
        """The uid of each pod."""
        pods = self.get(f"pods -l 'app.kubernetes.io/component in ({component})'")["items"]
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in pods}

    def address(self, service: str = "quorate") -> str:
        return self.get(f"service/{service}")["spec"]["clusterIP"]

    def target(self) -> Target:
        return Target(self.address())

    def versions(self) -> set[str]:
        return {self.quorate("--version", pod) for pod in self.pods("daemon,replica,standby")}

    def is_upgraded(self) -> bool:
        return self.versions() == {self.machine.run("/opt/releases/new/quorate --version")}

    def await_rollout(self) -> None:
        """Waits as *Upgrade* says, and until the former pods have gone."""
        self.run(section("Upgrade").code("kubectl -n quorate rollout status") + " --timeout 5m")
        kubectl = f"kubectl -n {self.namespace}"
        self.machine.until(f'[ -z "$({kubectl} get pods -o jsonpath={{..deletionTimestamp}})" ]')

    def await_health(self) -> None:
        self.await_rollout()
        self.machine.until(f"kubectl -n {self.namespace} exec quorate-0 -- quorate status")
