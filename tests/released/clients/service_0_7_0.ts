/** A program for the client of 0.7.0. It uses 300 of acme's tokens and 200 calls. Add to it, and change nothing. */

import { Hono } from "hono";
import { BackOffice, Quorate, QuorateError } from "./client.js";
import type { Attributes, Decision, MeteredCall, Options, Permit, UsageRow, Values, Wait } from "./client.js";
import { limit, type LimitOptions, metered } from "./hono.js";
import { adminUrl, atOnce, expect, HANG_MS, port, post, until, url } from "./stage.js";

const options: Options = { url, onFailure: "closed", timeoutMs: HANG_MS };
const quorate = new Quorate(options);
const acme: Attributes = { customer: "acme" };
const patience: Wait = { withinMs: HANG_MS };

async function used(domain: string, customer: string): Promise<number> {
  const { limits } = await quorate.check(domain, { customer }, { cost: 0, costs: { tokens: 0 } });
  return 1000 - (limits[0].remaining ?? NaN);
}

async function hasUsed(domain: string, customer: string, amount: number): Promise<void> {
  const found = await used(domain, customer);
  expect(found === amount, { domain, customer, amount, found });
}

async function findTheRegion(): Promise<void> {
  const untrusted = await new Quorate({ url: `https://127.0.0.1:${port}`, onFailure: "open" }).check("api", acme);
  expect(untrusted.allowed && !untrusted.decided, untrusted);

  let calls = 0;
  const urls = [`https://127.0.0.2:${port}`, url];
  const several: Options<string[]> = { ...options, url: urls, fetch: (...call) => (calls++, fetch(...call)) };
  const client = new Quorate(several);
  const loose: Values = { ...acme, plan: null, tier: 2 };
  for (const decision of await atOnce(50, () => client.check("api", loose))) {
    expect(decision.allowed && decision.url === url && decision.request.attributes.tier === "2", decision);
  }
  expect(calls >= 50, calls);
}

async function charge(): Promise<void> {
  const estimate: Decision = await quorate.check("llm", acme, { costs: { tokens: 600 } });
  expect(estimate.allowed && estimate.decided && estimate.limits[0].remaining === 400, estimate);
  const denial = await quorate.check("llm", acme, { costs: { tokens: 600 } });
  expect(!denial.allowed && denial.status === 429 && "retry-after" in denial.headers, denial);
  for (const round of [1, 2]) expect(await quorate.settle(estimate, { tokens: 300 }), round);
}

async function hold(): Promise<void> {
  for (const round of [1, 2]) {
    const [first, second]: Permit[] = [await quorate.hold("streams", acme), await quorate.hold("streams", acme)];
    expect(first.handle !== undefined && !first.lost.aborted && !second.decision.allowed, [round, first, second]);
    await first.release();
  }
  const named = await quorate.hold("llm", { customer: "holder" });
  expect(named.decision.receipt !== undefined && (await quorate.settle(named.decision, { tokens: 40 })), named);
  await hasUsed("llm", "holder", 40);
  // No policy of this domain names a cost, so the charge stays.
  const plain = await quorate.hold("api", acme, { cost: 10 });
  expect(await quorate.settle(plain.decision, { tokens: 40 }), plain);
  const refunded = await quorate.hold("api", acme, { cost: 7 });
  const answer = await (await post("/v1/settle", { receipt: refunded.decision.receipt, cost: 0 })).json();
  expect(answer.settled === true, answer);
  await Promise.all([named, plain, refunded].map((permit) => permit.release()));
}

async function wait(): Promise<void> {
  for (const turn of await atOnce(5, () => quorate.wait("paced", acme, patience))) expect(turn.allowed, turn);
  const cancelled = quorate.wait("paced", acme, { ...patience, signal: AbortSignal.abort("stop") });
  expect((await cancelled.catch((reason: unknown) => reason)) === "stop", "it was not cancelled");
}

async function makeMistakes(): Promise<void> {
  const mistake: unknown = await quorate.check("", acme).catch((error: unknown) => error);
  expect(mistake instanceof QuorateError && mistake.quorateStatus === 400, mistake);
  const warnings: string[] = [];
  const client = new Quorate({ ...options, warn: (message) => warnings.push(message) });
  for (const costumer of ["acme", "globex"]) await client.check("api", { costumer });
  expect(warnings.length === 1 && warnings[0].includes("costumer"), warnings);
}

async function meter(): Promise<void> {
  const hooli = { customer: "hooli" };
  const call: MeteredCall = await quorate.begin("llm", hooli, { costs: { tokens: 400 } });
  expect(call.decision.allowed && !call.signal.aborted, call.decision);
  await hasUsed("llm", "hooli", 400);
  call.add({ tokens: 30 });
  call.add({ tokens: 20 });
  expect(call.used.tokens === 50 && (await call.end()) && call.signal.aborted, call.used);
  await hasUsed("llm", "hooli", 50);

  const above = await quorate.begin("llm", hooli, { costs: { tokens: 10 } });
  above.set({ tokens: 70 });
  expect(await above.end(), above.decision);
  const refunded = await quorate.begin("llm", hooli, { costs: { tokens: 300 } });
  refunded.add({ tokens: 5 });
  expect(await refunded.refund(), refunded.decision);
  await hasUsed("llm", "hooli", 120);
  const denied = await quorate.begin("llm", hooli, { costs: { tokens: 900 } });
  expect(denied.decision.status === 429, denied.decision);

  const stream = await quorate.begin("streams", acme, { costs: { tokens: 1 } });
  expect(stream.decision.allowed && !(await quorate.check("streams", acme)).allowed, stream.decision);
  await stream.end();
}

