"""Two real LiteLLM proxies, each in front of a region. Their bills are compared with the provider's ledger."""

import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import pairwise
from pathlib import Path

import httpx
import openai
import pytest
import websockets.sync.client
from both_clients import by_hand
from litellm_cases import APIS, CASES, CHAT, IS_NEW, OWN_ANTHROPIC, OWN_OPENAI, RESPONSES, ROUTED, TEXT, UNTOLD, Case
from processes import HTTP, eventually, free_ports
from provider import PATIENCE, WORDS, Provider
from provider_formats import WORD, Json
from support import DEAD_URL, HERE, Regions

#: The users for whom a second hook counts too.
TWICE = ("house", "strict", "patient", "linked")


@dataclass
class Proxy:
    url: str
    process: subprocess.Popen[bytes]
    log: Path
    provider: Provider
    regions: Regions

    def call(self, case: Case, account: str) -> int:
        return case.call(self.url, self.provider, account)

    def send(self, path: str, body: Json | None, account: str) -> httpx.Response:
        method, headers = "POST" if body else "GET", {"authorization": f"Bearer sk-{account}"}
        return HTTP.request(method, self.url + path, json=body, headers=headers, timeout=PATIENCE)

    def rows(self, policy: str, account: str) -> dict[str, int]:
        """By model."""
        query = {"policy": policy, "customer": account}
        rows = HTTP.get(f"{self.regions.admins[0]}/v1/usage", params=query).json()["usage"]
        return {row["values"]["model"]: row["used"] for row in rows if row["used"]}

    def micros(self, account: str) -> int:
        return self.regions.used("dollar", account)

    def bills_what_was_served(self, account: str, answers: int = 1, policy: str = "dollar") -> None:
        def is_right() -> bool:
            difference = abs(self.regions.used(policy, account) - self.provider.served(account)[1])
            return len(self.provider.ledger[account]) == answers and difference <= answers / 2

        with suppress(AssertionError):
            eventually(is_right, 60)
        assert is_right(), (self.regions.used(policy, account), self.provider.served(account))

    def warnings(self, text: str) -> int:
        return self.log.read_text().count(f"LiteLLM has no price for {text}")


@pytest.fixture(scope="module")
def proxies(cluster: Regions, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Proxy]]:
    provider, folder = Provider(), tmp_path_factory.mktemp("litellm")
    variables = provider.environment() | {"DEAD_URL": DEAD_URL}
    with ExitStack() as stack:
        started = []
        for link, region in zip(cluster.links[:2], cluster.urls, strict=False):
            port, serve = str(free_ports()), "import litellm; litellm.run_server()"
            command = [sys.executable, "-c", serve, "--config", "litellm.yaml", "--host", "127.0.0.1", "--port", port]
            environment = variables | {"QUORATE_URL": link.url, "REGION_URL": region}
            with (folder / port).open("w") as log:
                process = subprocess.Popen(command, env=environment, cwd=HERE / "apps", stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)
            started.append(Proxy(f"http://127.0.0.1:{port}", process, folder / port, provider, cluster))
        for one in started:
            eventually(lambda one=one: one.process.poll() or HTTP.get(f"{one.url}/health/liveliness").is_success, 600)
            assert one.process.poll() is None, one.log.read_text()
        yield started


@pytest.fixture
def proxy(proxies: list[Proxy], regions: Regions) -> Proxy:
    return proxies[0]


def fault_of(proxy: Proxy, name: str) -> str | None:
    """How the books of one of `CASES` differ from the provider's."""
    case, answers = CASES[name], len(proxy.provider.ledger[name])
    if not answers and case.status == 200:
        return "nothing was served"
    (tokens, micros), metered = proxy.provider.served(name), proxy.rows("by-model", name)
    bills = [proxy.regions.used(policy, name) for policy in ["dollar", "second"][: 1 + name.startswith(TWICE)]]
    # Each answer is rounded to a millionth of a dollar.
    is_right = all(abs(bill - micros) <= max(case.tolerance * micros, answers * 0.501) for bill in bills)
    is_right &= abs(sum(metered.values()) - tokens) <= case.tolerance * tokens
    is_right &= set(metered) == set((case.answered or [case.model]) if answers else [])
    asked = proxy.rows("asked", name)
    is_right &= sum(asked.values()) == 1 and (not answers or set(asked) <= set(metered))
    return None if is_right else f"served {tokens} tokens for {micros}; billed {bills}, {metered}, {asked}"


@pytest.fixture(scope="module")
def outcomes(proxies: list[Proxy], request: pytest.FixtureRequest) -> dict[str, tuple[int, str | None]]:
    """The status and the fault of each case that is selected, or else of all. They run side by side on both proxies."""
    selected = {item.name for item in request.session.items}
    names = [name for name in CASES if f"{test_a_call_is_billed_what_was_served.__name__}[{name}]" in selected]
    names = names or list(CASES)

    def call(number: int, name: str) -> int:
        # On a busy machine a region may not get a strict budget's tokens in time. That denial charges nothing.
        statuses = (proxies[number % 2].call(CASES[name], name) for _ in range(5))
        return next((status for status in statuses if status != 429), 429)

    with ThreadPoolExecutor(12) as threads:
        statuses = list(threads.map(call, range(len(names)), names))
    wrong = list(names)

    def are_right() -> bool:
        wrong[:] = [name for name in wrong if fault_of(proxies[0], name)]
        return not wrong

    with suppress(AssertionError):
        eventually(are_right, 60)
    # A late log must not change a bill that was right.
    time.sleep(2)
    return {name: (status, fault_of(proxies[0], name)) for name, status in zip(names, statuses, strict=True)}


