/** Calls that are made together travel together, and each keeps what it would have alone. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { test, type TestContext } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { Quorate, type Decision, type Options } from "quorate";
import { Relay, type Script } from "./relay.js";

const [url, second] = [process.env.QUORATE_URL ?? "", process.env.SECOND_URL ?? ""];
const direct = new Quorate({ url, onFailure: "closed", timeoutMs: 60_000 });

/** A customer, and a client whose first choice is a relay. */
async function stage(context: TestContext, options: Partial<Options> = {}) {
  const [relay, values] = [await Relay.before(url, context), { customer: crypto.randomUUID() }];
  const warnings: string[] = [];
  const warn = (line: string): number => warnings.push(line);
  const quorate = new Quorate({ onFailure: "closed", timeoutMs: 60_000, warn, ...options, url: [relay.url, second] });
  const check = (): Promise<Decision> => quorate.check("sold", values, { costs: { words: 10 } });
  /** The requests and the words. */
  const billed = async (): Promise<unknown[]> =>
    (await direct.check("sold", values, { cost: 0 })).limits.slice(0, 2).map(({ used }) => used);
  return { relay, quorate, values, warnings, check, billed };
}

function together<T>(count: number, call: (at: number) => Promise<T>): Promise<T[]> {
  return Promise.all(Array.from({ length: count }, (_, at) => call(at)));
}

const times = (count: number, path: string): string[] => Array<string>(count).fill(path);
const allAllowed = (decisions: Decision[]): boolean => decisions.every(({ allowed, decided }) => allowed && decided);

/** The region decides the whole batch, but the first call is said to have stalled. Single calls go to `alone`. */
function stallingFirst(alone: Script): Script {
  return async (seen, pass) => {
    if (!seen.isBatch) return alone(seen, pass);
    const { answers } = await (await pass()).json();
    return Response.json({ answers: [{ status: 425, headers: {} }, ...answers.slice(1)] });
  };
}

test("a batch gives the answers of single calls, in their order", async (context) => {
  const { relay, quorate } = await stage(context);
  const run = async (isMerged: boolean): Promise<unknown[]> => {
    const [values, decisions] = [{ customer: crypto.randomUUID() }, [] as (Decision | Promise<Decision>)[]];
    for (const cost of [1, 9001, 2, 3]) {
      const decision = quorate.check("sold", values, { cost });
      decisions.push(isMerged ? decision : await decision);
    }
    return (await Promise.all(decisions)).map(({ status, headers, limits, receipt }) => [
      [status, Boolean(receipt), limits[0].used, limits[0].reason],
      [Object.keys(headers).sort(), headers["x-ratelimit-limit"], headers["ratelimit-policy"]],
    ]);
  };
  assert.deepEqual(await run(true), await run(false));
  assert.deepEqual(relay.take(), [...times(4, "check"), "checks 4"]);
});

test("after many lone calls the first of a turn goes at once, until calls come together again", async (context) => {
  const { relay, check } = await stage(context);
  for (let round = 0; round < 8; round++) await check();
  assert.ok(allAllowed(await together(4, check)));
  assert.deepEqual(relay.take(), [...times(9, "check"), "checks 3"]);
  await together(4, check);
  assert.deepEqual(relay.take(), ["checks 4"]);
});

test("a bad call spoils no other", async (context) => {
  const { relay, quorate, values, check, billed } = await stage(context);
  const [misspelt, huge] = [{ costs: { word: 1 } }, { customer: "a".repeat(70_000) }];
  await Promise.all([
    check(),
    assert.rejects(quorate.check("metered", values, misspelt), { quorateStatus: 400, message: /word/ }),
    assert.rejects(quorate.check("sold", huge), { quorateStatus: 413 }),
    assert.rejects(quorate.check("sold", { customer: [1n] as never }), TypeError),
    check(),
  ]);
  assert.deepEqual([relay.take(), await billed()], [["checks 3"], [2, 20]]);
});

test("acquisitions, settlements, reports and releases are merged, and billed exactly", async (context) => {
  const { relay, quorate, values, warnings, billed } = await stage(context);
  const calls = await together(20, () => quorate.begin("sold", values, { costs: { words: 50 } }));
  assert.ok((await together(20, (at) => (calls[at].add({ words: at }), calls[at].end()))).every(Boolean));
  assert.ok((await together(20, () => quorate.report("sold", values, { costs: { words: 1 } }))).every(Boolean));
  assert.deepEqual(relay.take(), ["acquisitions 20", "releases 20", "reports 20", "settlements 20"]);
  assert.deepEqual([await billed(), warnings], [[20, 190 + 20], []]);
});

