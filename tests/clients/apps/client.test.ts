/** What the middleware does not reach of the TypeScript client. */

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { createServer, type AddressInfo } from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Hono } from "hono";
import { Quorate, QuorateError, type Decision, type Values, type Wait } from "quorate";
import { limit, metered } from "quorate/hono";

const url = process.env.QUORATE_URL ?? "";
const quorate = new Quorate({ url, onFailure: "closed" });
const left = async (customer: string): Promise<number | undefined> =>
  (await quorate.check("llm", { customer }, { costs: { tokens: 0 } })).limits.find((l) => l.policy === "tokens")?.used;

test("an estimate is settled once", async () => {
  const customer = crypto.randomUUID();
  const decision = await quorate.check("llm", { customer }, { costs: { tokens: 600 } });
  assert.ok((await quorate.settle(decision, { tokens: 250 })) && (await quorate.settle(decision, { tokens: 250 })));
  await assert.rejects(quorate.settle(decision, { tokens: 1 }), QuorateError);
  assert.equal(await left(customer), 250);
});

test("without a receipt the difference is reported", async () => {
  const customer = crypto.randomUUID();
  const decision = { ...(await quorate.check("llm", { customer }, { costs: { tokens: 600 } })), receipt: undefined };
  assert.ok((await quorate.settle(decision, { tokens: 250 })) && (await quorate.settle(decision, { tokens: 250 })));
  assert.equal(await left(customer), 250);
});

test("a silent server gets the chosen answer", async (context) => {
  const silent = createServer((socket) => socket.unref()).listen(0, "127.0.0.1");
  context.after(() => void silent.close());
  await new Promise((resolve) => silent.once("listening", resolve));
  const url = `http://127.0.0.1:${(silent.address() as AddressInfo).port}`;
  for (const [onFailure, status] of [["open", 200], ["closed", 503]] as const) {
    const decision = await new Quorate({ url, onFailure, timeoutMs: 300 }).check("app", { customer: "a" });
    assert.deepEqual([decision.allowed, decision.status, decision.decided], [status === 200, status, false]);
    assert.match(String(decision.cause), /TimeoutError/);
  }
});

test("a huge value never fails open", async () => {
  const call = new Quorate({ url, onFailure: "open" }).check("app", { customer: "a".repeat(20_000_000) });
  await assert.rejects(call, { name: "QuorateError", quorateStatus: 413 });
});

test("a permit is renewed, and says when it is lost", async () => {
  let isCut = false;
  const cuttable: typeof fetch = (...call) => (isCut ? Promise.reject(new Error("cut")) : fetch(...call));
  const values = { customer: crypto.randomUUID() };
  const permit = await new Quorate({ url, onFailure: "closed", fetch: cuttable }).hold("brief", values);
  await sleep(3000);
  assert.ok(!permit.lost.aborted && !(await quorate.check("brief", values)).allowed);
  isCut = true;
  while (!(await quorate.check("brief", values)).allowed) await sleep(50);
  assert.ok(permit.lost.aborted, "the holder knows before another gets it");
  await permit.release();
});

const second = process.env.SECOND_URL ?? "";

/** A client of two regions. While `first.fault` is set, it answers in the first one's place. */
function ofTwoRegions(fault?: typeof fetch): { client: Quorate; first: { fault?: typeof fetch }; paths: string[] } {
  const [first, paths] = [{ fault }, [] as string[]];
  const send: typeof fetch = (to, init) => {
    if (String(to).startsWith(second)) paths.push(new URL(String(to)).pathname);
    return ((String(to).startsWith(url) && first.fault) || fetch)(to, init);
  };
  return { client: new Quorate({ url: [url, second], onFailure: "closed", fetch: send }), first, paths };
}