@pytest.mark.parametrize("name", CASES)
def test_a_call_is_billed_what_was_served(outcomes: dict[str, tuple[int, str | None]], name: str) -> None:
    assert outcomes[name] == (CASES[name].status, None)


def test_the_provider_sees_nothing_of_the_hook(outcomes: object, proxy: Proxy) -> None:
    assert not [request for request in proxy.provider.requests if "quorate" in request]


def test_billed_calls_leave_no_complaint_in_the_log(outcomes: object, proxies: list[Proxy]) -> None:
    lines = [line for proxy in proxies for line in proxy.log.read_text().splitlines()]
    # LiteLLM 1.117 drops a future of its own when a stream is closed early.
    dropped = [cause for line, cause in pairwise(lines) if "never retrieved" in line and "Rust execution" not in cause]
    assert not dropped and not [line for line in lines if "cannot bill" in line]


def test_a_budget_holds_against_many_callers_at_once(proxies: list[Proxy], regions: Regions, customer: str) -> None:
    # Each may cost $0.31 and does cost $0.25, of a budget of $1. Half of them reach that model only as a fallback.
    cases = [Case(CHAT, model, "Think Hold") for model in ("dear", "dear", "flaky", "flaky")] * 5
    provider = proxies[0].provider
    with ThreadPoolExecutor(20) as threads:
        calls = [threads.submit(proxies[number % 2].call, case, customer) for number, case in enumerate(cases)]
        eventually(lambda: sum(call.done() for call in calls) + provider.begun.count(customer) == 20, PATIENCE)
        provider.resume(customer)
    statuses = [call.result() for call in calls]
    assert set(statuses) == {200, 429} and statuses.count(200) <= 3
    proxies[0].bills_what_was_served(customer, statuses.count(200))


#: A call, and less than the least that it may cost.
DEAR = {
    "chat": (Case(CHAT, "dear"), 300_000),
    "alias": (Case(CHAT, "nickname"), 300_000),
    "wildcard": (Case(CHAT, "any/gpt-4o"), 40_000),
    "own-route": (APIS["own-anthropic"], 60_000),
    "own-vllm": (APIS["own-vllm"], 8000),
    "fallback": (Case(CHAT, "cheap", fields={"fallbacks": ["dear"]}), 300_000),
    "nested": (Case(CHAT, "cheap", fields={"fallbacks": [{"model": "cheap", "fallbacks": ["dear"]}]}), 300_000),
    "tier": (Case(CHAT, "gpt", fields={"service_tier": "priority"}), 60_000),
    "cache": (replace(APIS["own-anthropic"], fields={"max_tokens": 1, "cache_control": {"type": "ephemeral"}}), 1500),
    "image": (Case("/v1/images/generations", "image", fields={"n": 2}), 300_000),
    "speech": (Case("/v1/audio/speech", "speech", fields={"input": "a" * 1000, "voice": "alloy"}), 15_000),
}


@pytest.mark.parametrize("name", DEAR)
def test_a_small_budget_takes_a_cheap_call_and_no_dear_one(proxy: Proxy, customer: str, name: str) -> None:
    case, left = DEAR[name]
    spent = {"domain": "money", "attributes": {"customer": customer}, "costs": {"usd_micros": 1_000_000 - left}}
    eventually(lambda: HTTP.post(f"{proxy.regions.urls[0]}/v1/check", json=spent).is_success)
    denial = proxy.send(case.path, case.body(customer) | case.fields, customer)
    assert denial.status_code == 429 and "a limit is used up" in denial.text
    # LiteLLM drops the headers of a denial on some routes.
    assert "retry-after" in denial.headers or case.path != CHAT
    answer = proxy.send(CHAT, Case(CHAT, "cheap").body(customer) | {"max_tokens": 1000}, customer)
    assert answer.is_success and "ratelimit" in answer.headers


#: A call, and the tokens of its second answer. LiteLLM breaks off a chat from its cache that keeps repeating a word.
REPEATED = {
    "whole": (Case(CHAT, "gpt"), 3612),
    "stream": (Case(RESPONSES, "gpt", stream=True), 3612),
    "broken": (Case(CHAT, "gpt", stream=True, tolerance=0.05), 514),
}