test("calls of separate callbacks in one turn are merged, with the token and the query", async (context) => {
  const { relay, check } = await stage(context, { token: "t", receipt: "never" });
  const decisions = await together(3, () => nextTurn().then(check));
  assert.ok(allAllowed(decisions) && decisions.every(({ receipt }) => receipt === undefined));
  assert.deepEqual([relay.seen[0].query, relay.seen[0].authorization], ["?receipt=never&stall_ms=10", "Bearer t"]);
  assert.deepEqual(relay.take(), ["checks 3"]);
});

test("a batch is limited in calls and in size", async (context) => {
  const { relay, quorate, check, billed } = await stage(context);
  assert.ok(allAllowed(await together(70, check)));
  assert.deepEqual([relay.take(), await billed()], [["checks 6", "checks 64"], [70, 700]]);
  await together(5, () => quorate.check("sold", { customer: "a".repeat(60_000) }).catch(String));
  assert.deepEqual(relay.take(), ["check", "checks 2", "checks 2"]);
});

test("a user's fetch gets each call by itself", async (context) => {
  const { relay, check } = await stage(context, { fetch });
  assert.ok(allAllowed(await together(3, check)));
  assert.deepEqual(relay.take(), times(3, "check"));
});

test("a stalled call is sent again alone, and the others return first", async (context) => {
  const [{ relay, check, billed }, lease] = [await stage(context), new AbortController()];
  const hasLease = once(lease.signal, "abort");
  relay.script = stallingFirst((_, pass) => hasLease.then(pass));
  const [stalled, ...others] = [check(), check(), check()];
  assert.ok(allAllowed(await Promise.all(others)));
  lease.abort();
  const { allowed, request, url } = await stalled;
  assert.deepEqual([allowed, url, relay.seen[1].items[0].id], [true, relay.url, request.id]);
  assert.deepEqual([relay.take(), await billed()], [["check", "checks 3"], [3, 30]]);
  assert.equal((await check()).url, relay.url, "the region has not failed");
});

test("a stalled call is uncharged, so it may go on to the second region", async (context) => {
  const { relay, check } = await stage(context);
  relay.script = stallingFirst(async () => Response.json({ allowed: false, limits: [] }, { status: 503 }));
  const [stalled, other] = await together(2, check);
  assert.deepEqual([stalled.allowed, stalled.url, other.allowed, other.url], [true, second, true, relay.url]);
  assert.deepEqual(relay.take(), ["check", "checks 2"]);
});

test("a stalled call has all its retries", async (context) => {
  const { relay, check } = await stage(context);
  relay.script = stallingFirst(async () => "lost");
  const [stalled, other] = await together(2, check);
  assert.deepEqual([stalled.status, stalled.url, other.status], [503, relay.url, 200]);
  assert.deepEqual(relay.take(), [...times(3, "check"), "checks 2"]);
});

test("a stalled settlement has not counted, so a report takes its place if the receipt is forgotten", async (context) => {
  const { relay, quorate, values, warnings } = await stage(context);
  const calls = await together(2, () => quorate.begin("metered", values, { costs: { tokens: 50 } }));
  relay.script = stallingFirst(async ({ path }, pass) => (path === "settle" ? Response.json({ settled: false }) : pass()));
  assert.deepEqual(await together(2, (at) => calls[at].end()), [true, true]);
  assert.deepEqual([relay.take(), warnings], [["acquisitions 2", "report", "settle", "settlements 2"], []]);
});

test("a report that the region could count twice goes alone", async (context) => {
  const { relay, quorate, check } = await stage(context, { receipt: "never" });
  const decisions = await together(2, check);
  await together(2, (at) => quorate.settle({ ...decisions[at], remembered: false }, { words: 1 }));
  assert.deepEqual(relay.take(), ["checks 2", "report", "report"]);
});

