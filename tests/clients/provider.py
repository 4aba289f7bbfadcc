"""Stands for OpenAI, Anthropic and Gemini, and keeps a ledger of what it has served, at its own prices.

A prompt names its account as "account-NAME", and each of its words is a token. These words in it change the answer:

| Cached | most of the prompt comes from the cache |
| Think | hidden reasoning comes before the text |
| Refuse | 400 |
| Throttle | 429, except from the model `gpt-4.1-nano`. Each word like `<name:value>` is a header of it |
| Oversize | 429, as OpenAI answers a request that is larger than the limit |
| Hold, Wait | nothing is sent before `resume` |
| Late | a stream pauses before its first word, as for "Pause" |
| Stuck | a stream gets no further than its first word, and is given up after half a minute |
| Pause | a stream pauses halfway, until `resume` or until its connection closes |
| Break | a stream pauses halfway, and then its connection breaks |
| Stop, Fail | a stream ends halfway, in good order or with an error |
"""

import json
import os
import re
import select
import time
import uuid
from collections import defaultdict
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

from provider_formats import FORMATS, WORD, Answer, Chat, Json, Responses

#: Dollars for a million tokens of input, cached input and output.
PRICES = {
    "gpt-4.1-nano": (0.1, 0.025, 0.4),
    "gpt-4o": (2.5, 1.25, 10),
    "gpt-3.5-turbo-instruct": (1.5, 1.5, 2),
    "claude-dear": (15, 1.5, 75),
    "claude-sonnet-4-5": (3, 0.3, 15),
    "gemini-2.5-flash": (0.3, 0.03, 2.5),
    "text-embedding-3-small": (0.02, 0, 0),
    "gpt-image-1": (5, 0, 40),
    "homemade": (2, 2, 2),
    "gift": (0, 0, 0),
}
WORDS, REASONING, CACHED = 200, 3000, 300
#: What uses no tokens, by a part of the path.
FREE: dict[str, Json] = {
    "/count_tokens": {"input_tokens": 100},
    "/moderations": {"id": "a", "model": "omni-moderation-latest", "results": []},
    "/responses/": Responses(Answer("resp_1", "gpt-4o", 100, 0, 0, 50), {}).whole(),
    "/batches": {"id": "batch_1", "object": "batch", "status": "validating", "created_at": 1}
    | {"completion_window": "24h", "endpoint": "/v1/chat/completions", "input_file_id": "file-1"},
    "/transcriptions": {"text": "Hi", "duration": 90, "usage": {"type": "duration", "seconds": 90}},
    "/runs": {"id": "run_1", "object": "thread.run", "status": "completed", "thread_id": "thread_1"},
    "": {"object": "list", "data": [], "has_more": False},
}
PATIENCE = 120
#: What LiteLLM would fetch from the internet.
FETCHED = ("MODEL_COST_MAP", "ANTHROPIC_BETA_HEADERS", "AUTOROUTER_PRESETS", "BLOG_POSTS", "POLICY_TEMPLATES")


class Provider(ThreadingHTTPServer):
    request_queue_size = 512

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.requests: list[str] = []
        #: By account. An answer is entered when it ends.
        self.ledger: defaultdict[str, list[Answer]] = defaultdict(list)
        self.begun: list[str] = []
        self.resumed: set[str] = set()
        Thread(target=self.serve_forever, daemon=True).start()

    def environment(self) -> dict[str, str]:
        """For a LiteLLM that calls nothing else."""
        variables = {name: os.environ[name] for name in ("PATH", "PYTHONPATH")}
        for name in ("OPENAI", "ANTHROPIC", "GEMINI"):
            variables |= {f"{name}_API_BASE": self.url, f"{name}_BASE_URL": self.url, f"{name}_API_KEY": "none"}
        return variables | {f"LITELLM_LOCAL_{name}": "True" for name in FETCHED}

    def resume(self, account: str) -> None:
        self.resumed.add(account)

    def served(self, account: str) -> tuple[int, float]:
        """Tokens, and millionths of a dollar."""
        tokens, micros = 0, 0.0
        for answer in self.ledger[account]:
            fresh, cached, output = PRICES[answer.model]
            tokens += answer.input + answer.output
            micros += (answer.input - answer.cached) * fresh + answer.cached * cached + answer.output * output
        return tokens, micros