@pytest.mark.parametrize("name", REPEATED)
def test_an_answer_from_the_proxys_cache_costs_no_money(proxy: Proxy, name: str) -> None:
    # The prompt names the customer, so a random name would change its tokens.
    (case, tokens), customer = REPEATED[name], f"cached-{name}"
    for total in 3612, 3612 + tokens:
        assert proxy.call(replace(case, fields={"cache": {"use-cache": True}}), customer) == 200
        rows = {"gpt": pytest.approx(total, abs=case.tolerance * tokens)}
        eventually(lambda rows=rows: proxy.rows("by-model", customer) == rows)
    proxy.bills_what_was_served(customer)


def test_speech_is_billed_by_its_characters(proxy: Proxy, customer: str) -> None:
    body = {"model": "speech", "input": "a " * 500, "voice": "alloy"}
    assert proxy.send("/v1/audio/speech", body, customer).is_success
    # $15 for a million. The oldest LiteLLM does not count spaces, which the estimate does.
    eventually(lambda: proxy.micros(customer) == (15_000 if IS_NEW else 7500))


def test_a_budget_that_is_used_up_denies_a_call_of_unknown_cost(proxy: Proxy, customer: str) -> None:
    def transcribe() -> int:
        form = {"data": {"model": "listen"}, "files": {"file": ("a.wav", b"sound")}, "timeout": PATIENCE}
        key = {"authorization": f"Bearer sk-{customer}"}
        return HTTP.post(f"{proxy.url}/v1/audio/transcriptions", headers=key, **form).status_code

    assert transcribe() == 200
    # 90 seconds, at $0.006 a minute.
    eventually(lambda: proxy.micros(customer) == 9000)
    rest = {"domain": "money", "attributes": {"customer": customer}, "costs": {"usd_micros": 991_000}}
    eventually(lambda: HTTP.post(f"{proxy.regions.urls[0]}/v1/check", json=rest).is_success)
    assert transcribe() == 429


UNPRICED = [Case(CHAT, "unpriced"), Case(CHAT, "unpriced", stream=True), Case(OWN_OPENAI, "homemade")]


def test_a_model_without_a_price_is_refused_under_a_budget(proxy: Proxy, customer: str) -> None:
    cases = [*UNPRICED, Case(CHAT, "broken,cheap", fields={"fallbacks": ["unpriced"]}), Case(CHAT, "made-up")]
    answers = [proxy.send(case.path, case.body(customer) | case.fields, customer) for case in cases]
    assert [answer.status_code for answer in answers] == [403] * 5 and "'unpriced' has no price" in answers[0].text
    assert customer not in proxy.provider.begun and proxy.call(Case(CHAT, "gift"), customer) == 200
    eventually(lambda: proxy.rows("by-model", customer) == {"gift": 3612})
    assert proxy.rows("asked", customer) == {"gift": 1}
    assert [proxy.warnings(f"the model '{name}'") for name in ("unpriced", "homemade", "gift")] == [1, 1, 0]


def test_an_uncounted_model_cannot_fall_back_on_one_without_a_price(proxy: Proxy, customer: str) -> None:
    assert proxy.call(Case(CHAT, "broken", fields={"fallbacks": ["unpriced"]}), f"strict-apart-{customer}") == 403


def test_a_limit_of_tokens_alone_needs_no_price(proxy: Proxy, customer: str) -> None:
    account = f"tokens-apart-{customer}"
    assert [proxy.call(case, account) for case in [*UNPRICED, Case(CHAT, "cheap")]] == [200] * 4
    eventually(lambda: proxy.regions.used("metered", account) == 4 * 3612)


@pytest.mark.parametrize("hook", ["gratis", "staff"])
def test_a_price_of_0_or_an_exemption_admits_any_model(proxy: Proxy, customer: str, hook: str) -> None:
    assert [proxy.call(case, f"{hook}-apart-{customer}") for case in UNPRICED] == [200] * 3


def test_a_model_without_a_price_gets_the_hooks_own(proxy: Proxy, customer: str) -> None:
    assert [proxy.call(case, f"house-apart-{customer}") for case in UNPRICED] == [200] * 3
    proxy.bills_what_was_served(f"house-apart-{customer}", 3, "second")


@pytest.mark.parametrize("model", ["cheap", "unpriced"])
def test_a_policy_with_another_cost_never_fails_open(proxy: Proxy, customer: str, model: str) -> None:
    account = f"misnamed-apart-{customer}"
    answer = proxy.send(CHAT, Case(CHAT, model).body(account), account)
    assert answer.status_code == 500 and "words" not in answer.text and account not in proxy.provider.begun
    assert "The hook sends only the costs" in proxy.log.read_text()


BATCH = {"input_file_id": "file-1", "endpoint": CHAT, "completion_window": "24h"}


@pytest.mark.parametrize("start", ["", "tokens-apart-"])
def test_a_batch_is_refused_where_a_cost_is_counted(proxy: Proxy, customer: str, start: str) -> None:
    account = start + customer
    assert "batches cannot be billed" in proxy.send(f"{OWN_ANTHROPIC}/batches", BATCH, account).text
    for path in "/v1/batches", f"{OWN_ANTHROPIC}/batches":
        assert not proxy.send(path, BATCH, account).is_success and proxy.send(path, None, account).is_success
    assert "cannot bill batches" in proxy.log.read_text()


