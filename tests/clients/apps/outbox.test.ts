/** What the client sends, and when, through outages in simulated time. */

import assert from "node:assert/strict";
import { test } from "node:test";
import type { Decision } from "quorate";
import { answer, byHand, FIRST, HOUR, MINUTE, OTHER, SECOND, Simulation, START, type Call } from "./simulation.js";

const [acme, costs] = [{ customer: "acme" }, { tokens: 4000 }];
const amounts = (calls: Call[]): unknown[] => calls.map(({ body }) => [body.cost, body.costs?.tokens]);
const minuteOf = ({ at, body }: Call): number => Math.floor((at - (body.age_ms ?? 0) - START) / MINUTE);
const total = (calls: Call[]): number => calls.reduce((sum, { body }) => sum + (body.cost ?? 0), 0);
/** A name of which the client has room for about 140. */
const long = (at: number): string => String(at).padEnd(60_000, "x");

function checks(world: Simulation, count: number, name: (at: number) => string = () => "acme"): Promise<Decision[]> {
  const check = (_: unknown, at: number): Promise<Decision> => world.quorate.check("api", { customer: name(at) });
  return world.during(Promise.all(Array.from({ length: count }, check)));
}

test("only metered calls and those that ask for it are estimates", async (context) => {
  const world = new Simulation(context);
  const { quorate } = world;
  await quorate.begin("llm", acme, { costs });
  await quorate.hold("llm", acme, { costs, estimate: true });
  assert.equal((await quorate.check("llm", acme, { costs, estimate: true })).openMs, MINUTE);
  await quorate.check("llm", acme, { costs });
  await quorate.report("llm", acme, { costs, estimate: true } as object);
  assert.deepEqual(world.attempts.map(({ body }) => body.estimate), [true, true, true, undefined, undefined]);
});

test("a call tells its costs when they change, and in time when they do not", async (context) => {
  const world = new Simulation(context);
  const call = await world.quorate.begin("llm", acme, { costs });
  for (let second = 0; second < 12; second++) {
    call.add({ tokens: 1 });
    await world.pass(SECOND);
  }
  await world.pass(40 * SECOND);
  await call.end();
  await world.pass(MINUTE);
  const told = world.answered("progress").map(({ at, body }) => [(at - START) / SECOND, body.costs?.tokens]);
  assert.deepEqual(told, [[5, 5], [10, 10], [15, 12], [30, 12], [45, 12]]);
});

test("signs of life outlast an outage, and end with their estimate", async (context) => {
  const world = new Simulation(context);
  (await world.quorate.begin("llm", acme, { costs })).add({ tokens: 7 });
  world.fate = "refused";
  await world.pass(22 * SECOND);
  world.fate = "answered";
  await world.pass(6 * SECOND);
  assert.deepEqual(amounts(world.answered("progress")), [[1, 7]]);
  world.fate = answer(200, { open_ms: 0 });
  const before = world.attempts.length;
  await world.pass(5 * MINUTE);
  assert.equal(world.attempts.length, before + 1);
});

test("an outage stops only the calls that may hold permits", async (context) => {
  const world = new Simulation(context);
  const others = [{ full_ms: 0 }, { used: 0 }, { paid: 0 }, { mode: "unlimited" }, { mode: "exempt" }];
  const calls = [];
  for (const limits of [others, [...others, { mode: "split" }]]) {
    world.fate = answer(200, { allowed: true, limits, lease: "handle", expires_ms: MINUTE });
    calls.push(await world.quorate.begin("llm", acme, { costs }));
  }
  world.fate = "refused";
  await world.pass(5 * MINUTE);
  assert.deepEqual(calls.map(({ signal }) => signal.aborted), [false, true]);
});

test("a settlement is kept for 48 hours, and tried every few seconds", async (context) => {
  const world = new Simulation(context);
  const call = await world.quorate.begin("llm", acme, { costs });
  call.add({ tokens: 8 });
  world.fate = "refused";
  assert.equal(await world.during(call.end()), false);
  await world.pass(10 * MINUTE);
  const times = world.attempts.filter(({ path }) => path === "settle").map(({ at }) => at);
  assert.ok(times.every((at, index) => index === 0 || at - times[index - 1] <= 5 * SECOND) && times.length < 700);
  world.skip(47 * HOUR);
  world.fate = "answered";
  await world.pass(5 * SECOND);
  assert.deepEqual([amounts(world.answered("settle")), world.losses], [[[undefined, 8]], []]);
});

