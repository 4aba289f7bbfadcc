"""Calls to LiteLLM through the SDKs of OpenAI and Anthropic: each API, with each way in which a call can end."""

import json
import select
import time
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field, replace
from importlib.metadata import version
from operator import attrgetter
from typing import Any

import anthropic
import httpx
import openai
from processes import HTTP, eventually
from provider import PATIENCE, WORDS, Provider
from provider_formats import WORD, Json
from servers import calling

#: Whether the installed LiteLLM is the newer of the two that `run` tests.
IS_NEW = tuple(map(int, version("litellm").split(".")[:2])) >= (1, 117)
CHAT, TEXT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/messages"
GEMINI = "/v1beta/models/{model}:generateContent"
OWN_ANTHROPIC, OWN_OPENAI, OWN_GEMINI = f"/anthropic{MESSAGES}", f"/openai{CHAT}", f"/gemini{GEMINI}"
OPENAI = openai.OpenAI(api_key="none", max_retries=0, timeout=PATIENCE)
ANTHROPIC = anthropic.Anthropic(api_key="none", max_retries=0, timeout=PATIENCE)
#: By the end of the path.
RESOURCES = {
    CHAT: (OPENAI, "chat.completions"),
    TEXT: (OPENAI, "completions"),
    RESPONSES: (OPENAI, "responses"),
    "/v1/embeddings": (OPENAI, "embeddings"),
    MESSAGES: (ANTHROPIC, "messages"),
}


@dataclass(frozen=True)
class Case:
    path: str
    model: str
    #: The words for the provider. With "Wait", "Late" or "Pause", the caller leaves there.
    words: str = "Cached Think"
    stream: bool = False
    fields: Json = field(default_factory=dict)
    headers: dict[str, str] = field(default_factory=dict)
    status: int = 200
    #: The models that the meter must name, if not `model`.
    answered: tuple[str, ...] = ()
    #: How far the bill may be from the provider's ledger.
    tolerance: float = 0
    #: Whether the proxy goes on reading when its caller has left.
    is_read_on: bool = False

    def body(self, account: str) -> Json:
        prompt = f"account-{account} {self.words}" + " word" * 400
        if "generateContent" in self.path:
            return {"contents": [{"role": "user", "parts": [{"text": prompt}]}]}
        body: Json = {"model": self.model} | ({"stream": True} if self.stream else {})
        if any(part in self.path for part in ("/chat/completions", MESSAGES, "/rag/query")):
            return body | {"messages": [{"role": "user", "content": prompt}], "max_tokens": 4000}
        return body | {"input" if self.path.endswith(("responses", "compact", "embeddings")) else "prompt": prompt}

    def url(self, proxy: str, account: str) -> str:
        path = self.path.format(model=self.model) + (f"?key=sk-{account}" if self.path == OWN_GEMINI else "")
        if self.stream and "generateContent" in path:
            path = path.replace("generateContent", "streamGenerateContent") + ("&" if "?" in path else "?") + "alt=sse"
        return proxy + path

    def call(self, proxy: str, provider: Provider, account: str) -> int:
        """Gives the status, or 0 if no answer begins."""
        way = self._leave_early if "Late" in self.words or "Wait" in self.words else self._read
        try:
            status = way(proxy, provider, account)
        except (openai.APIConnectionError, anthropic.APIConnectionError, httpx.TransportError):
            return 0
        except (openai.APIStatusError, anthropic.APIStatusError) as error:
            return error.status_code
        if self.is_read_on:
            # A proxy that does not read on has time to hang up.
            time.sleep(0.5)
            provider.resume(account)
        return status

    def open(self, proxy: str, account: str) -> AbstractContextManager[Any]:
        body, key = self.body(account), f"sk-{account}"
        if not (end := next((end for end in RESOURCES if self.path.endswith(end)), None)):
            headers = self.headers | {"authorization": f"Bearer {key}"}
            url = self.url(proxy, account)
            return HTTP.stream("POST", url, json=body | self.fields, headers=headers, timeout=PATIENCE)
        sdk, name = RESOURCES[end]
        url = proxy + self.path.removesuffix(end) + ("/v1" if sdk is OPENAI else "")
        resource = attrgetter(name)(sdk.with_options(api_key=key, base_url=url))
        return resource.with_streaming_response.create(**body, extra_body=self.fields, extra_headers=self.headers)

    def _read(self, proxy: str, provider: Provider, account: str) -> int:
        read = ""
        # Each SDK has its own error for a connection that breaks.
        with self.open(proxy, account) as answer, suppress(Exception):
            for text in answer.iter_text():
                is_halfway = (read := read + text).count(WORD) >= WORDS // 2
                if is_halfway and "Pause" in self.words:
                    break
                if is_halfway:
                    provider.resume(account)
        return int(answer.status_code)

    def _leave_early(self, proxy: str, provider: Provider, account: str) -> int:
        """An SDK cannot leave before the answer has begun."""
        body = json.dumps(self.body(account) | self.fields)
        headers = [f"authorization: Bearer sk-{account}", "content-type: application/json"]
        headers.append(f"content-length: {len(body)}")
        with calling(self.url(proxy, account), *headers, method="POST", body=body) as caller:
            eventually(lambda: account in provider.begun or select.select([caller], [], [], 0)[0], PATIENCE)
            if account not in provider.begun:
                return int(caller.recv(100).split()[1])
            time.sleep(0.5)
        return 200