def test_batches_can_be_allowed_but_not_models_without_a_price(proxy: Proxy, customer: str) -> None:
    account = f"lenient-apart-{customer}"
    assert proxy.send("/v1/batches", BATCH, account).is_success and proxy.call(UNPRICED[0], account) == 403


UNHOOKED = ["/threads/a/runs", "/rag/ingest", "/usage/ai/chat", "/policy/templates/suggest"]


@pytest.mark.parametrize("path", [*UNHOOKED, "/v1/live/sessions", "/openai/v1/live/sessions"])
def test_a_route_without_hooks_is_refused(proxy: Proxy, customer: str, path: str) -> None:
    answer = proxy.send(path, {"assistant_id": "a", "custom_llm_provider": "openai"}, customer)
    assert answer.status_code == 403 and "cannot be billed" in answer.text


def test_a_route_that_a_later_litellm_adds_is_refused(proxy: Proxy, customer: str) -> None:
    answer = proxy.send("/v1/novelty", {"model": "gpt"}, customer)
    assert answer.status_code == 403 and "routes that the hook does not know" in answer.text
    assert "The first came to '/v1/novelty'" in proxy.log.read_text()
    with pytest.raises(websockets.InvalidStatus, match="403"):
        websockets.sync.client.connect(f"ws{proxy.url[4:]}/v1/novelty", proxy=None, open_timeout=PATIENCE).close()


def test_the_operators_own_route_is_not_refused(proxy: Proxy, customer: str) -> None:
    assert proxy.send("/v1/configured", {"text": "Hi"}, customer).is_success


def test_the_hook_knows_the_routes_of_this_litellm(proxy: Proxy) -> None:
    command = [sys.executable, HERE / "apps/litellm_refusals.py"]
    unknown = subprocess.check_output(command, env=proxy.provider.environment(), text=True).splitlines()
    assert set(unknown) == {f"WEBSOCKET {start}/realtime/translations" for start in ("", "/v1") if IS_NEW}


SESSIONS = [f"{start}/v1/realtime/client_secrets" for start in ("", "/openai_passthrough")]
SESSIONS += [f"/openai_passthrough/v1/{end}" for end in ("realtime/translations/client_secrets", "live/sessions")]
SESSIONS += ["/v1/realtime/translations/client_secrets"] * IS_NEW


@pytest.mark.parametrize("path", SESSIONS)
def test_a_session_that_goes_straight_to_the_provider_is_refused(proxy: Proxy, customer: str, path: str) -> None:
    answer = proxy.send(path, {"model": "gpt", "expires_after": {"anchor": "created_at", "seconds": 60}}, customer)
    assert answer.status_code == 403 and "direct realtime sessions cannot be billed" in answer.text


def test_a_session_is_refused_without_a_body_too(proxy: Proxy, customer: str) -> None:
    url, key = f"{proxy.url}/openai_passthrough/v1/realtime/client_secrets", {"authorization": f"Bearer sk-{customer}"}
    assert HTTP.post(url, json={}, headers=key, timeout=PATIENCE).status_code == 403


def test_the_hook_names_no_raw_key_and_refuses_an_old_litellm(proxy: Proxy) -> None:
    code = f"""
from litellm.proxy._types import UserAPIKeyAuth
from quorate import AsyncClient, litellm
print(*(litellm.by_owner(UserAPIKeyAuth(api_key=key), {{}})["customer"] for key in ("secret", "sk-secret")))
litellm.version = lambda _: "1.107.3"
litellm.QuorateHook(AsyncClient({DEAD_URL!r}, on_failure="closed"), domain="llm")
"""
    environment = proxy.provider.environment()
    run = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    assert run.stdout.split() == [sha256(key).hexdigest() for key in (b"secret", b"sk-secret")]
    assert "LiteLLM 1.107.3 miscounts some streams" in run.stderr


def test_what_uses_no_model_costs_nothing(proxy: Proxy, customer: str) -> None:
    stored = proxy.send(RESPONSES, Case(RESPONSES, "gpt").body(customer), customer).json()["id"]
    for path in f"{RESPONSES}/{stored}", f"/openai_passthrough{RESPONSES}/resp_1":
        assert proxy.send(path, None, customer).json()["usage"]["total_tokens"] == 150
    calls = {
        f"{OWN_ANTHROPIC}/count_tokens": {"model": "claude-sonnet-4-5", "messages": [{"content": "Hi"}]},
        "/v1/moderations": {"model": "moderate", "input": "Hi"},
    }
    for path, body in (calls | dict.fromkeys(["/anthropic/v1/models", "/v1/files", "/v1/batches"])).items():
        assert proxy.send(path, body, customer).is_success
    # Once a later call is in the books, no change means more than "not yet".
    proxy.call(Case(CHAT, "cheap"), customer)
    proxy.bills_what_was_served(customer, 2)
    assert proxy.rows("by-model", customer) == {"gpt": 3612, "cheap": 3612}


