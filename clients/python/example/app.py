"""Sells an LLM API: streams that are billed in dollars, a payment webhook, and a usage page's data."""

import hmac
import json
import os
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Literal

import accounts
import llm
import prices
from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import StreamingResponse
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from pydantic import AwareDatetime, BaseModel, Field, PositiveInt, validate_call
from quorate import AsyncBackOffice, AsyncClient, asgi

WEBHOOK_SECRET = os.environ["WEBHOOK_SECRET"].encode()
if len(WEBHOOK_SECRET) < 32:
    raise ValueError("WEBHOOK_SECRET is too short; give it at least 32 random characters")

quorate = AsyncClient(os.environ["QUORATE_URL"], on_failure="closed", token=os.getenv("QUORATE_TOKEN"))
office = AsyncBackOffice(os.environ["QUORATE_ADMIN_URL"], token=os.getenv("QUORATE_BACK_OFFICE_TOKEN"))

app = FastAPI()
# It answers denials, and settles each call once, however its request ends.
app.add_middleware(asgi.MeteringMiddleware, client=quorate)


def authenticate(bearer: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())]) -> accounts.Key:
    if key := accounts.find_key(bearer.credentials):
        return key
    raise HTTPException(401, "the API key is unknown", {"www-authenticate": "Bearer"})


Key = Annotated[accounts.Key, Depends(authenticate)]


class Chat(BaseModel):
    # Each name gets rows in the meter, so callers must not make names up.
    model: Literal["small", "large"]
    prompt: str = Field(max_length=100_000)
    max_tokens: int = Field(default=1000, ge=1, le=4000)


def event(**fields: object) -> str:
    return f"data: {json.dumps(fields)}\n\n"


@app.post("/v1/chat")
async def chat(body: Chat, key: Key, request: Request) -> StreamingResponse:
    attributes = {"customer": key.organisation, "key": key.id, "model": body.model}
    # Only the estimate is checked against the limits, so it is the most that the call can cost. It is never billed.
    most = prices.micros(body.model, input=llm.count_tokens(body.prompt), output=body.max_tokens)
    call = await asgi.begin(request, "llm", attributes, costs={"usd_micros": most})
    used = Counter[str]()

    async def stream() -> AsyncIterator[str]:
        async with aclosing(llm.generate(body.model, body.prompt, body.max_tokens)) as pieces:
            async for piece, tokens in pieces:
                if not call.held:  # Its permit may be another stream's now.
                    yield event(type="interrupted")
                    return
                used.update(tokens)
                call.set({"usd_micros": prices.micros(body.model, **used)})
                yield event(**piece, **tokens)
        yield event(type="done", usd=prices.dollars(call.used["usd_micros"]))

    return StreamingResponse(stream(), media_type="text/event-stream")


@validate_call
async def change_plan(organisation: str, plan: Literal["free", "pro", "scale"], version: int, **_: object) -> None:
    # Events come twice, late and at once. So the database keeps the plan with the highest version, and Quorate gets
    # that one, again if another event has replaced it meanwhile.
    sent = None
    while (newest := await run_in_threadpool(accounts.newest_plan, organisation, plan, version)) != sent:
        await office.set_customer(organisation, plan=newest, reason="billing")
        sent = newest


@validate_call
async def add_credit(organisation: str, id: str, cents: PositiveInt, expires: AwareDatetime | None = None) -> None:
    if expires and expires <= datetime.now(UTC):  # The event has come too late, and Quorate would refuse it.
        return
    # Only registered customers have credit. One that is registered already keeps its plan.
    await office.set_customer(organisation)
    # The same id adds only once.
    micros = cents * prices.MICROS_PER_CENT
    await office.top_up("credit", {"customer": organisation}, amount=micros, id=id, expires=expires, reason="billing")


@app.post("/webhooks/payments", status_code=204)
async def payments(
    request: Request, webhook_timestamp: Annotated[int, Header()], webhook_signature: Annotated[str, Header()]
) -> None:
    """If a call to Quorate raises, the payment provider gets a 500, and sends its event again."""
    body = await request.body()
    expected = hmac.new(WEBHOOK_SECRET, b"%d.%b" % (webhook_timestamp, body), "sha256").hexdigest()
    is_signed = hmac.compare_digest(expected.encode(), webhook_signature.encode())
    if not is_signed or abs(time.time() - webhook_timestamp) > 300:
        raise HTTPException(400, "the signature is wrong or too old")
    match json.loads(body):
        case {"type": "plan.changed", "data": data}:
            await change_plan(**data)
        case {"type": "credit.bought", "data": data}:
            await add_credit(data["organisation"], data["payment"], data["cents"])
        case {"type": "promotion.granted", "data": data}:
            await add_credit(data["organisation"], f"promotion {data['code']}", data["cents"], data["expires"])


def in_dollars(record: object, fields: str) -> dict[str, str]:
    return {field: prices.dollars(getattr(record, field)) for field in fields.split()}


@app.get("/v1/usage")
async def usage(key: Key) -> dict[str, Any]:
    """The organisation's balances, its credit by month, and its last 30 days by day and model, in dollars."""
    name = key.organisation
    if not (decision := await quorate.check("usage-page", {"customer": name})).allowed:
        raise HTTPException(decision.status, headers=decision.headers)
    since = datetime.now(UTC).date() - timedelta(days=29)
    meter = office.usage(policy="by-model", customer=name, since=since, select_by="start")
    rows = [row async for row in meter]
    customer = await office.customer(name)
    months = await office.statement(name) if customer else []
    return {
        "plan": (customer and customer.plan) or "free",
        "balances": {
            balance.policy: in_dollars(balance, "limit used held remaining expired") | {"end": balance.end}
            | {"expiring": [{"usd": prices.dollars(part.amount), "expires": part.expires} for part in balance.expiring]}
            for balance in await office.balances(name)
            if balance.policy in ("five-hours", "month", "credit")
        },
        "credit": {m.month: in_dollars(m, "opening bought granted taken_back spent expired closing") for m in months},
        "days": [
            {"day": f"{row.start:%F}", "model": row.values["model"]} | in_dollars(row, "used held") for row in rows
        ],
        "may_be_inexact": any(row.lost or row.incomplete for row in rows) or bool(meter.stale),
    }