#: A "bridged" one is answered by a provider that has another API. An "own" one is a provider's own route.
APIS = {
    "chat-cheap": Case(CHAT, "cheap"),
    "chat-bridged": Case(CHAT, "dear"),
    "text": Case(TEXT, "instruct", "Think"),
    "text-bridged": Case(TEXT, "gpt"),
    "responses": Case(RESPONSES, "gpt"),
    "responses-bridged": Case(RESPONSES, "dear"),
    "messages": Case(MESSAGES, "dear"),
    "messages-bridged": Case(MESSAGES, "cheap"),
    "gemini": Case(GEMINI, "gemini"),
    "gemini-bridged": Case(GEMINI, "gpt"),
    "own-anthropic": Case(OWN_ANTHROPIC, "claude-sonnet-4-5"),
    "own-openai": Case(OWN_OPENAI, "gpt-4o"),
    "own-gemini": Case(OWN_GEMINI, "gemini-2.5-flash"),
    "own-vllm": Case("/vllm/v1/chat/completions", "hosted"),
    "own-azure": Case("/azure/openai/deployments/azure/chat/completions", "azure"),
}
ROUTED = [name for name in APIS if not name.startswith("own-")]
#: LiteLLM reads OpenAI's Responses to their end, also when it makes another API of them.
READ_ON = ("responses",)
STORE = {"retrieval_config": {"vector_store_id": "vs_1", "custom_llm_provider": "openai"}}
NO_LOG = {"no-log": True}
NO_USAGE = {"stream_options": {"include_usage": False}}
LONG_PROMPT = {"messages": [{"role": "user", "content": "account-prompt-in-a-fallback Pause" + " word" * 4000}]}


def _endings(name: str, api: Case) -> dict[str, Case]:
    stream = replace(api, stream=True)
    # Only Anthropic tells of cached tokens before the end, and nobody of hidden reasoning.
    known = "Cached " if api.model in ("dear", "claude-sonnet-4-5") else ""
    cut, refusal = replace(stream, tolerance=0.05), 500 if name == "own-vllm" and not IS_NEW else 400
    return {
        "whole": api,
        "stream": stream,
        "no-log": replace(api, fields=NO_LOG),
        "no-log-stream": replace(stream, fields=NO_LOG),
        "refused": replace(api, words="Refuse", status=refusal),
        "refused-stream": replace(stream, words="Refuse", status=refusal),
        "broken": replace(cut, words=known + "Break"),
        "stopped": replace(cut, words=known + "Stop"),
        "failed": replace(cut, words=known + "Fail"),
        "left": replace(cut, words=known + "Pause", is_read_on=name in READ_ON),
        "left-early": replace(cut, words=known + ("Late" if name in READ_ON else "Late Stuck"), is_read_on=True),
        "left-whole": replace(api, words="Wait", is_read_on=True),
    }


def _falling_back(path: str, model: str, fields: Json) -> Case:
    """A stream whose fallback has `fields` of its own."""
    return Case(path, "broken", stream=True, fields={"fallbacks": [{"model": model} | fields]}, answered=(model,))


