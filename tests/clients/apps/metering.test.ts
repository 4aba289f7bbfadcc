/** Metered calls, reports and ids of the TypeScript client. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Hono } from "hono";
import { Quorate, type Estimate, type Options, type Values } from "quorate";
import { limit, metered } from "quorate/hono";
import { byHand } from "./simulation.js";

const url = process.env.QUORATE_URL ?? "";
const direct = new Quorate({ url, onFailure: "closed" });
const costs = { tokens: 4000 };

interface Stage {
  quorate: Quorate;
  values: Values;
  /** It loses the next `losses` answers. While it `isDown`, calls do not reach the region. */
  link: { calls: number; losses: number; isDown: boolean };
  warnings: string[];
}

function stage(options: Partial<Options> = {}): Stage {
  const [link, warnings] = [{ calls: 0, losses: 0, isDown: false }, [] as string[]];
  const send: typeof fetch = async (...call) => {
    link.calls++;
    const answer = link.isDown ? undefined : await fetch(...call);
    if (!answer || (link.losses > 0 && link.losses--)) throw new Error("cut");
    return answer;
  };
  const warn = (line: string): number => warnings.push(line);
  const quorate = new Quorate({ url, onFailure: "closed", fetch: send, warn, ...options });
  return { quorate, values: { customer: crypto.randomUUID() }, link, warnings };
}

/** The requests and the tokens that are billed, and the permits that are held. */
async function books(values: Values): Promise<unknown[]> {
  const [requests, tokens, permits] = (await direct.check("chat", values, { cost: 0 })).limits;
  return [requests.used, tokens.used, 60 - Number(permits.remaining)];
}

async function becomes(values: Values, right: number[]): Promise<void> {
  for (let round = 0; round < 200 && String(await books(values)) !== String(right); round++) await sleep(100);
  assert.deepEqual(await books(values), right);
}

for (const receipt of ["always", "never"] as const) {
  test(`with receipts ${receipt}, a call ends once`, async () => {
    const { quorate, values, link } = stage({ receipt });
    const call = await quorate.begin("chat", values, { costs });
    assert.deepEqual([await books(values), call.signal.aborted], [[1, 4000, 1], false]);
    call.add({ tokens: 70 });
    call.set({ tokens: 4990 });
    call.add({ tokens: 10 });
    assert.deepEqual(await Promise.all([call.end(), call.end(), call.refund()]), [true, true, true]);
    assert.deepEqual([await books(values), link.calls, call.signal.aborted], [[1, 5000, 0], 3, true]);
  });

  test(`with receipts ${receipt}, a refund gives back everything`, async () => {
    const { quorate, values, link } = stage({ receipt });
    const call = await quorate.begin("chat", values, { costs });
    call.add({ tokens: 70 });
    assert.ok(await call.refund());
    call.add({ tokens: 5 });
    assert.deepEqual([await books(values), link.calls], [[0, 0, 0], 3]);
  });
}

test("a signal ends a call, also one that has aborted before the answer", async () => {
  const [{ quorate, values }, caller] = [stage(), new AbortController()];
  (await quorate.begin("chat", values, { costs, signal: caller.signal })).add({ tokens: 8 });
  const second = quorate.begin("chat", values, { costs, signal: caller.signal });
  caller.abort();
  assert.ok((await second).signal.aborted);
  await becomes(values, [2, 8, 0]);
});

test("late costs are reported together", async () => {
  const { quorate, values, link } = stage();
  const call = await quorate.begin("chat", values, { costs });
  await call.end();
  for (let count = 0; count < 200; count++) call.add({ tokens: 2 });
  await becomes(values, [1, 400, 0]);
  call.set({ tokens: 390 });
  await becomes(values, [1, 390, 0]);
  assert.ok(link.calls <= 6, `${link.calls} calls`);
});

test("a call renews its permit, and says when it is lost", async () => {
  const { quorate, values, link } = stage();
  const call = await quorate.begin("brief", values, { costs });
  await sleep(3000);
  assert.ok(!call.signal.aborted && !(await direct.check("brief", values)).allowed);
  link.isDown = true;
  while (!(await direct.check("brief", values)).allowed) await sleep(50);
  assert.match(String(call.signal.reason), /lost its permits/);
});