test("what can no longer count gets one warning, with the request", async (context) => {
  const world = new Simulation(context);
  const call = await world.quorate.begin("llm", acme, { costs });
  call.add({ tokens: 8 });
  world.fate = "lost";
  await world.during(Promise.all([call.end(), world.quorate.report("llm", acme, { costs, id: "job" })]));
  for (const [hours, losses] of [[22, 0], [2, 1], [25, 2], [25, 2]]) {
    world.skip(hours * HOUR);
    await world.pass(10 * SECOND);
    assert.equal(world.losses.length, losses);
  }
  const [report, settlement] = world.losses.map(byHand);
  assert.equal(Math.round(Number(report.body.age_ms) / HOUR), 24);
  const body = { id: "job", domain: "llm", attributes: acme, cost: 0, costs, age_ms: report.body.age_ms };
  assert.deepEqual(report, { url: `${FIRST}/v1/report`, body });
  const { receipt } = call.decision;
  assert.deepEqual(settlement, { url: `${FIRST}/v1/settle`, body: { receipt, costs: { tokens: 8 } } });
  assert.match(world.losses[1], /"customer":"acme"/);
});

test("a refusal is not tried again, and a proxy's 429 or 404 is", async (context) => {
  const world = new Simulation(context);
  world.fate = answer(429, {});
  assert.equal(await world.quorate.report("llm", acme, { costs }), false);
  world.fate = answer(404, {});
  await world.pass(300);
  world.fate = answer(400, { detail: "no such cost" });
  await world.pass(MINUTE);
  assert.deepEqual([world.attempts.length, world.losses.length], [3, 1]);
  assert.match(world.losses[0], /refused with 400.*no such cost/);
});

test("requests that have passed are added up by customer and minute", async (context) => {
  const world = new Simulation(context);
  world.fate = "refused";
  for (const count of [30, 20, 10]) {
    await checks(world, count);
    await world.pass(30 * SECOND);
  }
  await checks(world, 2, () => "globex");
  await world.during(world.quorate.hold("api", acme, { costs }));
  await world.during(world.quorate.wait("api", acme, { costs, withinMs: HOUR }));
  await world.during(world.quorate.check("api", acme, { cost: 0 }));
  await world.pass(HOUR);
  world.fate = "answered";
  await world.pass(5 * SECOND);
  const sums = new Map<string, number>();
  for (const call of world.answered("report")) {
    const key = `${call.body.attributes?.customer} ${minuteOf(call)} ${call.body.costs?.tokens}`;
    sums.set(key, (sums.get(key) ?? 0) + Number(call.body.cost));
  }
  const right = { "acme 0 undefined": 50, "acme 1 undefined": 10, "globex 1 undefined": 2, "acme 1 8000": 2 };
  assert.deepEqual(Object.fromEntries(sums), right);
  // A sum takes no more while it is on its way.
  assert.ok(world.answered("report").length <= 6);
});

test("a sum that may have been sent keeps its id, its amount and its region", async (context) => {
  const world = new Simulation(context, { url: [FIRST, OTHER] });
  world.fate = "refused";
  await checks(world, 3);
  world.fate = ({ region, path }) => (region === OTHER && path === "report" ? "lost" : "refused");
  await world.pass(5 * SECOND);
  world.fate = "refused";
  await checks(world, 4);
  world.fate = ({ region }) => (region === FIRST ? "answered" : "refused");
  await world.pass(MINUTE);
  world.fate = "answered";
  await world.pass(5 * SECOND);
  const reports = world.answered("report");
  assert.deepEqual(reports.map(({ region, body }) => [region, body.cost]), [[FIRST, 4], [OTHER, 3]]);
  assert.equal(reports[1].body.id, world.attempts.find(({ fate }) => fate === "lost")?.body.id);
});

test("a repeated report follows the one that is kept", async (context) => {
  const world = new Simulation(context, { url: [FIRST, OTHER] });
  const report = (): Promise<boolean> => world.during(world.quorate.report("llm", acme, { costs, id: "job" }));
  world.fate = ({ region }) => (region === FIRST ? "lost" : "answered");
  assert.deepEqual([await report(), await report()], [false, false]);
  world.fate = "answered";
  assert.ok(await report());
  await world.pass(MINUTE);
  assert.deepEqual(world.answered("report").map(({ region }) => region), [FIRST]);
});