def _fallbacks(api: Case) -> dict[str, Case]:
    flaky = replace(api, model="flaky", answered=("dear",))
    # LiteLLM drops Anthropic's first usage when it makes Gemini's API of it.
    cut, known = replace(flaky, stream=True, tolerance=0.05), "" if api.path == GEMINI else "Cached "
    return {
        "fallback": flaky,
        "fallback-stream": replace(flaky, stream=True),
        "fallback-left": replace(cut, words=known + "Pause"),
        "fallback-broken": replace(cut, words=known + "Break"),
    }


CASES = {f"{name}-{way}": case for name, api in APIS.items() for way, case in _endings(name, api).items()}
CASES |= {
    f"{name}-{way}": case
    for name in ("chat-cheap", "responses", "messages", "gemini")
    for way, case in _fallbacks(APIS[name]).items()
}
#: LiteLLM tells nothing of such a stream before its first chunk, so its estimate lapses.
UNTOLD = {name: CASES.pop(name) for name in ("own-vllm-left-early", "own-azure-left-early")}
#: The first word of a name chooses a second hook.
CASES |= {
    f"patient-{name}-{words}": replace(APIS[name], stream=True, words=f"Cached Think {words}", is_read_on=True)
    for name in (*ROUTED, "own-anthropic", "own-openai", "own-gemini")
    for words in ("Pause", "Late")
}
CASES |= {
    "patient-uncounted-fallback": replace(_falling_back(CHAT, "gpt", {}), words="Think Pause", is_read_on=True),
    "patient-complete": Case(CHAT, "dear", stream=True),
    "patient-broken": Case(CHAT, "dear", "Break", stream=True, tolerance=0.05),
    "house-priced": Case(CHAT, "cheap"),
    "house-gift": Case(CHAT, "gift"),
    "house-broken": Case(CHAT, "cheap", "Break", stream=True, tolerance=0.05),
    "house-uncounted-fallback": Case(CHAT, "broken", fields={"fallbacks": ["dear"]}, answered=("dear",)),
    "strict-priced": Case(CHAT, "cheap"),
    "strict-gift": Case(CHAT, "gift"),
    "strict-own": APIS["own-gemini"],
    "embedding": Case("/v1/embeddings", "embed"),
    "embedding-no-log": Case("/v1/embeddings", "embed", fields=NO_LOG),
    "image": Case("/v1/images/generations", "image", ""),
    "image-no-log": Case("/v1/images/generations", "image", "", fields=NO_LOG),
    "image-refused": Case("/v1/images/generations", "image", "Refuse", status=400),
    "own-responses": Case(f"/openai_passthrough{RESPONSES}", "gpt-4o"),
    "own-responses-stream": Case(f"/openai_passthrough{RESPONSES}", "gpt-4o", stream=True),
    "text-fallback": Case(TEXT, "flaky", answered=("dear",)),
    "search-and-chat": Case("/v1/rag/query", "gpt", fields=STORE),
    "search-and-chat-stream": Case("/v1/rag/query", "gpt", stream=True, fields=STORE),
    "pinging": Case(CHAT, "pinging", stream=True),
    "pinging-left": Case(CHAT, "pinging", "Pause", stream=True, tolerance=0.05),
    "patient-pinging": Case(CHAT, "pinging", "Think Pause", stream=True, is_read_on=True),
    "own-free-suffix": Case(f"{OWN_OPENAI}%3F/count_tokens", "gpt-4o"),
    "queue": Case("/queue/chat/completions", "dear", fields={"priority": 0}),
    "queue-stream": Case("/queue/chat/completions", "dear", stream=True, fields={"priority": 0}),
    "cursor": Case("/cursor/chat/completions", "gpt"),
    "cursor-stream": Case("/cursor/chat/completions", "gpt", stream=True),
    "model-in-path": Case("/engines/{model}/chat/completions", "dear", fields={"model": None}),
    "model-in-query": Case("/chat/completions?model={model}", "dear", fields={"model": None}),
    "deployment-in-path": Case("/openai/deployments/{model}/chat/completions", "dear", stream=True),
    "compact": Case(f"{RESPONSES}/compact", "gpt"),
    "own-mock": Case(CHAT, "dear", fields={"mock_response": "free"}),
    "own-base-model": Case(CHAT, "gpt", fields={"base_model": "gpt-4.1-nano"}),
    "own-model-info": Case(CHAT, "gpt", fields={"model_info": {"id": "gpt-4.1-nano", "base_model": "gpt-4.1-nano"}}),
    "own-cache-hit": Case(CHAT, "gpt", fields={"cache_hit": True, "metadata": {"cache_hit": True}}),
    "own-cache-hit-broken": Case(
        CHAT, "gpt", "Break", stream=True, fields={"caching_details": {"cache_hit": True}}, tolerance=0.05
    ),
    "alias": Case(CHAT, "nickname"),
    "wildcard": Case(CHAT, "any/gpt-4o"),
    "wildcard-broken": Case(CHAT, "any/gpt-4o", "Break", stream=True, tolerance=0.05),
    "failure": Case(CHAT, "broken", status=500),
    "two-models": Case(CHAT, "cheap,dear", answered=("cheap", "dear")),
    "two-models-one-fails": Case(CHAT, "broken,dear", answered=("dear",)),
    "fallback-by-a-limit": Case(CHAT, "busy", answered=("gpt",)),
    "fallback-by-the-caller": Case(CHAT, "broken", fields={"fallbacks": [{"model": "gpt"}]}, answered=("gpt",)),
    "fallback-in-a-stream": Case(CHAT, "cheap", "Fail", stream=True, fields={"fallbacks": ["gpt"]}, tolerance=0.05),
    "no-usage": Case(CHAT, "gpt", stream=True, fields=NO_USAGE),
    "no-usage-text": Case(TEXT, "gpt", stream=True, fields=NO_USAGE),
    "no-usage-nested": Case(CHAT, "gpt", stream=True, fields={"extra_body": NO_USAGE}),
    "no-usage-dropped": Case(CHAT, "gpt", stream=True, fields={"additional_drop_params": ["stream_options"]}),
    "no-usage-in-a-fallback": _falling_back(CHAT, "gpt", NO_USAGE),
    "no-usage-in-a-rule": replace(
        _falling_back(CHAT, "gpt", {}), fields={"fallbacks": [{"broken": [{"model": "gpt"} | NO_USAGE]}]}
    ),
    "nested-model-in-a-fallback": _falling_back(MESSAGES, "cheap", {"extra_body": {"model": "gpt-4o"}}),
    "base-model-in-a-fallback": _falling_back(CHAT, "gpt", {"base_model": "gpt-4.1-nano"}),
    "metadata-in-a-fallback": _falling_back(MESSAGES, "gpt", {"litellm_logging_obj": None, "litellm_metadata": {}}),
    "prompt-in-a-fallback": replace(_falling_back(CHAT, "gpt", LONG_PROMPT), words="Pause", tolerance=0.05),
    "no-usage-own": Case(OWN_OPENAI, "gpt-4o", stream=True, fields=NO_USAGE),
    "nested-model": Case(CHAT, "cheap", stream=True, fields={"extra_body": {"model": "gpt-4o"}}),
    "nested-model-gift": Case(CHAT, "gift", fields={"extra_body": {"model": "gpt-4o"}}),
    "no-callbacks": Case(CHAT, "dear", stream=True, headers={"x-litellm-disable-callbacks": "quoratehook,plain"}),
    "no-messages": Case(CHAT, "dear", stream=True, headers={"x-litellm-enable-message-redaction": "true"}),
    "same-call-id": Case(CHAT, "dear", headers={"x-litellm-call-id": "same"}),
    "own-metadata": Case(MESSAGES, "dear", fields={"metadata": {"user_api_key": "a", "model_group": "gift"}}),
    "own-metadata-silent": Case(CHAT, "dear", fields={"metadata": {"is_silent_experiment": True}}),
    "own-price": replace(
        APIS["own-anthropic"], fields={"metadata": {"model_info": {"base_model": "gpt-4.1-nano", "id": "gpt-4.1-nano"}}}
    ),
    "other-provider": Case(CHAT, "any/gpt-4o", fields={"custom_llm_provider": "openai"}),
    "stream-as-number": Case(CHAT, "gpt", fields={"stream": 1}),
    "fake-stream": Case(CHAT, "gpt", stream=True, fields={"fake_stream": True}),
    "answer-in-an-error": Case(
        CHAT,
        "gpt",
        fields={
            "enable_json_schema_validation": True,
            "response_format": {"type": "json_schema", "json_schema": {"name": "a", "schema": {}}},
        },
        status=500,
    ),
}