for (const status of [302, 403, 404, 413]) {
  test(`after a batch has got ${status}, calls go alone for a minute`, async (context) => {
    const { relay, check, billed } = await stage(context);
    relay.script = async ({ isBatch }, pass) => (isBatch ? new Response("no", { status }) : pass());
    for (let round = 0; round < 2; round++) assert.ok(allAllowed(await together(3, check)));
    assert.deepEqual([relay.take(), await billed()], [[...times(6, "check"), "checks 3"], [6, 60]]);
    const now = performance.now.bind(performance);
    context.mock.method(performance, "now", () => now() + 60_000);
    relay.script = (_, pass) => pass();
    await together(3, check);
    assert.deepEqual(relay.take(), ["checks 3"]);
  });
}

for (const [name, answer] of Object.entries<() => ReturnType<Script>>({
  "is lost": async () => "lost",
  "never comes": () => new Promise(() => {}),
  "is a 502": async () => new Response("bad gateway", { status: 502 }),
  "is no JSON": async () => new Response("hello"),
  "lacks one": async () => Response.json({ answers: [{ status: 200, headers: {}, allowed: true }] }),
  "has no statuses": async () => Response.json({ answers: [null, {}, 7] }),
})) {
  test(`if a batch's answer ${name}, each call is repeated in its region, and charged once`, async (context) => {
    const { relay, check, billed } = await stage(context, { timeoutMs: 16_000 });
    relay.script = ({ isBatch }, pass) => (isBatch ? pass().then(answer) : pass());
    const decisions = await together(3, check);
    assert.ok(allAllowed(decisions) && decisions.every(({ url }) => url === relay.url));
    assert.deepEqual([relay.take(), await billed()], [[...times(3, "check"), "checks 3"], [3, 30]]);
  });
}

test("a crowd whose time is over when its batches are refused admits nobody undecided", async (context) => {
  const { relay, check } = await stage(context, { onFailure: "open", timeoutMs: 2000 });
  relay.script = async ({ isBatch }) => (isBatch ? new Response("no", { status: 404 }) : new Promise(() => {}));
  const decisions = together(300, check);
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2500);
  assert.equal((await decisions).filter(({ allowed }) => allowed).length, 0);
});

test("the calls of a batch that cannot be sent go to the second region", async () => {
  const quorate = new Quorate({ url: [process.env.DEAD_URL ?? "", second], onFailure: "closed", timeoutMs: 60_000 });
  const decisions = await together(3, () => quorate.check("sold", { customer: crypto.randomUUID() }));
  assert.ok(allAllowed(decisions) && decisions.every(({ url }) => url === second));
});

test("what passes while a batch is unanswered is billed once", async (context) => {
  const { relay, quorate, check, billed } = await stage(context, { onFailure: "open" });
  relay.script = (_, pass) => pass().then(() => "lost");
  assert.ok((await together(3, check)).every(({ allowed, decided }) => allowed && !decided));
  relay.script = (_, pass) => pass();
  assert.deepEqual([await quorate.flush({ withinMs: 30_000 }), await billed()], [true, [3, 30]]);
});

test("a call that is cancelled in a batch ends alone", async (context) => {
  const [{ relay, quorate, values, billed }, cancel] = [await stage(context), new AbortController()];
  relay.script = (_, pass) => (cancel.abort(), pass());
  const begin = (signal?: AbortSignal) => quorate.begin("sold", values, { costs: { words: 50 }, signal });
  const [cancelled, other] = await Promise.all([begin(cancel.signal), begin()]);
  assert.deepEqual([cancelled.signal.aborted, other.signal.aborted], [true, false]);
  other.add({ words: 7 });
  assert.deepEqual([await cancelled.end(), await other.end(), await billed()], [true, true, [2, 7]]);
});

test("fake timers hold up no call", async (context) => {
  const { check } = await stage(context);
  const { mock } = context.mock.method(globalThis, "setImmediate", () => {});
  const decisions = together(2, check);
  mock.restore();
  assert.ok(allAllowed(await decisions));
});

test("only permits are released", async (context) => {
  const { relay, quorate, values } = await stage(context);
  for (const domain of ["outer", "slow", "staff", "sold"]) {
    const { decision, handle, release } = await quorate.hold(domain, values);
    assert.ok(decision.allowed && handle, domain);
    await release();
  }
  assert.deepEqual(relay.take(), [...times(4, "acquire"), "release"]);
});