test("an estimate that has passed is reported at its true cost, in the minute of its start", async (context) => {
  const world = new Simulation(context);
  const { quorate } = world;
  world.fate = "refused";
  const begin = (): ReturnType<typeof quorate.begin> => world.during(quorate.begin("llm", acme, { costs }));
  const [call, failed] = [await begin(), await begin()];
  const checked = await world.during(quorate.check("llm", acme, { costs, estimate: true }));
  await world.pass(3 * MINUTE);
  call.add({ tokens: 8 });
  await world.during(Promise.all([call.end(), failed.refund()]));
  for (let round = 0; round < 2; round++) assert.ok(!(await world.during(quorate.settle(checked, { tokens: 30 }))));
  call.add({ tokens: 100 });
  await world.pass(2 * SECOND);
  world.fate = "answered";
  await world.pass(5 * SECOND);
  const reports = world.answered("report");
  const tokens = reports.reduce((sum, { body }) => sum + Number(body.costs?.tokens), 0);
  assert.deepEqual([total(reports), tokens, new Set(reports.map(minuteOf))], [2, 138, new Set([0])]);
  assert.ok(await quorate.settle(checked, { tokens: 30 }));
  await assert.rejects(quorate.settle(checked, { tokens: 31 }), { quorateStatus: 409 });
});

test("a check that has passed can be settled and refunded before it is reported", async (context) => {
  const world = new Simulation(context);
  const check = (customer: string): Promise<Decision> =>
    world.during(world.quorate.check("llm", { customer }, { costs }));
  world.fate = "refused";
  await world.during(world.quorate.refund(await check("globex")));
  await world.during(world.quorate.settle(await check("acme"), { tokens: 8 }));
  world.fate = "answered";
  await world.pass(5 * SECOND);
  assert.deepEqual(amounts(world.answered("report")), [[1, 8]]);
});

test("a refund does not overtake a kept report with another id", async (context) => {
  const world = new Simulation(context);
  world.fate = ({ body }) => (Number(body.cost) > 0 ? "lost" : "answered");
  await world.during(world.quorate.report("llm", acme, { cost: 100, id: "job" }));
  assert.equal(await world.during(world.quorate.report("llm", acme, { cost: -30, id: "undone" })), false);
  await world.pass(MINUTE);
  world.fate = "answered";
  await world.pass(10 * SECOND);
  assert.deepEqual(world.answered("report").map(({ body }) => body.cost), [100, -30]);
});

test("a refund does not overtake what it corrects", async (context) => {
  const world = new Simulation(context);
  const decided = await world.quorate.check("llm", acme, { costs });
  world.fate = "refused";
  const passed = await world.during(world.quorate.check("llm", acme, { costs }));
  world.fate = "lost";
  await world.during(world.quorate.settle(decided, { tokens: 8 }));
  await world.pass(SECOND);
  world.fate = ({ body }) => (Number(body.costs?.tokens) > 0 ? "lost" : "answered");
  await world.during(Promise.all([passed, decided].map((decision) => world.quorate.refund(decision))));
  await world.pass(MINUTE);
  assert.deepEqual([world.answered("report"), world.answered("settle")], [[], []]);
  world.fate = "answered";
  await world.pass(10 * SECOND);
  assert.deepEqual(amounts(world.answered("report")), [[1, 4000], [-1, -4000]]);
  assert.deepEqual(amounts(world.answered("settle")), [[undefined, 8], [0, 0]]);
});

for (const [name, fate, reported] of [
  ["admitted", "answered", 0],
  ["known", answer(409, {}), 0],
  ["denied", answer(429, { allowed: false, limits: [] }), 1],
] as const) {
  test(`a check in doubt is repeated, and reported only if it is denied: it is ${name}`, async (context) => {
    const world = new Simulation(context);
    world.fate = "lost";
    const [{ request }] = await checks(world, 1);
    await world.pass(30 * SECOND);
    world.fate = ({ path }) => (path === "check" ? fate : "answered");
    await world.pass(MINUTE);
    const repeats = world.attempts.filter(({ path, fate }) => path === "check" && fate !== "lost");
    assert.deepEqual(repeats.map(({ body }) => body.id), [request.id]);
    assert.deepEqual([total(world.answered("report")), world.losses], [reported, []]);
  });
}

