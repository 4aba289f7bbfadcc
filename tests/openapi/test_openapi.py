"""The daemon against the OpenAPI documents that it serves."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import schemathesis
from processes import HTTP, eventually, free_ports, running

HERE = Path(__file__).parent
SEED = os.environ.get("FIRST_SEED", "1")
#: Random requests for each operation, beside those at the limits of its schema.
EXAMPLES = os.environ.get("OPENAPI_EXAMPLES", "50")


@contextmanager
def cluster(folder: Path, regions: int) -> Iterator[dict[str, str]]:
    """The URLs of a new cluster's first region."""
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "use tests/openapi/run"
    base = free_ports(30)
    dev = [os.environ["DAEMON_BINARY"], "dev", "--base-port", base, "--data-dir", folder / "data"]
    with running([*dev, "--regions", regions, "--wan-rtt", "2ms", "--policies", HERE / "policies.yaml"]):
        admins = [f"http://127.0.0.1:{base + 10 * index + 3}" for index in range(regions)]
        eventually(lambda: all(HTTP.get(f"{admin}/readyz").is_success for admin in admins), 60)
        yield {"decisions": f"http://127.0.0.1:{base}", "admin": admins[0]}


@pytest.fixture
def listeners(tmp_path: Path) -> Iterator[dict[str, str]]:
    with cluster(tmp_path, regions=3) as urls:
        yield urls


# Changes of the policies would leave the other operations nothing to find.
@pytest.mark.parametrize(
    ("listener", "selection"),
    [("decisions", []), ("admin", ["--include-tag", "policies"]), ("admin", ["--exclude-tag", "policies"])],
)
def test_generated_requests_get_the_documented_answers(listener: str, selection: list[str], tmp_path: Path) -> None:
    command = [sys.executable, "-m", "schemathesis.cli", "--config-file", str(HERE / "schemathesis.toml"), "run"]
    options = ["--checks", "all", "--seed", SEED, "--max-examples", EXAMPLES, "--continue-on-failure", *selection]
    # One region keeps its majority, whatever URLs and members it is given.
    with cluster(tmp_path, regions=1) as urls:
        subprocess.run([*command, f"{urls[listener]}/v1/openapi.json", *options], cwd=tmp_path, check=True, timeout=900)


class Tour:
    """Calls operations by their ids, and validates the answers. Generated requests seldom succeed."""

    def __init__(self, url: str) -> None:
        self.api = schemathesis.openapi.from_url(f"{url}/v1/openapi.json")
        self.left = {found.ok().definition.raw["operationId"] for found in self.api.get_all_operations()}

    def __call__(self, name: str, status: int = 200, path: dict[str, object] | None = None, **parts: Any) -> Any:
        """The body is the document's example, unless `parts` has one."""
        operation = self.api.find_operation_by_id(name)
        for kind, content in operation.definition.raw.get("requestBody", {}).get("content", {}).items():
            parts = {"body": content["example"], "media_type": kind} | parts
        checks = [
            schemathesis.checks.status_code_conformance,
            schemathesis.checks.content_type_conformance,
            schemathesis.checks.response_headers_conformance,
            schemathesis.checks.response_schema_conformance,
        ]
        answer = operation.Case(path_parameters=path, **parts).call_and_validate(checks=checks)
        assert answer.status_code == status, answer.text
        self.left.discard(name)
        return answer.json() if "json" in answer.headers["content-type"][0] else answer.content