BACKGROUND = {"background": True}
UNSEEN = {
    "background": Case(RESPONSES, "gpt", fields=BACKGROUND),
    "background-stream": Case(RESPONSES, "gpt", stream=True, fields=BACKGROUND),
    "background-nested": Case(RESPONSES, "gpt", fields={"extra_body": BACKGROUND}),
    "background-own": Case(f"/openai_passthrough{RESPONSES}", "gpt-4o", fields=BACKGROUND),
    "background-fallback": Case(RESPONSES, "broken", fields={"fallbacks": [{"model": "gpt"} | BACKGROUND]}),
    "background-rule": Case(RESPONSES, "broken", fields={"fallbacks": [{"broken": [{"model": "gpt"} | BACKGROUND]}]}),
    "several-streams": Case(CHAT, "cheap,dear", stream=True),
}


@pytest.mark.parametrize("name", UNSEEN)
def test_a_call_that_would_never_tell_its_usage_is_refused(proxy: Proxy, customer: str, name: str) -> None:
    # This hook does not count the model `broken`.
    case, account = UNSEEN[name], f"strict-apart-{customer}"
    answer = proxy.send(case.path, case.body(account) | case.fields, account)
    assert answer.status_code == 403 and "cannot be billed" in answer.text and account not in proxy.provider.begun


def test_the_background_of_a_picture_is_not_refused(proxy: Proxy, customer: str) -> None:
    assert proxy.call(Case("/v1/images/generations", "image", "", fields={"background": "opaque"}), customer) == 200
    proxy.bills_what_was_served(customer)


def left_to_lapse(proxy: Proxy, account: str) -> dict[str, int]:
    """The costs of a call that has ended, and whose estimate is still open."""

    def is_held() -> bool:
        rows = HTTP.get(f"{proxy.regions.admins[0]}/v1/usage", params={"customer": account}).json()["usage"]
        return any(row["used"] == row["held"] > 0 for row in rows if row["policy"] in ("dollar", "second"))

    eventually(lambda: HTTP.get(f"{proxy.url}/has-ended/{account}").json(), PATIENCE)
    eventually(is_held, 60)
    return cost_so_far(proxy, account)


@pytest.mark.parametrize("name", UNTOLD)
def test_an_estimate_is_left_to_lapse_if_nothing_tells_the_usage(proxy: Proxy, customer: str, name: str) -> None:
    assert proxy.call(UNTOLD[name], customer) == 200
    known = left_to_lapse(proxy, customer)
    # The provider has read 412 tokens.
    assert 200 < known["tokens"] <= 412 and 0 < known["usd_micros"] <= 412 * 2
    assert f"calls to {UNTOLD[name].model!r} end without their usage" in proxy.log.read_text()


def test_an_allowed_call_in_the_background_is_left_to_lapse_at_nothing(proxy: Proxy, customer: str) -> None:
    account = f"lenient-apart-{customer}"
    assert proxy.call(UNSEEN["background"], account) == 200
    assert left_to_lapse(proxy, account) == {"tokens": 0, "usd_micros": 0}


@pytest.mark.parametrize("case", [Case(CHAT, "gpt"), Case(TEXT, "gpt"), APIS["own-openai"]])
def test_a_caller_sees_the_usage_of_a_stream_only_if_it_asks(proxy: Proxy, customer: str, case: Case) -> None:
    def chunks(**fields: object) -> list[Json]:
        text = proxy.send(case.path, replace(case, stream=True).body(customer) | fields, customer).text
        assert text.count(WORD) == WORDS and text.endswith("[DONE]\n\n")
        return [json.loads(line[5:]) for line in text.splitlines() if line.startswith("data: {")]

    assert all(chunk["choices"] and not chunk.get("usage") for chunk in chunks())
    assert chunks(stream_options={"include_usage": True})[-1]["usage"]["total_tokens"] == 3612


def cost_so_far(proxy: Proxy, account: str) -> dict[str, int]:
    """What Quorate would bill if the proxy died."""
    return dict(HTTP.get(f"{proxy.url}/cost-so-far/{account}").json())


@pytest.mark.parametrize("name", [name for name in APIS if f"{name}-left-early" not in UNTOLD])
def test_a_running_stream_tells_its_cost_and_never_too_much(proxy: Proxy, customer: str, name: str) -> None:
    with replace(APIS[name], words="Cached Pause", stream=True).open(proxy.url, customer) as answer:
        # The provider has read 412 tokens and written 100. Half of either alone is less than this.
        eventually(lambda: cost_so_far(proxy, customer)["tokens"] >= 245, PATIENCE)
        told = cost_so_far(proxy, customer)
        proxy.provider.resume(customer)
        answer.read()
    proxy.bills_what_was_served(customer)
    (served,) = proxy.provider.ledger[customer]
    served.words = WORDS // 2
    tokens, micros = proxy.provider.served(customer)
    assert told["tokens"] <= tokens and micros / 5 < told["usd_micros"] <= micros