async function repeat(): Promise<void> {
  for (const attempt of [1, 2]) {
    const decision = await quorate.check("api", { customer: "jobs" }, { cost: 60, id: "job-1" });
    expect(decision.allowed && decision.request.id === "job-1", decision);
    expect(await quorate.report("api", { customer: "jobs" }, { cost: 40, id: "job-2" }), attempt);
  }
  await hasUsed("api", "jobs", 100);
  expect(await quorate.report("llm", { customer: "debtor" }, { costs: { tokens: 1500 } }), "a report above the limit");
  const inDebt = await quorate.check("llm", { customer: "debtor" }, { costs: { tokens: 1 } });
  expect(!inDebt.allowed, inDebt);
}

async function pause(): Promise<void> {
  expect(await quorate.pause("provider", acme, { forMs: 3_600_000 }), "no pause");
  expect(!(await quorate.pause("api", acme, { forMs: 3_600_000 })), "a pause without `pause_max`");
  const denial = await quorate.check("provider", acme);
  expect(denial.status === 429 && denial.limits[0].reason === "paused", denial);
}

async function chooseReceipts(): Promise<void> {
  const initech = { customer: "initech" };
  for (const receipt of ["always", "never"] as const) {
    const client = new Quorate({ ...options, receipt });
    const decision = await client.check("api", initech, { cost: 30 });
    expect(decision.allowed && (decision.receipt !== undefined) === (receipt === "always"), decision);
    expect(await client.refund(decision), decision);
    await hasUsed("api", "initech", 0);
  }
  const sparing = new Quorate({ ...options, receipt: "named_costs" });
  const estimate = await sparing.check("llm", initech, { costs: { tokens: 200 } });
  expect(estimate.receipt !== undefined && (await sparing.settle(estimate, { tokens: 40 })), estimate);
  const plain = await sparing.check("api", initech);
  expect(plain.allowed && plain.receipt === undefined, plain);
}

async function sell(): Promise<void> {
  const [office, stark] = [new BackOffice({ url: adminUrl, timeoutMs: HANG_MS }), { customer: "stark" }];
  expect((await office.customer("stark")) === null, "a customer from nowhere");
  await office.setCustomer("stark", { plan: "pro", reason: "signed up" });
  const customer = await office.customer("stark");
  expect(customer?.plan === "pro" && customer.in_force.plan.quota === 200, customer);
  for (const attempt of [1, 2]) {
    expect((await office.topUp("credit", stark, { amount: 500, id: "invoice-1" })).limit === 500, attempt);
  }
  const expires = new Date(Date.now() + 30 * 86_400_000).toISOString().slice(0, 10);
  const gift = await office.topUp("credit", stark, { amount: 300, id: "gift-1", expires });
  expect(gift.limit === 800 && gift.expiring[0].expires === `${expires}T00:00:00Z`, gift);

  expect((await quorate.wait("sold", stark, { ...patience, cost: 250 })).allowed, "the quota and credit do not pay");
  await until("the usage of the quota and the credit", async () => {
    const rows: UsageRow[] = [];
    for await (const row of office.usage({ customer: "stark", pageSize: 1 })) rows.push(row);
    return rows.map((row) => `${row.policy} ${row.used}`).sort().join() === "credit 50,plan 200";
  });
  const credit = (await office.balances("stark")).find((balance) => balance.policy === "credit");
  expect(credit?.limit === 800 && credit.used === 50 && credit.expiring[0].amount === 250, credit);
}

async function serve(): Promise<void> {
  const app = new Hono()
    .use(limit(quorate, "api", async () => acme, { refundFailures: true }))
    .get("/hello", (c) => c.text(c.get("quorate").decision.allowed ? "hello" : "who?"))
    .get("/fail", (c) => c.text("sorry", 502));
  for (const [path, text] of [["/hello", "hello"], ["/fail", "sorry"]]) {
    for (const answer of await atOnce(140, () => app.request(path))) {
      expect(answer.headers.has("ratelimit") && (await answer.text()) === text, answer.status);
    }
  }
}

async function deny(): Promise<void> {
  const askToPay: LimitOptions = { onDenied: (c, decision) => c.text(`denied with ${decision.status}`, 402) };
  const app = new Hono()
    .get("/own", limit(quorate, "streams", () => acme, askToPay))
    .get("/problem", limit(quorate, "streams", () => acme));
  const stream = await quorate.hold("streams", acme);
  expect(stream.decision.allowed, stream.decision);
  const own = await app.request("/own");
  expect(own.status === 402 && own.headers.has("ratelimit") && (await own.text()) === "denied with 429", own.status);
  const problem = await app.request("/problem");
  expect(problem.headers.get("content-type") === "application/problem+json", [...problem.headers]);
  expect(problem.status === 429 && JSON.parse(await problem.text()).status === 429, problem.status);
  await stream.release();

  expect(await quorate.report("explained", acme, { cost: 600 }), "a report");
  const { explanation } = await quorate.check("explained", acme, { cost: 700 });
  expect(explanation?.policy === "money" && explanation.cost === 700 && explanation.remaining === 400, explanation);
  expect(explanation?.detail.includes("$7.00") === true, explanation);
}

async function billStreams(): Promise<void> {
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
  await until("the middleware has settled its calls", async () => (await used("llm", "globex")) === 300);
}

const calls = [findTheRegion, charge, hold, wait, makeMistakes, meter, repeat, pause, chooseReceipts];
for (const part of [...calls, sell, serve, deny, billStreams]) await part();
