/** A program for the client of 0.6.0. It uses 200 of acme's calls. Add to it, and change nothing. */

import { Hono } from "hono";
import { type MeteredCall, Quorate } from "./client.js";
import { metered } from "./hono.js";
import { atOnce, expect, url } from "./stage.js";

const quorate = new Quorate({ url, onFailure: "closed", timeoutMs: 60_000 });
const acme = { customer: "acme" };

/** Middleware settles a call just after its answer. */
async function hasUsed(customer: string, tokens: number): Promise<void> {
  const deadline = Date.now() + 30_000;
  for (;;) {
    const { limits } = await quorate.check("llm", { customer }, { costs: { tokens: 0 } });
    if (limits[0].remaining === 1000 - tokens) return;
    expect(Date.now() < deadline, { customer, tokens, limits });
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
}

const call: MeteredCall = await quorate.begin("llm", acme, { costs: { tokens: 400 } });
expect(call.decision.allowed && !call.signal.aborted, call.decision);
await hasUsed("acme", 400);
call.add({ tokens: 30 });
call.add({ tokens: 20 });
expect(call.used.tokens === 50 && (await call.end()) && call.signal.aborted, call.used);
await hasUsed("acme", 50);

const above = await quorate.begin("llm", acme, { costs: { tokens: 10 } });
above.set({ tokens: 70 });
expect(await above.end(), above.decision);
const refunded = await quorate.begin("llm", acme, { costs: { tokens: 300 } });
refunded.add({ tokens: 5 });
expect(await refunded.refund(), refunded.decision);
await hasUsed("acme", 120);
const denied = await quorate.begin("llm", acme, { costs: { tokens: 900 } });
expect(denied.decision.status === 429, denied.decision);

for (const attempt of [1, 2]) {
  const decision = await quorate.check("api", acme, { cost: 60, id: "job-1" });
  expect(decision.allowed && decision.request.id === "job-1", decision);
  expect(await quorate.report("api", acme, { cost: 140, id: "job-2" }), attempt);
}
expect(await quorate.report("llm", { customer: "debtor" }, { costs: { tokens: 1500 } }), "a report above the limit");
const inDebt = await quorate.check("llm", { customer: "debtor" }, { costs: { tokens: 1 } });
expect(!inDebt.allowed, inDebt);

const stream = await quorate.begin("streams", acme, { costs: { tokens: 1 } });
expect(stream.decision.allowed && !(await quorate.check("streams", acme)).allowed, stream.decision);
await stream.end();
const permit = await quorate.hold("streams", acme);
expect(permit.decision.allowed, permit.decision);
await permit.release();

const meter = metered(quorate, "llm", () => ({ customer: "globex" }), (c) => ({
  costs: { tokens: Number(c.req.query("estimate")) },
}));
const app = new Hono().get("/chat", meter, (c) => {
  c.get("quorateCall").add({ tokens: 3 });
  return c.text("hello");
});
for (const answer of await atOnce(100, () => app.request("/chat?estimate=8"))) {
  expect(answer.headers.has("ratelimit") && (await answer.text()) === "hello", answer.status);
}
const large = await app.request("/chat?estimate=2000");
expect(large.status === 429, large.status);
await hasUsed("globex", 300);