@pytest.mark.parametrize("case", [Case(CHAT, "dear", "Hold"), Case(CHAT, "gpt", "Late", stream=True)])
def test_a_call_has_cost_nothing_before_the_provider_answers(proxy: Proxy, customer: str, case: Case) -> None:
    with ThreadPoolExecutor(1) as threads:
        answer = threads.submit(proxy.send, case.path, case.body(customer), customer)
        eventually(lambda: customer in proxy.provider.begun, PATIENCE)
        # Once a later stream has told its cost, no cost means more than "not yet".
        with Case(CHAT, "gpt", "Pause", stream=True).open(proxy.url, later := f"later-{customer}"):
            eventually(lambda: cost_so_far(proxy, later)["tokens"], PATIENCE)
        told = cost_so_far(proxy, customer)
        proxy.provider.resume(customer)
    assert answer.result().is_success and told == {"tokens": 0, "usd_micros": 0}


def test_a_websocket_is_billed_each_turn(proxy: Proxy, customer: str) -> None:
    url, key = f"ws{proxy.url[4:]}{RESPONSES}?model=dear", {"authorization": f"Bearer sk-{customer}"}
    with websockets.sync.client.connect(url, additional_headers=key, proxy=None, open_timeout=PATIENCE) as socket:
        for _ in range(2):
            socket.send(json.dumps({"type": "response.create"} | Case(RESPONSES, "dear").body(customer)))
            while json.loads(socket.recv(PATIENCE))["type"] != "response.completed":
                pass
        # The estimate is $0.31, and stays until the socket closes.
        eventually(lambda: proxy.micros(customer) > 300_000 + 2 * 242_130)
    proxy.bills_what_was_served(customer, 2)


def hang_up(answer: openai.APIResponse[object], provider: Provider, account: str) -> None:
    answer.close()


def read_on(answer: openai.APIResponse[object], provider: Provider, account: str) -> None:
    provider.resume(account)
    assert b"[DONE]" in answer.read()


@pytest.mark.parametrize("end", [hang_up, read_on])
def test_a_stream_holds_its_permit_until_it_ends(
    proxies: list[Proxy], regions: Regions, customer: str, end: Callable[..., None]
) -> None:
    account, other = f"linked-{customer}", Case(CHAT, "single", "")
    with Case(CHAT, "single", "Pause", stream=True).open(proxies[0].url, account) as answer:
        assert proxies[0].call(other, account) == 429
        end(answer, proxies[0].provider, account)
    eventually(lambda: proxies[1].call(other, account) == 200)


def test_a_call_is_billed_once_through_lost_answers_and_an_outage(proxy: Proxy, customer: str) -> None:
    account, link = f"linked-{customer}", proxy.regions.links[0]
    link.losses = 2
    with Case(CHAT, "dear", "Pause", stream=True).open(proxy.url, account) as answer:
        link.is_down, link.calls = True, 0
        read_on(answer, proxy.provider, account)
    # A round has three attempts.
    eventually(lambda: link.calls > 3, 60)
    link.is_down = False
    proxy.bills_what_was_served(account, policy="second")


def test_a_hundred_callers_are_billed_what_they_used(proxies: list[Proxy], regions: Regions, customer: str) -> None:
    def call(number: int) -> int:
        return proxies[number % 2].call(Case(CHAT, "cheap", stream=number % 3 == 0), customer)

    with ThreadPoolExecutor(100) as threads:
        assert set(threads.map(call, range(100))) == {200}
    proxies[0].bills_what_was_served(customer, 100)


@pytest.fixture
def pausing(customer: str) -> str:
    """An account of the hook `pausing`, whose pause lasts 900 s unless the provider tells another time."""
    return f"pausing-{customer}"


def pause_of(proxy: Proxy, account: str, model: str) -> float:
    return proxy.regions.paused_for("upstream", {"deployment": f"{account}/{model}"})


def is_paused_for(proxy: Proxy, account: str, model: str, seconds: float) -> None:
    eventually(lambda: pause_of(proxy, account, model))
    assert seconds - 200 < pause_of(proxy, account, model) <= seconds + 1


def has_not_paused(proxy: Proxy, account: str, model: str) -> None:
    """Once a later call's pause has arrived, no pause means more than "not yet"."""
    assert proxy.call(Case(CHAT, "single", "Throttle"), account) == 429
    is_paused_for(proxy, account, "single", 900)
    assert not pause_of(proxy, account, model)


THROTTLED = {name: APIS[name] for name in ROUTED if APIS[name].model != "cheap"}
THROTTLED |= {"chat-gemini": Case(CHAT, "gemini"), "responses-gemini": Case(RESPONSES, "gemini")}


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("name", THROTTLED)
def test_a_providers_429_pauses_its_model(proxy: Proxy, pausing: str, name: str, stream: bool) -> None:
    case = replace(THROTTLED[name], words="Throttle <retry-after:3000>", stream=stream)
    proxy.call(case, pausing)
    is_paused_for(proxy, pausing, case.model, 3000)


#: A provider's headers, and the seconds of the pause.
RETRY_TIMES = {
    "": 900,
    "<retry-after:soon>": 900,
    "<retry-after:3000> <retry-after-ms:2000000>": 2000,
    "<date:Mon, 01 Jan 2001 10:00:00 GMT> <retry-after:Mon, 01 Jan 2001 10:30:00 GMT>": 1800,
    "<retry-after:99999999999999999999>": 7200,
}