test("mistakes are refused at once", async () => {
  const { quorate, values } = stage();
  await assert.rejects(quorate.begin("chat", values, { costs: {} }), /costs is empty/);
  const denied = await quorate.begin("chat", values, { costs: { tokens: 1e9 } });
  assert.throws(() => denied.add({ tokens: 1 }), /denied/);
  const call = await quorate.begin("chat", values, { costs });
  assert.throws(() => call.add({ tokens: 1, constructor: 1 }), /no cost "constructor"/);
  for (const tokens of [-1, 0.5, NaN, Infinity, 1e15 + 1, undefined, "1"]) {
    assert.throws(() => call.add({ tokens: tokens as number }), /whole number/);
  }
  assert.deepEqual([await denied.end(), await call.end(), await books(values)], [true, true, [1, 0, 0]]);
});

test("an end outlasts an outage", async () => {
  const { quorate, values, link, warnings } = stage();
  const call = await quorate.begin("chat", values, { costs });
  call.add({ tokens: 8 });
  link.isDown = true;
  assert.deepEqual([await call.end(), await books(values)], [false, [1, 4000, 1]]);
  link.isDown = false;
  await becomes(values, [1, 8, 0]);
  assert.equal(warnings.length, 1);
  assert.match(warnings[0], /^Quorate does not answer, so this client keeps/);
});

for (const pauseMs of [0, 2000]) {
  test(`a call that failed open and lasts ${pauseMs} ms is billed once`, async () => {
    const { quorate, values, link } = stage({ onFailure: "open" });
    link.losses = 3;
    const call = await quorate.begin("chat", values, { costs });
    assert.deepEqual([call.decision.decided, await books(values)], [false, [1, 4000, 1]]);
    call.add({ tokens: 8 });
    await sleep(pauseMs);
    assert.deepEqual([await call.end(), await books(values)], [true, [1, 8, 0]]);
  });
}

test("a call that failed closed is refunded, unless its caller may repeat it", async () => {
  const [{ quorate, values, link }, id] = [stage(), crypto.randomUUID()];
  link.losses = 3;
  assert.equal((await quorate.begin("chat", values, { costs })).decision.status, 503);
  await becomes(values, [0, 0, 0]);
  link.losses = 3;
  assert.equal((await quorate.begin("chat", values, { costs, id })).decision.status, 503);
  await sleep(500);
  const call = await quorate.begin("chat", values, { costs, id });
  assert.deepEqual([await books(values), await call.end(), await books(values)], [[1, 4000, 1], true, [1, 0, 0]]);
});

test("an id makes a repeat free", async () => {
  const { quorate, values } = stage();
  const charge = (tokens: number): object => ({ costs: { tokens }, id: `${values.customer}-${tokens}` });
  for (let round = 0; round < 2; round++) {
    assert.ok((await quorate.check("chat", values, charge(1))).allowed);
    assert.ok((await quorate.wait("chat", values, { ...charge(20), withinMs: 9000 })).allowed);
    assert.ok(await quorate.report("chat", values, charge(300)));
    assert.ok((await quorate.hold("chat", values, charge(4000))).decision.allowed);
  }
  assert.deepEqual(await books(values), [3, 4321, 1]);
  await assert.rejects(quorate.check("chat", values, { ...charge(1), cost: 2 }), { quorateStatus: 409 });
});

test("a report is charged once, even if it does not fit", async () => {
  const { quorate, values, link } = stage();
  link.losses = 2;
  assert.ok(await quorate.report("chat", values));
  assert.ok(await quorate.report("chat", values, { cost: 2, costs: { tokens: 1e8 } }));
  assert.deepEqual([await books(values), (await quorate.check("chat", values)).allowed], [[3, 1e8 + 1, 0], false]);
});