for (const [name, fault] of Object.entries<typeof fetch>({
  "refuses connections": (_, init) => fetch(process.env.DEAD_URL ?? "", init),
  "has no Redis": async () => Response.json({ allowed: false, limits: [] }, { status: 503 }),
})) {
  test(`if the first region ${name}, the second is charged, and keeps the charge`, async () => {
    const [{ client, first, paths }, customer] = [ofTwoRegions(fault), crypto.randomUUID()];
    const permit = await client.hold("chat", { customer }, { costs: { tokens: 600 } });
    assert.deepEqual([permit.decision.allowed, permit.decision.url], [true, second]);
    first.fault = undefined;
    while ((await client.check("crowd", { customer })).url !== url) await sleep(100);
    assert.ok(await client.settle(permit.decision, { tokens: 250 }));
    await permit.release();
    assert.deepEqual(paths.slice(-2), ["/v1/settle", "/v1/release"]);
  });
}

for (const [name, fault] of Object.entries<typeof fetch>({
  "a lost answer": (...call) => fetch(...call).then(() => Promise.reject(new Error("cut"))),
  "a late Redis": async () => Response.json({ allowed: false, limits: [], outcome: "unknown" }, { status: 503 }),
})) {
  test(`after ${name} only the next charge goes elsewhere`, async () => {
    const [{ client, paths }, values] = [ofTwoRegions(fault), { customer: crypto.randomUUID() }];
    assert.deepEqual([(await client.check("crowd", values)).status, paths], [503, []]);
    assert.equal((await client.check("crowd", values)).url, second);
  });
}

test("missing values are left out, or empty if all are missing", async () => {
  const some = await quorate.check("crowd", { customer: 7, paid: true, name: "\ud800", plan: null, op: undefined });
  assert.deepEqual(some.request.attributes, { customer: "7", paid: "true", name: "?" });
  assert.equal((await quorate.check("crowd", { customer: undefined })).limits.length, 2);
});

test("Hono frees the permit of an unread answer, and a denial keeps earlier headers", async () => {
  const values = { customer: crypto.randomUUID() };
  const app = new Hono()
    .use((c, next) => (c.header("x-early", "1"), next()))
    .use(limit(quorate, "brief", () => values))
    .get("/", (c) => c.text("hello"));
  assert.equal((await app.request("/")).status, 200);
  while (!(await quorate.check("brief", values)).allowed) await sleep(50);
  const [permit, denial] = [await quorate.hold("brief", values), await app.request("/")];
  await permit.release();
  assert.deepEqual([denial.status, denial.headers.get("x-early")], [429, "1"]);
});

const withinMs = 3_600_000;

/** A client that counts its calls, and loses the first answers. */
function counting(losses = 0): { client: Quorate; sent: { calls: number } } {
  const sent = { calls: 0 };
  const send: typeof fetch = async (...call) => {
    const [number, answer] = [++sent.calls, await fetch(...call)];
    if (number <= losses) throw new Error("cut");
    return answer;
  };
  return { client: new Quorate({ url: [url, second], onFailure: "closed", fetch: send }), sent };
}

const turnsUsed = ({ limits }: Decision): number => limits.find(({ policy }) => policy === "turns")?.used ?? 0;

test("a crowd takes turns with few calls", async () => {
  const [{ client, sent }, values] = [counting(), { customer: crypto.randomUUID() }];
  const decisions = await Promise.all(Array.from({ length: 20 }, () => client.wait("paced", values, { withinMs })));
  assert.ok(decisions.every(({ allowed }) => allowed));
  assert.equal(Math.max(...decisions.map(turnsUsed)), 20);
  // Three for each, and one more if a timer is early. Without a line that would be 210.
  assert.ok(sent.calls > 20 && sent.calls <= 80, `${sent.calls} calls`);
});

test("a hopeless call asks once, and an invalid or cancelled one never", async () => {
  const [{ client, sent }, values] = [counting(), { customer: crypto.randomUUID() }];
  assert.ok((await client.wait("slow", values, { withinMs: 0, cost: 1000 })).allowed);
  const never = await client.wait("slow", values, { withinMs, cost: 1001 });
  const late = await client.wait("slow", values, { withinMs: 600_000, cost: 1000 });
  for (const withinMs of [-1, NaN, Infinity]) await assert.rejects(client.wait("slow", values, { withinMs }), TypeError);
  await assert.rejects(client.wait("slow", values, { withinMs, signal: AbortSignal.abort() }), { name: "AbortError" });
  assert.deepEqual([never.status, late.status, sent.calls], [429, 429, 3]);
});