@pytest.mark.parametrize("headers", RETRY_TIMES)
def test_a_pause_lasts_as_long_as_the_provider_says(proxy: Proxy, pausing: str, headers: str) -> None:
    assert proxy.call(Case(CHAT, "gpt", f"Throttle {headers}"), pausing) == 429
    is_paused_for(proxy, pausing, "gpt", RETRY_TIMES[headers])


@pytest.mark.parametrize("keys", ["customer", ["model", "customer"]])
def test_the_hook_refuses_to_pause_by_customer(proxy: Proxy, keys: str | list[str]) -> None:
    code = f"""
from quorate import AsyncClient
from quorate.litellm import QuorateHook
QuorateHook(AsyncClient({DEAD_URL!r}, on_failure="closed"), domain="upstream", pause_by={keys!r})
"""
    environment = proxy.provider.environment()
    started = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    assert 'ValueError: pause_by has "customer", which would pause plans' in started.stderr


def test_a_pause_spares_the_provider_in_all_regions_and_leaves_the_plan(proxies: list[Proxy], pausing: str) -> None:
    proxy = proxies[0]
    assert proxy.call(Case(CHAT, "gpt", "Throttle"), pausing) == 429
    eventually(lambda: proxy.regions.paused_for("upstream", {"deployment": f"{pausing}/gpt"}, region=1))
    for one in proxies:
        denial = one.send(CHAT, Case(CHAT, "gpt").body(pausing), pausing)
        assert denial.status_code == 429 and "requests are paused for now" in denial.text
        assert 700 < int(denial.headers["retry-after"]) <= 901
    assert pausing not in proxy.provider.begun and proxy.call(Case(CHAT, "cheap"), pausing) == 200


def test_only_the_model_that_refused_is_paused_after_a_fallback(proxy: Proxy, pausing: str) -> None:
    assert proxy.call(Case(CHAT, "gpt", "Throttle", fields={"fallbacks": ["cheap"]}), pausing) == 200
    proxy.call(Case(CHAT, "flaky", "Throttle"), pausing)
    for model in "gpt", "dear":
        is_paused_for(proxy, pausing, model, 900)
    assert not pause_of(proxy, pausing, "cheap") and not pause_of(proxy, pausing, "flaky")


def pause(proxy: Proxy, account: str, *models: str) -> None:
    for model in models:
        body = {"domain": "upstream", "attributes": {"deployment": f"{account}/{model}"}, "for_ms": 900_000}
        assert HTTP.post(f"{proxy.regions.urls[0]}/v1/pause", json=body).is_success
        is_paused_for(proxy, account, model, 900)


def test_calls_go_on_after_a_429_if_the_model_has_a_fallback(proxy: Proxy, pausing: str) -> None:
    case = Case(CHAT, "backed", "Throttle")
    assert proxy.call(case, pausing) == 200
    is_paused_for(proxy, pausing, "backed", 900)
    assert [proxy.call(case, pausing) for _ in range(5)] == [200] * 5
    asked = [json.loads(request)["model"] for request in proxy.provider.requests if pausing in request]
    assert asked == ["gpt-4o"] + ["gpt-4.1-nano"] * 6
    proxy.bills_what_was_served(pausing, 6)
    eventually(lambda: proxy.rows("asked", pausing) == {"cheap": 6})


#: A call whose fallback is `cheap`, and the models that are paused beside its own.
AROUND_A_PAUSE = {
    f"{name}-{'stream' if stream else 'whole'}": (replace(APIS[name], model="backed", stream=stream), ())
    for name in ("chat-cheap", "text", "responses", "messages", "gemini")
    for stream in (False, True)
} | {
    "by-the-caller": (Case(CHAT, "gpt", fields={"fallbacks": [{"model": "cheap"}]}), ()),
    "second-choice": (Case(CHAT, "gpt", fields={"fallbacks": ["dear", "cheap"]}), ("dear",)),
    "alias": (Case(CHAT, "nickname", fields={"fallbacks": ["cheap"]}), ()),
    "wildcard": (Case(CHAT, "any/gpt-4o", fields={"fallbacks": ["any/gpt-4.1-nano"]}), ()),
    "deployment": (Case(CHAT, "backed-1", fields={"fallbacks": ["cheap"]}), ()),
    "retries": (Case(CHAT, "backed", fields={"num_retries": 1}), ()),
}


@pytest.mark.parametrize("name", AROUND_A_PAUSE)
def test_only_the_fallback_of_a_paused_model_is_asked_and_billed(proxy: Proxy, pausing: str, name: str) -> None:
    case, others = AROUND_A_PAUSE[name]
    pause(proxy, pausing, case.model, *others)
    assert proxy.call(case, pausing) == 200
    proxy.bills_what_was_served(pausing)
    assert [answer.model for answer in proxy.provider.ledger[pausing]] == ["gpt-4.1-nano"]


NO_WAY_AROUND = {
    "paused-too": {"fallbacks": ["dear"]},
    "disabled": {"fallbacks": ["cheap"], "disable_fallbacks": True},
    "for-long-prompts": {"context_window_fallbacks": [{"gpt": ["cheap"]}]},
}


