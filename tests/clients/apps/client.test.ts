/** What the middleware does not reach of the TypeScript client. */

import assert from "node:assert/strict";
import { createServer, type AddressInfo } from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Quorate, QuorateError } from "quorate";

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
