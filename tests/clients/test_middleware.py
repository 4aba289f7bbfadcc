"""Real applications with the installed packages, one in front of each region."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress

import httpx
import pytest
from processes import HTTP, eventually, free_ports, running
from servers import NODE_APPS, calling, read_until
from support import DEAD_URL, HERE, Regions, crowd


@pytest.fixture(scope="module", params=["fastapi", "express", "hono"])
def apps(request: pytest.FixtureRequest, cluster: Regions) -> Iterator[list[str]]:
    with ExitStack() as stack:
        urls = []
        for link in cluster.links:
            port = free_ports()
            uvicorn = [sys.executable, "-m", "uvicorn", "fastapi_app:app", "--port", port, "--no-access-log"]
            command = uvicorn if request.param == "fastapi" else ["node", NODE_APPS / f"{request.param}.js"]
            environment = os.environ | {"QUORATE_URL": link.url, "DEAD_URL": DEAD_URL, "PORT": str(port)}
            environment["DIRECT_URL"] = cluster.urls[0]
            stack.enter_context(running(command, environment, HERE / "apps"))
            urls.append(f"http://127.0.0.1:{port}")
            eventually(lambda: HTTP.get(urls[-1]).is_success, 60)
        yield urls


def test_a_quota_holds_across_regions(apps: list[str], regions: Regions, customer: str) -> None:
    answers = [HTTP.get(f"{app}/app/a", headers={"x-customer": customer}) for app in apps * 6]
    assert [answer.status_code for answer in answers].count(200) == 12
    assert answers[0].headers["ratelimit-policy"].startswith('"requests";q=12') and "hello" in answers[0].text
    assert answers[-1].status_code == 429 and int(answers[-1].headers["retry-after"]) > 0


def test_a_denial_says_why_and_when(apps: list[str], regions: Regions, customer: str) -> None:
    eventually(lambda: regions.check("app", customer, 12)["allowed"])
    denial = HTTP.get(f"{apps[0]}/app/a", headers={"x-customer": customer})
    assert denial.headers.get("content-type") == "application/problem+json"
    why = {"title": "Too Many Requests", "status": 429, "detail": "a limit is used up"}
    assert denial.json() == why | {"retry_after": int(denial.headers["retry-after"])}
    assert HTTP.head(f"{apps[0]}/app/a", headers={"x-customer": customer}).status_code == 429


def test_a_denial_names_a_limit_whose_policy_explains(apps: list[str], regions: Regions, customer: str) -> None:
    denial = HTTP.get(f"{apps[0]}/explained/a", headers={"x-customer": customer})
    detail = "the request needs €0.01 of the limit `allowance`, which has €0.00 left"
    why = {"detail": detail, "policy": "allowance", "cost": 1, "remaining": 0}
    assert denial.json() == {"title": "Too Many Requests", "status": 429} | why


def test_a_denial_says_that_an_account_is_suspended(apps: list[str], regions: Regions, customer: str) -> None:
    HTTP.put(f"{regions.admins[0]}/v1/customers/{customer}", json={"suspended": True}).raise_for_status()
    eventually(lambda: not regions.check("app", customer, 1)["allowed"])
    denial = HTTP.get(f"{apps[0]}/app/a", headers={"x-customer": customer})
    assert denial.json() == {"title": "Too Many Requests", "status": 429, "detail": "the account is suspended"}


def test_a_denial_without_a_decision_hides_its_cause(apps: list[str], regions: Regions, customer: str) -> None:
    regions.links[0].losses = 1000
    denial = HTTP.get(f"{apps[0]}/crowd/a", headers={"x-customer": customer})
    assert denial.json() == {"title": "Service Unavailable", "status": 503, "detail": "the limits cannot be checked"}


def test_a_hook_answers_denials(apps: list[str], regions: Regions, customer: str) -> None:
    assert "hello" in HTTP.get(f"{apps[0]}/hooked/a", headers={"x-customer": customer}).text
    eventually(lambda: regions.check("app", customer, 11)["allowed"])
    denial = HTTP.get(f"{apps[0]}/hooked/a", headers={"x-customer": customer})
    assert (denial.status_code, denial.text) == (402, "GET needs more requests")
    assert int(denial.headers["retry-after"]) > 0 and denial.headers["x-ratelimit-remaining"] == "0"


@pytest.mark.parametrize(("spent", "status", "tighter"), [(0, 200, "outer"), (150, 200, "inner"), (200, 429, "inner")])
def test_two_limits_give_the_headers_of_the_tighter(
    apps: list[str], regions: Regions, customer: str, spent: int, status: int, tighter: str
) -> None:
    assert regions.check("inner", customer, spent)["allowed"]
    answer = HTTP.get(f"{apps[0]}/twice/a", headers={"x-customer": customer})
    limit = regions.check(tighter, customer, 0)["limits"][0]
    assert answer.status_code == status and f'"{tighter}"' in answer.headers["ratelimit"]
    for name in "limit", "remaining":
        assert answer.headers.get_list(f"x-ratelimit-{name}") == [str(limit[name])]
    assert len(answer.headers.get_list("x-ratelimit-reset")) == 1


def test_a_denial_is_tighter_than_a_last_token(apps: list[str], regions: Regions, customer: str) -> None:
    assert regions.check("outer", customer, 99)["allowed"] and regions.check("inner", customer, 200)["allowed"]
    denial = HTTP.get(f"{apps[0]}/twice/a", headers={"x-customer": customer})
    assert denial.headers["x-ratelimit-limit"] == str(regions.check("inner", customer, 0)["limits"][0]["limit"])


def test_only_failures_are_refunded(apps: list[str], regions: Regions, customer: str) -> None:
    paths = ["answers?status=200", "answers?status=499", "answers?status=500", "answers?status=503", "fails"]
    answers = [HTTP.get(f"{apps[0]}/sold/{path}", headers={"x-customer": customer}) for path in paths]
    assert [answer.status_code for answer in answers] == [200, 499, 500, 503, 500]
    # Each acquires and releases, and three settle.
    eventually(lambda: regions.links[0].calls >= 13 and regions.sold(customer) == [2, 2])
    assert regions.links[0].calls == 13


def stays_charged(regions: Regions, customer: str) -> None:
    """The handler goes on for up to a second after its caller has left."""
    time.sleep(1.5)
    eventually(lambda: regions.links[0].calls >= 2)
    assert (regions.sold(customer), regions.links[0].calls) == ([1, 1], 2)


def test_a_failure_after_its_caller_has_left_is_billed(apps: list[str], regions: Regions, customer: str) -> None:
    with calling(f"{apps[0]}/sold/answers?status=500&ms=1000", f"x-customer: {customer}"):
        eventually(lambda: regions.sold(customer) == [1, 1])
    stays_charged(regions, customer)


def test_a_stream_that_fails_when_its_caller_leaves_is_billed(apps: list[str], regions: Regions, customer: str) -> None:
    with calling(f"{apps[0]}/sold/fails-late", f"x-customer: {customer}") as caller:
        read_until(caller, b"more")
    stays_charged(regions, customer)


def test_a_cancelled_upload_is_billed(apps: list[str], regions: Regions, customer: str) -> None:
    with calling(f"{apps[0]}/sold/upload", f"x-customer: {customer}", "content-length: 900", method="POST", body="a"):
        eventually(lambda: regions.sold(customer) == [1, 1])
    stays_charged(regions, customer)


@pytest.mark.parametrize(("path", "billed"), [("stacked", 3), ("stacked-plainly", 20)])
def test_what_a_later_limit_denies_is_refunded_on_request(
    apps: list[str], regions: Regions, customer: str, path: str, billed: int
) -> None:
    answers = [HTTP.get(f"{apps[0]}/{path}/a", headers={"x-customer": customer}) for _ in range(20)]
    assert [answer.status_code for answer in answers] == [200] * 3 + [429] * 17
    eventually(lambda: regions.sold(customer) == [billed, billed])


def test_two_limits_never_mix_their_headers(apps: list[str], regions: Regions, customer: str) -> None:
    assert regions.check("three", customer, 3)["allowed"]
    regions.links[0].hides = b"x-ratelimit-remaining"
    denial = HTTP.get(f"{apps[0]}/apart/a", headers={"x-customer": customer})
    assert (denial.status_code, denial.headers["x-ratelimit-limit"]) == (429, "9")
    assert "x-ratelimit-remaining" not in denial.headers


@pytest.mark.parametrize(("path", "calls"), [("sold/answers?status=500&settles=1", 4), ("slots/fails", 2)])
def test_a_failure_stays_charged_if_it_was_settled_or_by_default(
    apps: list[str], regions: Regions, customer: str, path: str, calls: int
) -> None:
    assert HTTP.get(f"{apps[0]}/{path}", headers={"x-customer": customer}).status_code == 500
    eventually(lambda: regions.links[0].calls == calls)
    assert HTTP.get(apps[0]).is_success
    assert regions.check(path.partition("/")[0], customer, 0)["limits"][1]["used"] == 1


def test_lost_answers_charge_once_and_leak_no_permit(apps: list[str], regions: Regions, customer: str) -> None:
    regions.links[0].losses = 2
    answer = HTTP.get(f"{apps[0]}/slots/a", headers={"x-customer": customer})
    assert answer.status_code == 200 and "ratelimit" in answer.headers and regions.links[0].losses == 0
    eventually(lambda: regions.used("calls", customer) > 0)
    assert regions.used("calls", customer) == 1
    eventually(lambda: regions.has_permit(customer))


def test_a_stream_holds_its_permit_until_its_caller_leaves(apps: list[str], regions: Regions, customer: str) -> None:
    headers = {"x-customer": customer}
    with HTTP.stream("GET", f"{apps[1]}/slots/stream", headers=headers) as stream:
        lines = stream.iter_lines()
        assert [next(lines) for _ in range(3)] == ["more"] * 3
        assert HTTP.get(f"{apps[2]}/slots/a", headers=headers).status_code == 429
    eventually(lambda: regions.has_permit(customer))


def test_a_caller_that_leaves_before_the_decision_leaks_no_permit(
    apps: list[str], regions: Regions, customer: str
) -> None:
    regions.links[0].delay = 0.7
    with suppress(httpx.TimeoutException):
        HTTP.get(f"{apps[0]}/slots/stream", headers={"x-customer": customer}, timeout=0.2)
    eventually(lambda: regions.used("calls", customer) == 1)
    eventually(lambda: regions.has_permit(customer))


@pytest.mark.parametrize(("method", "path"), [("GET", "fails"), ("HEAD", "a")])
def test_an_answer_without_a_body_leaks_no_permit(
    apps: list[str], regions: Regions, customer: str, method: str, path: str
) -> None:
    assert HTTP.request(method, f"{apps[0]}/slots/{path}", headers={"x-customer": customer}).status_code != 429
    eventually(lambda: regions.has_permit(customer))


def test_only_an_absent_region_fails_open(apps: list[str], regions: Regions, customer: str) -> None:
    assert HTTP.get(f"{apps[0]}/app/huge", headers={"x-customer": customer}).status_code == 500
    regions.links[0].losses = 1000
    answer = HTTP.get(f"{apps[0]}/app/a", headers={"x-customer": customer})
    assert answer.status_code == 200 and "ratelimit" not in answer.headers


def test_a_hundred_callers_are_counted_in_the_second_choice(apps: list[str], regions: Regions, customer: str) -> None:
    served = crowd(lambda _: "hello" in HTTP.get(f"{apps[0]}/crowd/a", headers={"x-customer": customer}).text, 300)
    assert served == 300
    eventually(lambda: regions.used("crowd", customer) == served and regions.seats_taken(customer) == 0)


def test_pipelined_requests_leak_no_permit(apps: list[str], regions: Regions, customer: str) -> None:
    with socket.create_connection(("127.0.0.1", httpx.URL(apps[0]).port)) as caller:
        caller.sendall(f"GET /crowd/stream HTTP/1.1\r\nhost: a\r\nx-customer: {customer}\r\n\r\n".encode() * 3)
        eventually(lambda: 0 < regions.used("crowd", customer) == regions.seats_taken(customer))
    eventually(lambda: regions.seats_taken(customer) == 0)


def test_a_redirect_without_a_body_has_the_headers(apps: list[str], regions: Regions, customer: str) -> None:
    answer = HTTP.get(f"{apps[0]}/app/redirect", headers={"x-customer": customer})
    assert answer.is_redirect and "ratelimit" in answer.headers


def test_a_worker_releases_its_permits(regions: Regions, customer: str) -> None:
    address, query = f"127.0.0.1:{free_ports()}", {"url": regions.urls[0], "customer": customer}
    workerd = next(NODE_APPS.glob("node_modules/@cloudflare/workerd-*/bin/workerd"))
    with running([workerd, "serve", "worker.capnp", f"--socket-addr=http={address}"], cwd=NODE_APPS):
        eventually(lambda: HTTP.get(f"http://{address}/", params=query).text == "hello")
        eventually(lambda: regions.seats_taken(customer) == 0)
        forged = {"cf-connecting-ip": "2001:db8::1", "x-forwarded-for": "9.9.9.9"}
        assert HTTP.get(f"http://{address}/ip", params=query, headers=forged).text == "2001:db8::/64"
        eventually(lambda: regions.seats_taken(customer) == 0)
        with HTTP.stream("GET", f"http://{address}/stream", params=query) as stream:
            lines = stream.iter_lines()
            assert next(lines) == "more" and regions.seats_taken(customer) == 1
        eventually(lambda: regions.seats_taken(customer) == 0)


def test_the_package_loads_as_commonjs(regions: Regions) -> None:
    # Like Jest, Node.js cannot require a module with this flag.
    command = ["node", "--no-experimental-require-module", NODE_APPS / "required.cjs"]
    output = subprocess.check_output(command, env=os.environ | {"QUORATE_URL": regions.urls[0]}, timeout=60)
    assert output == b"200 function function\n"


@pytest.mark.parametrize("domain", ["sold", "unknown"])
def test_an_unreleased_permit_lets_node_exit(regions: Regions, domain: str) -> None:
    command = ["node", NODE_APPS / "unreleased.js", domain]
    output = subprocess.check_output(command, env=os.environ | {"QUORATE_URL": regions.urls[0]}, timeout=60)
    assert output == b"true string\n"


@pytest.mark.parametrize("tests", ["client", "metering", "ending", "sharing", "websockets"])
def test_the_typescript_client(regions: Regions, tests: str) -> None:
    environment = os.environ | {"QUORATE_URL": regions.urls[0], "SECOND_URL": regions.urls[1], "DEAD_URL": DEAD_URL}
    subprocess.run(["node", "--test", NODE_APPS / f"{tests}.test.js"], env=environment, check=True, timeout=120)