@pytest.mark.parametrize("name", NO_WAY_AROUND)
def test_a_pause_stops_a_call_without_a_fallback_to_use(proxy: Proxy, pausing: str, name: str) -> None:
    pause(proxy, pausing, "gpt", "dear")
    denial = proxy.send(CHAT, Case(CHAT, "gpt").body(pausing) | NO_WAY_AROUND[name], pausing)
    assert denial.status_code == 429 and int(denial.headers["retry-after"]) > 700
    assert pausing not in proxy.provider.begun


def test_a_fallback_gets_nobody_around_a_pause_of_its_plan(proxy: Proxy, pausing: str) -> None:
    body = {"domain": "upstream", "attributes": {"customer": pausing}, "for_ms": 900_000}
    assert HTTP.post(f"{proxy.regions.urls[0]}/v1/pause", json=body).is_success
    eventually(lambda: proxy.regions.paused_for("upstream", {"customer": pausing}))
    assert proxy.call(Case(CHAT, "backed"), pausing) == 429 and pausing not in proxy.provider.begun


def test_a_model_is_paused_once_all_its_deployments_refuse(proxy: Proxy, pausing: str) -> None:
    eventually(lambda: proxy.call(Case(CHAT, "mixed", "Throttle"), pausing) == 429, PATIENCE)
    has_not_paused(proxy, pausing, "mixed")
    eventually(lambda: proxy.call(Case(CHAT, "twins", "Throttle"), pausing) and pause_of(proxy, pausing, "twins"), 120)


#: Their 429 is not about the proxy's account at the provider, or asks for no wait.
NO_PAUSE = {
    "own-key": Case(CHAT, "gpt", "Throttle", fields={"api_key": "mine"}),
    "own-header": Case(CHAT, "gpt", "Throttle", fields={"extra_headers": {"Authorization": "Bearer mine"}}),
    "own-route": replace(APIS["own-openai"], words="Throttle"),
    "too-large": Case(CHAT, "gpt", "Oversize"),
    "no-wait": Case(CHAT, "gpt", "Throttle <retry-after:0>"),
    "litellm": Case(CHAT, "busy", fields={"disable_fallbacks": True}),
}


@pytest.mark.parametrize("name", NO_PAUSE)
def test_another_429_pauses_nothing(proxy: Proxy, pausing: str, name: str) -> None:
    # `busy` has no price, so a budget would refuse it first.
    assert proxy.call(NO_PAUSE[name], f"{pausing}-apart") == 429
    has_not_paused(proxy, f"{pausing}-apart", NO_PAUSE[name].model)


@pytest.mark.parametrize("case", [Case(CHAT, "dear"), APIS["own-vllm"]])
def test_quorates_own_denial_pauses_nothing(proxy: Proxy, pausing: str, case: Case) -> None:
    spent = {"domain": "money", "attributes": {"customer": pausing}, "costs": {"usd_micros": 1_000_000}}
    eventually(lambda: HTTP.post(f"{proxy.regions.urls[0]}/v1/check", json=spent).is_success)
    assert proxy.call(case, pausing) == 429
    refund = spent | {"costs": {"usd_micros": -1_000_000}}
    assert HTTP.post(f"{proxy.regions.urls[0]}/v1/report", json=refund).is_success
    has_not_paused(proxy, pausing, case.model)


@pytest.mark.parametrize("hook, warning", [("astray", "matches a pause of"), ("keyless", "`attributes` must give")])
def test_a_429_that_pauses_nothing_is_warned_of_once(proxy: Proxy, pausing: str, hook: str, warning: str) -> None:
    assert [proxy.call(Case(CHAT, "gpt", "Throttle"), f"{hook}-{pausing}") for _ in range(3)] == [429] * 3
    has_not_paused(proxy, pausing, "gpt")
    eventually(lambda: warning in proxy.log.read_text())
    assert proxy.log.read_text().count(warning) == 1


def test_a_proxy_that_shuts_down_settles_its_last_calls_or_warns(
    proxies: list[Proxy], regions: Regions, customer: str
) -> None:
    """It must be the last test: the second proxy stays down."""
    proxy, case, cut_off = proxies[1], Case(CHAT, "dear", "Pause", stream=True), f"linked-apart-{customer}"
    with case.open(proxy.url, customer) as answer, case.open(proxy.url, cut_off) as other:
        regions.links[1].is_down = True
        proxy.process.send_signal(signal.SIGTERM)
        eventually(lambda: "Shutting down" in proxy.log.read_text())
        read_on(answer, proxy.provider, customer)
        read_on(other, proxy.provider, cut_off)
    proxy.process.wait(PATIENCE)
    proxy.bills_what_was_served(customer)
    ((url, body),) = by_hand("\n".join(line for line in proxy.log.read_text().splitlines() if cut_off in line))
    regions.links[1].is_down = False
    assert HTTP.post(url, json=body).is_success
    proxy.bills_what_was_served(cut_off, policy="second")