for (const reason of ["paused", "suspended", "store_unavailable"]) {
  test(`a repeat that is denied as ${reason} does not show that its check was not charged`, async (context) => {
    const world = new Simulation(context);
    world.fate = "lost";
    await checks(world, 1);
    const denial = answer(429, { allowed: false, limits: [{ allowed: false, reason }] });
    world.fate = ({ path }) => (path === "check" ? denial : "answered");
    await world.pass(MINUTE);
    assert.deepEqual([world.answered("report"), world.losses.length], [[], 1]);
  });
}

test("a refund goes to the region that has the report of its check", async (context) => {
  const world = new Simulation(context, { url: [FIRST, OTHER] });
  world.fate = "refused";
  const [, second] = await checks(world, 2);
  world.fate = ({ region }) => (region === OTHER ? "answered" : "refused");
  await world.pass(5 * SECOND);
  world.fate = "answered";
  while ((await checks(world, 1))[0].url !== FIRST) await world.pass(SECOND);
  assert.ok(await world.quorate.refund(second));
  assert.deepEqual(world.answered("report").map(({ region, body }) => [region, body.cost]), [[OTHER, 2], [OTHER, -1]]);
});

test("a doubt that outlasts its id goes to the customer, and is told", async (context) => {
  const world = new Simulation(context);
  world.fate = "lost";
  const [first] = await checks(world, 5);
  await world.pass(5 * MINUTE);
  assert.ok(world.attempts.every(({ at }) => at < START + 50 * SECOND));
  assert.deepEqual(world.losses.map((line) => byHand(line).body.cost), [5]);
  assert.match(world.losses[0], /may have been charged already/);
  world.fate = "answered";
  assert.equal(await world.quorate.refund(first), false);
  await world.pass(MINUTE);
  assert.deepEqual([world.answered("report"), byHand(world.losses[1]).body.cost], [[], -1]);
});

test("an estimate in doubt is left to lapse, and its true cost is reported", async (context) => {
  const world = new Simulation(context);
  world.fate = ({ path }) => (path === "acquire" ? "lost" : "refused");
  const call = await world.during(world.quorate.begin("llm", acme, { costs }));
  call.add({ tokens: 8 });
  assert.equal(await world.during(call.end()), false);
  await world.pass(5 * MINUTE);
  world.fate = "answered";
  await world.pass(5 * SECOND);
  assert.deepEqual([world.answered("acquire"), amounts(world.answered("report")), world.losses], [[], [[1, 8]], []]);
});

test("permits that a repeat brings are released", async (context) => {
  const world = new Simulation(context);
  world.fate = "lost";
  await world.during(world.quorate.hold("api", acme));
  world.fate = "answered";
  await world.pass(5 * SECOND);
  assert.deepEqual(["acquire", "release", "report"].map((path) => world.answered(path).length), [1, 1, 0]);
});

for (const [outage, path] of [[30 * SECOND, "check"], [5 * MINUTE, "report"]] as const) {
  test(`a call that passes twice with its caller's id is sent under one id, as a ${path}`, async (context) => {
    const world = new Simulation(context);
    world.fate = "refused";
    for (let round = 0; round < 2; round++) await world.during(world.quorate.check("api", acme, { id: "job" }));
    await world.pass(outage);
    world.fate = "answered";
    await world.pass(5 * SECOND);
    const sent = world.attempts.filter(({ fate }) => fate === "answered").map(({ path, body }) => `${path} ${body.id}`);
    assert.deepEqual([...new Set(sent)], [path === "check" ? "check job" : "report passed:job"]);
  });
}

for (const [fate, reports] of [["refused", [[0, -3992]]], ["lost", []]] as const) {
  test(`a forgotten receipt is replaced by a report unless it may have been settled: ${fate}`, async (context) => {
    const world = new Simulation(context);
    world.fate = answer(200, { allowed: true, limits: [{}], receipt: "not open" });
    const call = await world.quorate.begin("llm", acme, { costs });
    call.add({ tokens: 8 });
    world.fate = fate;
    await world.during(call.end());
    world.fate = ({ path }) => (path === "settle" ? answer(200, { settled: false }) : "answered");
    await world.pass(MINUTE);
    assert.deepEqual(amounts(world.answered("report")), reports);
    assert.deepEqual(world.losses.map((line) => byHand(line).body.costs), fate === "lost" ? [{ tokens: -3992 }] : []);
  });
}