test("a line moves on when its first is cancelled", async () => {
  const [cancel, values] = [new AbortController(), { customer: crypto.randomUUID() }];
  assert.ok((await quorate.check("slow", values, { cost: 1000 })).allowed);
  const first = quorate.wait("slow", values, { withinMs, cost: 1000, signal: cancel.signal });
  // A cost of 1 fits within a second, so only the line can hold it up.
  while ((await quorate.wait("slow", values, { withinMs: 1500 })).allowed);
  const next = quorate.wait("slow", values, { withinMs, cost: 3 });
  cancel.abort();
  await assert.rejects(first, { name: "AbortError" });
  assert.ok((await next).allowed);
});

/** Empties a bucket that gains a token a second. Returns a call that waits for `cost`, once a token is there. */
async function standFirst(client: Quorate, values: Values, wait: Wait): Promise<{ first: Promise<Decision> }> {
  assert.ok((await quorate.check("slow", values, { cost: 1000 })).allowed);
  const first = client.wait("slow", values, wait);
  while (!(await quorate.check("slow", values, { cost: 0 })).limits[0].remaining) await sleep(100);
  return { first };
}

test("a small call passes after an earlier large one", async () => {
  const values = { customer: crypto.randomUUID() };
  const { first } = await standFirst(quorate, values, { withinMs, cost: 4 });
  const decisions = await Promise.all([first, quorate.wait("slow", values, { withinMs })]);
  assert.deepEqual(decisions.map(({ limits }) => limits[1].used), [1004, 1005]);
});

test("a hopeless call gives up behind another", async (context) => {
  const [{ client, sent }, cancel, values] = [counting(), new AbortController(), { customer: crypto.randomUUID() }];
  const { first } = await standFirst(client, values, { withinMs, cost: 1000, signal: cancel.signal });
  context.after(() => (cancel.abort(), assert.rejects(first)));
  const late = await client.wait("slow", values, { withinMs: 600_000 });
  assert.deepEqual([late.status, late.request.cost, sent.calls], [429, undefined, 1]);
  const never = await client.wait("slow", values, { withinMs, cost: 1001 });
  assert.deepEqual([never.status, never.headers["retry-after"]], [429, undefined]);
});

test("a line opens when its first is overdue", async (context) => {
  let calls = 0;
  const limits = [{ allowed: false, retry_after_ms: 10 }];
  const [asksAgain, stuck] = [new AbortController(), new AbortController()];
  const send: typeof fetch = async () => {
    if (++calls === 1) return Response.json({ allowed: false, limits }, { status: 429 });
    if (calls === 2) await (asksAgain.abort(), once(stuck.signal, "abort"));
    return Response.json({ allowed: true, limits: [{ allowed: true }] });
  };
  const client = new Quorate({ url, onFailure: "closed", fetch: send });
  const first = client.wait("slow", { customer: "a" }, { withinMs });
  context.after(() => (stuck.abort(), first));
  await once(asksAgain.signal, "abort");
  assert.ok(!(await client.wait("slow", { customer: "a" }, { withinMs: 0 })).allowed);
  await sleep(2100);
  assert.ok((await client.wait("slow", { customer: "a" }, { withinMs: 0 })).allowed);
});

test("a wait outlasts lost answers, and is charged once", async () => {
  const decision = await counting(5).client.wait("paced", { customer: crypto.randomUUID() }, { withinMs });
  assert.deepEqual([decision.allowed, decision.url, turnsUsed(decision)], [true, url, 1]);
});

test("without a daemon a wait gets the chosen answer", async () => {
  const [url, values] = [process.env.DEAD_URL ?? "", { customer: "a" }];
  const opened = await new Quorate({ url, onFailure: "open" }).wait("paced", values, { withinMs });
  const closed = await new Quorate({ url, onFailure: "closed" }).wait("paced", values, { withinMs: 1500 });
  assert.deepEqual([opened.status, opened.decided, closed.status, closed.decided], [200, false, 503, false]);
});