def test_every_decision_has_its_documented_answer(listeners: dict[str, str]) -> None:
    call, tenant = Tour(listeners["decisions"]), {"domain": "api", "attributes": {"tenant": "7"}}
    assert call("settle", body={"receipt": call("check")["receipt"], "costs": {"tokens": 2650}})["settled"]
    assert call("report")["limits"][0]["used"] == 6650
    assert call("check", 429, body=tenant | {"cost": 99})["limits"][0]["retry_after_ms"] is None
    assert call("check", body={"domain": "api", "attributes": {"staff": "a"}})["limits"][0]["limit"] is None
    handle = {"lease": call("acquire")["lease"]}
    call("renew", body=handle)
    call("release", body=handle)
    call("release", 404, body=handle)
    assert call("acquire", body=tenant | {"id": "a"})["remembered"]
    call("check", 400, body={"domain": "api"})
    assert call("explain")["policies"][0]["applies"]
    charge = {"domain": "llm", "attributes": {"customer": "acme"}, "costs": {"tokens": 4000}, "estimate": True}
    progress = {"receipt": call("check", body=charge)["receipt"], "costs": {"tokens": 900}}
    call("progress", body=progress)
    other = {"domain": "api", "attributes": {"tenant": "8"}}
    for name, body in [("checks", other), ("reports", other), ("settlements", progress)]:
        assert [answer["status"] for answer in call(name, body={name: [body]})["answers"]] == [200]
    [acquired] = call("acquisitions", body={"acquisitions": [other]})["answers"]
    assert call("releases", body={"releases": [{"lease": acquired["lease"]}]})["answers"][0]["status"] == 200
    assert call("pause")["limits"] == [{"policy": "provider", "for_ms": 30000}]
    call("forwardAuth", 404)
    call("getOpenApi")
    assert not call.left


def test_every_admin_operation_has_its_documented_answer(listeners: dict[str, str]) -> None:
    call, decide = Tour(listeners["admin"]), Tour(listeners["decisions"])
    acme, tokens, customer = {"name": "acme"}, {"policy": "tokens"}, {"customer": "acme"}
    assert call("setCustomer", path=acme, query={"dry_run": "1"})["added"] == 1
    call("setCustomer", path=acme)
    call("patchCustomer", path=acme, body={"limits": {"tokens": 700_000}})
    call("patchCustomer", 412, path=acme, headers={"If-Match": '"1"'})
    call("changeCustomers")
    assert call("topUp", path=tokens, query=customer)["limit"] == 1_200_000
    assert call("getCustomer", path=acme)["history"] and call("listCustomers")["customers"]
    eventually(lambda: decide("report") and call("listUsage")["usage"] and call("getState")["hottest"])
    assert b"acme" in call("listUsage", query={"format": "csv"})
    assert call("auditBooks")["unbalanced"] == []
    call("getBucketById", path=tokens | {"id": call("getBucket", path=tokens, query=customer)["bucket"]})
    for name in ("resetBucket", "setBucket"):
        call(name, path={"policy": "tenants"}, query={"tenant": "7"})
    assert call("getCustomerActivity", path=acme)["balances"]
    call("getCustomerActivity", 400, path={"name": "a" * 257})
    call("getStatement", path=acme)
    call("patchCustomer", path=acme, body={"plan": "pro", "at": "period-end"})
    [scheduled] = call("getCustomer", path=acme)["scheduled"]
    call("cancelScheduledChange", path=acme | {"id": scheduled["id"]})
    call("restartCustomer", path=acme)
    call("removeCustomer", path=acme)
    consent = {"max_at_stake": "any"}
    call("removeCustomers", query=consent)
    call("eraseCustomer", path=acme, query=consent)

    assert call("setPolicies", query={"dry_run": "1"})["changes"]
    version = call("setPolicies", query=consent)["version"]
    call("rollBackPolicies", path={"version": version - 1}, query=consent)
    call("getPolicyVersion", path={"version": call("listPolicyChanges")["version"]})

    other = call("listRegions")["regions"][-1]
    region = {"region": other["region"]}
    call("setRegionUrl", path=region, body={"url": other["url"]})
    for name in ("demoteRegion", "promoteRegion", "makeLeader"):
        eventually(lambda name=name: call(name, path=region)["done"])
    call("takeOver", 409, path=region)
    call("addRegion", body={"region": "sa-east", "url": "http://127.0.0.1:1"})
    call("removeRegion", path={"region": "sa-east"}, query={"presume_dead": "1"})
    for name in sorted(call.left):
        call(name)