test("a call of more than 48 hours reports what it has not told", async (context) => {
  const world = new Simulation(context);
  const call = await world.quorate.begin("llm", acme, { costs });
  call.add({ tokens: 8 });
  await world.pass(6 * SECOND);
  call.add({ tokens: 30 });
  world.fate = ({ path }) => (path === "settle" ? answer(200, { settled: false }) : "answered");
  assert.deepEqual([await call.end(), amounts(world.answered("report"))], [true, [[0, 30]]]);
});

test("an amount that Quorate refuses takes no other with it", async (context) => {
  const world = new Simulation(context);
  world.fate = "refused";
  await world.during(Promise.all([2, 0.5, 1e15, 3].map((cost) => world.quorate.check("api", acme, { cost }))));
  world.fate = "answered";
  await world.pass(5 * SECOND);
  assert.deepEqual(new Set(world.answered("report").map(({ body }) => body.cost)), new Set([5, 0.5, 1e15]));
});

test("one that keeps failing holds up no others", async (context) => {
  const world = new Simulation(context);
  world.fate = "refused";
  await checks(world, 50, String);
  world.fate = ({ body }) => (Number(body.attributes?.customer) < 10 ? answer(503, { allowed: false }) : "answered");
  await world.pass(MINUTE);
  assert.equal(total(world.answered("report")), 40);
});

test("a full client adds up across minutes, and only then gives up", async (context) => {
  const world = new Simulation(context);
  world.fate = "refused";
  for (let minute = 0; minute < 3; minute++) {
    await checks(world, 100, long);
    await world.pass(MINUTE);
  }
  await checks(world, 30, (at) => long(100 + at));
  assert.equal(world.losses.length, 0);
  await checks(world, 70, (at) => long(200 + at));
  assert.ok(world.losses.length > 50 && world.losses.every((line) => line.includes("no room")));
  world.fate = "answered";
  await world.pass(MINUTE);
  const byPerson = world.losses.reduce((sum, line) => sum + Number(byHand(line).body.cost), 0);
  assert.equal(total(world.answered("report")) + byPerson, 400);
});

test("it keeps 20,000 at most", async (context) => {
  const world = new Simulation(context, { timeoutMs: 10 });
  world.fate = "refused";
  for (let part = 0; part < 201; part++) await checks(world, 100, (at) => `${part} ${at}`);
  assert.equal(world.losses.length, 100);
});

test("doubts leave room for settlements", async (context) => {
  const world = new Simulation(context);
  const decision = await world.quorate.check("llm", { customer: long(0) }, { costs });
  world.fate = "lost";
  for (let part = 0; part < 4; part++) await checks(world, 100, () => long(1));
  await world.during(world.quorate.settle(decision, { tokens: 8 }));
  world.fate = "answered";
  await world.pass(10 * SECOND);
  assert.deepEqual(amounts(world.answered("settle")), [[undefined, 8]]);
});

test("a flush warns of what is left, and that is still sent as the warning has it", async (context) => {
  const world = new Simulation(context);
  const flush = (): Promise<boolean> => world.during(world.quorate.flush({ withinMs: 10 * SECOND }));
  world.fate = "refused";
  await checks(world, 3);
  assert.deepEqual([await flush(), await flush(), world.losses.length], [false, false, 1]);
  await checks(world, 4);
  world.fate = "answered";
  assert.ok(await flush());
  const sent = new Map(world.answered("report").map(({ body }) => [body.id, body.cost]));
  assert.deepEqual([sent.get(byHand(world.losses[0]).body.id), total(world.answered("report"))], [3, 7]);
  await assert.rejects(world.quorate.flush({ withinMs: NaN }), TypeError);
});

test("a later call takes over from a request whose work was dropped", async (context) => {
  const world = new Simulation(context, { url: [FIRST, OTHER] });
  world.fate = "refused";
  await checks(world, 3);
  world.fate = ({ region }) => (region === OTHER ? new Promise(() => {}) : "refused");
  await world.pass(SECOND);
  world.dropTimers();
  world.fate = "answered";
  await world.pass(MINUTE);
  assert.deepEqual(world.answered("report"), []);
  await checks(world, 1);
  await world.pass(SECOND);
  assert.deepEqual(world.answered("report").map(({ region, body }) => [region, body.cost]), [[OTHER, 3]]);
});