class _Handler(BaseHTTPRequestHandler):
    server: Provider
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        self.text = text = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        self.server.requests.append(text)
        request, path = json.loads(text) if text.startswith("{") else {}, self.path.partition("?")[0]
        kind = next((kind for end, kind in FORMATS.items() if path.endswith(end)), None)
        model = request.get("model") or path.rpartition("/")[2].partition(":")[0]
        if "Refuse" in text or model == "down":
            return self.send(500 if model == "down" else 400, {"error": {"message": "refused"}})
        if "Oversize" in text or "Throttle" in text and model != "gpt-4.1-nano":
            message = "Request too large for the limit" if "Oversize" in text else "slow down"
            return self.send(429, {"error": {"message": message}}, dict(re.findall(r"<([\w-]+):([^>]*)>", text)))
        if not kind:
            # A request that only reads gets a list.
            path = path.removesuffix("/batches") if self.command == "GET" else path
            return self.send(200, next(fields for part, fields in FREE.items() if part in path))
        self.account = "".join(re.findall(r"account-([\w-]+)", text)[:1])
        prompt, cached, reasoning = text.count(" word") + 12, CACHED * ("Cached" in text), REASONING * ("Think" in text)
        answer = Answer(f"resp_{uuid.uuid4().hex}", model, prompt, cached, reasoning, WORDS)
        self.server.begun.append(self.account)
        with suppress(OSError):
            if "Hold" in text or "Wait" in text:
                self.is_resumed()
            if request.get("stream") or "stream" in path:
                self.stream(kind(answer, request))
            else:
                self.send(200, kind(answer, request).whole())
        self.server.ledger[self.account].append(answer)

    do_GET = do_POST

    def stream(self, spelling: Chat) -> None:
        self.begin(200, {"content-type": "text/event-stream", "transfer-encoding": "chunked"})
        spelling.answer.words = 0
        self.emit(*spelling.start())
        if "Late" in self.text and not self.is_resumed():
            return
        if "Stuck" in self.text:
            self.write(spelling, 1)
            # On some routes, LiteLLM never hangs up if its caller has left before it has read the answer's head.
            select.select([self.connection], [], [], 30)
            return
        self.write(spelling, *[WORDS // 8] * 4)
        if ("Pause" in self.text or "Break" in self.text) and not self.is_resumed() or "Break" in self.text:
            return
        if "Fail" in self.text:
            self.emit({"type": "error", "error": {"type": "api_error", "code": 500, "message": "on purpose"}})
        elif "Stop" not in self.text:
            self.write(spelling, WORDS // 2)
            self.emit(*spelling.end())
            if "completions" in self.path:
                self.wfile.write(b"e\r\ndata: [DONE]\n\n\r\n")
        self.wfile.write(b"0\r\n\r\n")

    def write(self, spelling: Chat, *lengths: int) -> None:
        for length in lengths:
            self.emit(spelling.piece(WORD * length))
            spelling.answer.words += length

    def emit(self, *events: Json) -> None:
        for event in events:
            name = f"event: {event['type']}\n" if "type" in event else ""
            text = f"{name}data: {json.dumps(event)}\n\n".encode()
            self.wfile.write(b"%x\r\n%b\r\n" % (len(text), text))

    def is_resumed(self) -> bool:
        """False if the connection closes first."""
        end = time.monotonic() + PATIENCE
        while not select.select([self.connection], [], [], 0.05)[0] and time.monotonic() < end:
            if self.account in self.server.resumed:
                return True
        return False

    def send(self, status: int, fields: Json, headers: dict[str, str] | None = None) -> None:
        body = json.dumps(fields).encode()
        self.begin(status, {"content-type": "application/json", "content-length": str(len(body))} | (headers or {}))
        self.wfile.write(body)

    def begin(self, status: int, headers: dict[str, str]) -> None:
        self.send_response_only(status)
        for name, value in (headers | {"connection": "close"}).items():
            self.send_header(name, value)
        self.end_headers()