test("a crowd that stalls the event loop admits nobody undecided", async () => {
  const [client, values] = [new Quorate({ url, onFailure: "open", timeoutMs: 2000 }), { customer: crypto.randomUUID() }];
  const checks = Array.from({ length: 300 }, () => client.check("crowd", values));
  await null;
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2500);
  assert.equal((await Promise.all(checks)).filter(({ allowed, decided }) => allowed && !decided).length, 0);
});

test("a crowd still fails open without a region", async () => {
  const silent: typeof fetch = (_, init) => sleep(60_000, new Response(), { signal: init?.signal ?? undefined });
  const client = new Quorate({ url, onFailure: "open", fetch: silent });
  const decisions = await Promise.all(Array.from({ length: 300 }, () => client.check("crowd", { customer: "a" })));
  assert.ok(decisions.every(({ allowed }) => allowed));
});

test("a permit has a receipt unless the caller saves it", async () => {
  const values = { customer: crypto.randomUUID() };
  for (const [receipt, kept] of [[undefined, true], ["named_costs", false], ["never", false]] as const) {
    const client = new Quorate({ url, onFailure: "closed", receipt });
    const permit = await client.hold("crowd", values);
    await permit.release();
    for (const decision of [permit.decision, await client.check("crowd", values)]) assert.equal(!!decision.receipt, kept);
    assert.equal(!!(await client.wait("metered", values, { withinMs })).receipt, receipt !== "never");
  }
  assert.throws(() => new Quorate({ url, onFailure: "closed", receipt: "no" as "never" }), TypeError);
});

const sold = async (values: Values): Promise<unknown[]> =>
  (await quorate.check("sold", values, { cost: 0 })).limits.slice(0, 2).map(({ used }) => used);

test("a refund counts once, and only what was charged", async () => {
  const values = { customer: crypto.randomUUID() };
  await quorate.check("sold", values, { cost: 20 });
  for (const receipt of ["always", "never"] as const) {
    for (const charge of [{}, { cost: 3, costs: { words: 7 } }]) {
      const decision = await new Quorate({ url, onFailure: "closed", receipt }).check("sold", values, charge);
      assert.ok((await quorate.refund(decision)) && (await quorate.refund(decision)));
    }
  }
  await quorate.refund(await new Quorate({ url: process.env.DEAD_URL ?? "", onFailure: "open" }).check("sold", values));
  await assert.rejects(quorate.refund(await quorate.check("sold", values, { cost: 9001 })), TypeError);
  assert.deepEqual(await sold(values), [20, 20]);
});

test("Hono refunds an exception that no handler answers", async () => {
  const values = { customer: crypto.randomUUID() };
  const app = new Hono().use(limit(quorate, "sold", () => values, { refundFailures: true }));
  await assert.rejects(async () => app.get("/", () => Promise.reject("no Error")).request("/"));
  assert.deepEqual(await sold(values), [0, 0]);
});

test("a request without a policy is said once", async (context) => {
  const [{ mock }, client] = [context.mock.method(console, "warn", () => {}), new Quorate({ url, onFailure: "closed" })];
  for (const domain of ["crowd", "staff", "crwod"]) {
    assert.ok((await client.check(domain, { op: "secret", customer: "secret" })).allowed);
    assert.ok((await client.wait(domain, { customer: "secret too", op: "secret" }, { withinMs })).allowed);
  }
  await (await client.hold("crowd", { tenant: "secret" })).release();
  await new Quorate({ url: process.env.DEAD_URL ?? "", onFailure: "open" }).check("crowd", { customer: "secret" });
  const lines = mock.calls.map((call) => call.arguments.join());
  assert.equal(lines.length, 3);
  assert.match(lines[2], /no decision, so requests pass, and are reported.*ECONNREFUSED/);
  assert.match(lines[0], /"crwod" with the keys \["customer","op"\]/);
  assert.match(lines[1], /"crowd" with the keys \["tenant"\]/);
  assert.doesNotMatch(lines.join(), /secret/);
});