test("a settlement, refund, release or report that fails is sent later, and counts once", async () => {
  const { quorate, values, link, warnings } = stage();
  const permit = await quorate.hold("chat", values, { costs, estimate: true });
  const failed = await quorate.check("chat", values, { costs });
  link.isDown = true;
  assert.ok(!(await quorate.settle(permit.decision, { tokens: 8 })) && !(await quorate.refund(permit.decision)));
  await permit.release();
  assert.ok(!(await quorate.refund(failed)) && !(await quorate.report("chat", values, { costs: { tokens: 300 } })));
  [link.isDown, link.losses] = [false, 12];
  assert.ok(await quorate.flush({ withinMs: 60_000 }));
  assert.deepEqual([await books(values), warnings.length], [[1, 308, 0], 1]);
  assert.doesNotMatch(warnings[0], new RegExp(String(values.customer)));
});

for (const fault of ["isDown", "losses"] as const) {
  test(`checks and permits that pass without an answer are billed once: ${fault}`, async () => {
    const { quorate, values, link } = stage({ onFailure: "open" });
    Object.assign(link, fault === "isDown" ? { isDown: true } : { losses: Infinity });
    const charge = { costs: { tokens: 100 } };
    const [kept, settled, refunded, estimate] = await Promise.all(
      [false, false, false, true].map((estimate) => quorate.check("chat", values, { ...charge, estimate })),
    );
    const permit = await quorate.hold("chat", values, charge);
    assert.ok([kept, permit.decision].every(({ allowed, decided }) => allowed && !decided));
    await Promise.all([quorate.settle(settled, { tokens: 20 }), quorate.settle(estimate, { tokens: 3 })]);
    await quorate.refund(refunded);
    Object.assign(link, { isDown: false, losses: 0 });
    assert.ok(await quorate.flush({ withinMs: 60_000 }));
    await becomes(values, [4, 223, 0]);
  });
}

test("a warning's request can be sent by hand, and then counts once", async () => {
  const { quorate, values, link, warnings } = stage();
  const call = await quorate.begin("chat", values, { costs });
  call.add({ tokens: 8 });
  link.isDown = true;
  await Promise.all([call.end(), quorate.report("chat", values, { costs: { tokens: 300 } })]);
  assert.ok(!(await quorate.flush({ withinMs: 0 })));
  for (const { url, body } of warnings.slice(1).map(byHand)) {
    assert.ok((await fetch(url, { method: "POST", body: JSON.stringify(body) })).ok);
  }
  assert.deepEqual(await books(values), [1, 308, 0]);
  link.isDown = false;
  assert.deepEqual([await quorate.flush({ withinMs: 60_000 }), await books(values)], [true, [1, 308, 0]]);
});

test("sleeping calls go on when another process settles", { timeout: 30_000 }, async () => {
  const [{ quorate, values }, signal] = [stage(), AbortSignal.timeout(20_000)];
  const estimate = await direct.check("hourly", values, { costs: { tokens: 1000 } });
  const wait = { withinMs: 7_200_000, costs: { tokens: 300, usd_micros: 7 }, signal };
  const calls = Promise.all([1, 2, 3].map(() => quorate.wait("hourly", values, wait)));
  assert.equal(await Promise.race([calls, sleep(1500)]), undefined);
  await direct.settle(estimate, { tokens: 50 });
  assert.ok((await calls).every(({ allowed }) => allowed));
});

test("a sleeping call adds no denials that are charged", async () => {
  const { quorate, values } = stage();
  await quorate.check("always", values, { costs: { tokens: 1000 } });
  assert.ok((await quorate.wait("always", values, { withinMs: 20_000, costs: { tokens: 500 } })).allowed);
});

test("a limit before a metered call that is denied is refunded", async () => {
  const { quorate, values } = stage();
  const estimate = (): Estimate => ({ costs: { tokens: 1e9 } });
  const app = new Hono()
    .use(limit(quorate, "sold", () => values, { refundFailures: true }))
    .use(metered(quorate, "chat", () => values, estimate, { onDenied: (c) => c.redirect("/") }));
  assert.equal((await app.request("/")).status, 302);
  assert.equal((await direct.check("sold", values, { cost: 0 })).limits[0].used, 0);
});