test("endless keys without a policy do not fill the log", async () => {
  const lines: string[] = [];
  const client = new Quorate({ url, onFailure: "closed", warn: (line) => lines.push(line) });
  for (let number = 0; number < 110; number++) {
    const keys = Array.from({ length: 12 }, (_, part) => `${number}-${part}`.padEnd(60, "k"));
    await client.check("crowd", Object.fromEntries(keys.map((key) => [key, "a"])));
  }
  assert.ok(lines.length === 100 && lines.every(({ length }) => length < 600), `${lines.length} lines`);
});

test("each outage is said once", async () => {
  let [isCut, warnings] = [false, 0];
  const cuttable: typeof fetch = (...call) => (isCut ? Promise.reject(new Error("cut")) : fetch(...call));
  const client = new Quorate({ url, onFailure: "open", fetch: cuttable, warn: () => warnings++ });
  for (isCut of [true, true, false, true]) await client.check("crowd", { customer: "a" }, { cost: 0 });
  assert.equal(warnings, 2);
});

test("a cost that is no number is refused", async () => {
  const values = { customer: crypto.randomUUID() };
  const decision = await quorate.check("llm", values, { costs: { tokens: 600 } });
  for (const tokens of [undefined, NaN, Infinity] as number[]) {
    await assert.rejects(quorate.check("llm", values, { costs: { tokens } }), TypeError);
    await assert.rejects(quorate.report("llm", values, { costs: { tokens } }), TypeError);
    await assert.rejects(quorate.settle(decision, { tokens }), TypeError);
  }
  await assert.rejects(quorate.report("crowd", values, { cost: NaN }), TypeError);
  assert.ok(await quorate.settle(decision, { tokens: 250 }));
});

test("a token, a login and a path reach a proxy", async (context) => {
  const proxy = http.createServer(({ url, headers }, response) => {
    response.setHeader("RateLimit", [String(url), String(headers.authorization)]).end('{"allowed":true}');
  });
  context.after(() => void proxy.close());
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  const host = `127.0.0.1:${(proxy.address() as AddressInfo).port}`;
  for (const options of [{}, { fetch }]) {
    const check = (url: string): Promise<Decision> =>
      new Quorate({ url, onFailure: "closed", token: "t\n", warn: () => {}, ...options }).check("app", { customer: "a" });
    assert.deepEqual((await check(`http://${host}/q/`)).headers, { ratelimit: "/q/v1/check, Bearer t" });
    const { headers, url } = await check(`http://a:%C3%A9@${host}`);
    assert.deepEqual([headers, url], [{ ratelimit: "/v1/check, Basic YTrDqQ==" }, `http://${host}`]);
  }
});

test("a misspelt cost is refused once, and never fails open", async () => {
  let calls = 0;
  const counted: typeof fetch = (...call) => (calls++, fetch(...call));
  const client = new Quorate({ url: [url, second], onFailure: "open", fetch: counted, warn: () => {} });
  const [values, costs] = [{ customer: crypto.randomUUID() }, { token: 900 }];
  const decision = await client.check("metered", values, { costs: { tokens: 600 } });
  const attempts = [
    ...(["check", "hold", "begin", "report"] as const).map((method) => () => client[method]("metered", values, { costs })),
    () => client.wait("metered", values, { costs, withinMs }),
    () => client.settle(decision, costs),
  ];
  for (const attempt of attempts) await assert.rejects(attempt, { name: "QuorateError", quorateStatus: 400 });
  assert.equal(calls, 1 + attempts.length);
  assert.ok(await client.settle(decision, { tokens: 250 }));
  const meter = metered(client, "metered", () => values, () => ({ costs }));
  const app = new Hono().get("/", meter, (c) => c.text("hello")).onError((error, c) => c.text(error.name, 500));
  assert.equal(await (await app.request("/")).text(), "QuorateError");
  assert.equal((await client.check("metered", values, { cost: 0 })).limits[0].used, 250);
});
