/** The back office's calls, under the policies of office.yaml. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type AddressInfo } from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { BackOffice, Quorate, QuorateError, UnavailableError } from "quorate";
import type { Balance, Name, TopUp, UsageQuery, UsageRow, Values } from "quorate";

const { QUORATE_URL = "", ADMIN_URL: url = "", DEAD_URL = "", TOKEN: token, NAMES = "" } = process.env;
const quorate = new Quorate({ url: QUORATE_URL, onFailure: "closed", timeoutMs: 30_000 });
const office = new BackOffice({ url, token });
const [start, end] = [0, 1].map((years) => `${new Date().getUTCFullYear() + years}-01-01T00:00:00Z`);

async function spend(tokens: number, values: Values, domain = "sold"): Promise<void> {
  assert.ok(await quorate.report(domain, values, { costs: { tokens } }));
}

async function balance(name: Name, policy: string): Promise<Balance | undefined> {
  return (await office.balances(name)).find((balance) => balance.policy === policy);
}

async function all(rows: AsyncIterable<UsageRow>): Promise<UsageRow[]> {
  const read = [];
  for await (const row of rows) read.push(row);
  return read.sort((a, b) => a.used - b.used);
}

const used = async (query: UsageQuery): Promise<number[]> => (await all(office.usage(query))).map((row) => row.used);

async function becomes(read: () => Promise<unknown>, expected: unknown): Promise<void> {
  for (let tries = 0; tries < 200 && !isDeepStrictEqual(await read(), expected); tries++) await sleep(100);
  assert.deepEqual(await read(), expected);
}

/** A client that loses the next `losses` answers. */
function lossy(): { office: BackOffice; calls: number; losses: number } {
  const send: typeof fetch = async (target, options) => {
    link.calls++;
    const response = await fetch(target, options);
    if (link.losses === 0) return response;
    link.losses--;
    await response.text();
    throw new Error("the answer is lost");
  };
  const link = { office: new BackOffice({ url, token, fetch: send }), calls: 0, losses: 0 };
  return link;
}

/** A client behind a proxy with these answers, of which it repeats the last. */
function proxied(...answers: [number, string][]): { office: BackOffice; targets: unknown[] } {
  const targets: unknown[] = [];
  const send: typeof fetch = async (target, options) => {
    assert.equal(options?.redirect, "manual");
    const [status, body] = answers[Math.min(targets.push(target), answers.length) - 1];
    return new Response(body, { status });
  };
  return { office: new BackOffice({ url: `${DEAD_URL}/admin/`, fetch: send }), targets };
}

test("balances show the quota and the credit", async () => {
  const customer = crypto.randomUUID();
  const free = { policy: "plan", values: {}, limit: 1000, top_ups: 0, used: 0, remaining: 1000, debt: 0, start, end };
  const nothing = { withheld: 0, expiring: [], expired: 0, held: 0, abandoned: 0 };
  assert.deepEqual(await balance(customer, "plan"), { ...free, ...nothing });
  await office.setCustomer(customer);
  const bought = await office.topUp("credit", { customer }, { amount: 500n, id: "pay-1" });
  assert.deepEqual(bought, { policy: "credit", limit: 500, end: null, expiring: [], warnings: [], repeated: false });
  await spend(1200, { customer });
  await becomes(async () => (await balance(customer, "credit"))?.remaining, 300);
});

test("a change with a date is listed until it is cancelled", async () => {
  const name = crypto.randomUUID();
  await office.setCustomer(name, { plan: "pro", until: new Date("2099-03-17"), reason: "trial" });
  await office.setCustomer(name, { limits: { teams: 7 }, at: "period-end" });
  const [trial, later] = (await office.customer(name))?.scheduled ?? [];
  assert.deepEqual([trial.at, trial.until, trial.reason], [null, "2099-03-17T00:00:00Z", "trial"]);
  assert.deepEqual([later.at, later.period_end, later.set], [end, true, { limits: { teams: { quota: 7 } } }]);
  assert.equal(await office.cancelChange(name, later.id, { reason: "stays" }), true);
  assert.equal(await office.cancelChange(name, later.id), false);
  const now = await office.customer(name);
  assert.deepEqual([now?.plan, now?.limits, now?.scheduled, now?.history[0].reason], ["pro", {}, [trial], "stays"]);
  await assert.rejects(office.setCustomer(name, { plan: null, at: "2020-01-01" }), /at: has passed/);
  await assert.rejects(office.setCustomer(name, { plan: null, until: new Date("soon") }), /until is an invalid date/);
});

test("balances and rows show what open estimates hold", async () => {
  const customer = crypto.randomUUID();
  const amounts = async (): Promise<unknown[]> => {
    const found = [await balance(customer, "plan"), ...(await all(office.usage({ customer, policy: "plan" })))];
    return found.map((one) => [one?.used, one?.held, one?.abandoned]);
  };
  await spend(100, { customer });
  const decision = await quorate.check("sold", { customer }, { costs: { tokens: 600 }, estimate: true });
  await becomes(amounts, Array(2).fill([700, 600, 0]));
  assert.ok(await quorate.settle(decision, { tokens: 20 }));
  await becomes(amounts, Array(2).fill([120, 0, 0]));
});

test("a statement has a customer's credit by month", async () => {
  const [customer, now] = [crypto.randomUUID(), new Date()];
  await assert.rejects(office.statement(customer), { name: "QuorateError", quorateStatus: 404 });
  await office.setCustomer(customer);
  await office.topUp("credit", { customer }, { amount: 500, id: "bought" });
  await spend(1200, { customer });
  await becomes(async () => (await office.statement(customer, { since: now })).at(-1)?.closing, 300);
  const [first] = await office.statement(customer, { until: `${now.getUTCFullYear() + 1}-12`, policy: "credit" });
  assert.deepEqual([first.customer, first.policy, first.opening, first.bought], [customer, "credit", 0, 500]);
  assert.deepEqual(await office.statement(customer, { until: "2020-01" }), []);
});

test("a statement takes months as text or dates, and no other options", async () => {
  const { office, targets } = proxied([200, '{"statements": []}']);
  await office.statement("a/b", { since: new Date("2027-03-01T01:00:00+02:00"), until: "2027-04" });
  for (const query of [{ from: "2027-01" }, { since: new Date(NaN) }, "2027-01"]) {
    await assert.rejects(office.statement("a", query as object), TypeError);
  }
  assert.deepEqual(targets, [`${DEAD_URL}/admin/v1/customers/a%2Fb/statement?from=2027-02&to=2027-04`]);
});

test("a change keeps what it leaves out", async () => {
  const [name, anchor, reason] = [crypto.randomUUID(), "2026-03-17T09:00:00Z", "order #7 & 100% of Zoë's"];
  const terms = async (): Promise<unknown[]> => {
    const customer = await office.customer(name);
    return [customer?.plan, customer?.anchor, customer?.suspended, customer?.limits];
  };
  assert.equal(await office.customer(name), null);
  const limits = { teams: { quota: 7 }, pace: { rate: "5/s", burst: 9 } };
  await office.setCustomer(name, { plan: "pro", anchor: new Date(anchor), limits, reason });
  assert.deepEqual(await terms(), ["pro", anchor, false, limits]);
  const customer = await office.customer(name);
  assert.deepEqual([customer?.in_force.plan, customer?.history[0].reason], [{ quota: 5000 }, reason]);
  await office.setCustomer(name, { plan: undefined, suspended: true, limits: { pace: null, plan: 8n } });
  assert.deepEqual(await terms(), ["pro", anchor, true, { teams: { quota: 7 }, plan: { quota: 8 } }]);
  await office.setCustomer(name, { plan: null, anchor: null, suspended: false, limits: null });
  assert.deepEqual(await terms(), [null, null, false, {}]);
});

test("a top-up counts once and can be taken back", async () => {
  const values = { team: crypto.randomUUID(), above: "x" };
  const first = await office.topUp("teams", values, { amount: 50, id: 7 });
  assert.deepEqual([first.limit, first.end], [150, end]);
  assert.match(first.warnings[0], /is not registered/);
  const second = await office.topUp("teams", values, { amount: 50, id: "7" });
  assert.deepEqual([second.limit, first.repeated, second.repeated], [150, false, true]);
  await assert.rejects(office.topUp("teams", values, { amount: 51, id: 7 }), { quorateStatus: 409 });
  assert.equal((await office.topUp("teams", values, { amount: -20, id: 8 })).limit, 130);
});

test("dated credit is spent first and expires", async () => {
  const [customer, day] = [crypto.randomUUID(), `${new Date().getUTCFullYear() + 2}-03-17`];
  const add = (amount: number, id: string, expires: Date | string | null): Promise<TopUp> =>
    office.topUp("credit", { customer }, { amount, id, expires });
  const late = { amount: 300, expires: `${day}T00:00:00Z` };
  await office.setCustomer(customer);
  assert.deepEqual((await add(500, "bought", null)).expiring, []);
  assert.deepEqual((await add(350, "date", day)).expiring, [{ ...late, amount: 350 }]);
  assert.deepEqual((await add(-50, "back", new Date(day))).expiring, [late]);
  assert.deepEqual((await add(350, "date", "2020-01-01")).expiring, [late]);
  await assert.rejects(add(1, "past", "2020-01-01"), /409: topUp at .*expires: that time has passed/);

  const soon = new Date(Math.floor(Date.now() / 1000 + 8) * 1000);
  const expires = soon.toISOString().replace(".000", "");
  assert.deepEqual((await add(70, "soon", soon)).expiring, [{ amount: 70, expires }, late]);
  await spend(1030, { customer });
  const credit = async (): Promise<unknown[]> => {
    const found = await balance(customer, "credit");
    return [found?.limit, found?.remaining, found?.expiring, found?.expired];
  };
  await becomes(credit, [870, 840, [{ amount: 40, expires }, late], 0]);
  await becomes(credit, [830, 800, [late], 40]);
});

test("each name reaches its own customer", async () => {
  const plain: string[] = JSON.parse(NAMES);
  const names = [...plain.map((name) => name + crypto.randomUUID()), Date.now(), 2n ** 64n + BigInt(Date.now())];
  for (const [index, customer] of names.entries()) {
    await office.setCustomer(customer);
    await office.topUp("credit", { customer }, { amount: index + 1, id: customer });
    await spend(index + 1, { customer, model: customer });
  }
  for (const [index, customer] of names.entries()) {
    assert.equal((await office.customer(customer))?.name, String(customer));
    assert.equal((await balance(customer, "credit"))?.limit, index + 1);
    await becomes(() => used({ customer, values: { model: customer } }), [index + 1]);
  }
  for (const name of plain) {
    await office.setCustomer(name);
    assert.equal((await office.customer(name))?.name, name);
  }
});

test("usage comes page by page", async () => {
  const [customer, models, link] = [crypto.randomUUID(), [1, 2, 3, 4, 5, 6, 7], lossy()];
  for (const model of models) await spend(model, { customer, model });
  await becomes(() => used({ policy: "meter", customer }), models);
  const rows = link.office.usage({ policy: "meter", customer, pageSize: 2 });
  assert.throws(() => rows.gaps, /loop over those first/);
  const read = [];
  for await (const row of rows) if (read.push(row.used) === 1) [link.calls, link.losses] = [0, 1];
  assert.deepEqual([read.sort(), link.calls, rows.gaps, rows.stale], [models, 4, [], []]);
  // A page that stays away does not look like the end.
  await assert.rejects(async () => {
    for await (const row of rows) if (row.values.customer === customer) link.losses = 4;
  }, /^UnavailableError: .*usage at .*the answer is lost. Try again later/);
});

test("usage is selected and summed", async () => {
  const team = crypto.randomUUID();
  await spend(90, { team, above: "a" }, "teams");
  await spend(30, { team, above: "b" }, "teams");
  const ours = { policy: "teams", customer: team };
  await becomes(() => used(ours), [30, 90]);
  const marks = { plan: null, final: false, lost: [], incomplete: false, held: 0, abandoned: 0 };
  const row = { policy: "teams", values: { team, above: "b" }, used: 30, limit: 100, start, end, ...marks };
  assert.deepEqual(await all(office.usage({ ...ours, values: { above: "b" } })), [row]);
  const cases: [UsageQuery, number[]][] = [
    [{ above: "80%" }, [90]],
    [{ leftBelow: 11 }, [90]],
    [{ leftBelow: 0 }, []],
    [{ sumBy: [] }, [120]],
    [{ sumBy: ["team", "start"] }, [120]],
    [{ from: start, to: new Date() }, []],
    [{ from: new Date(), to: end }, [30, 90]],
    [{ from: start, to: new Date(), selectBy: "overlap" }, [30, 90]],
    [{ from: new Date(end) }, []],
    [{ to: start }, []],
    [{ from: start, selectBy: "start" }, [30, 90]],
    [{ from: new Date(), selectBy: "start" }, []],
  ];
  for (const [query, expected] of cases) assert.deepEqual(await used({ ...ours, ...query }), expected);
});

test("an amount is exact or refused", async () => {
  const [customer, most] = [crypto.randomUUID(), 10 ** 15 - 1];
  for (let count = 0; count < 9; count++) await spend(most, { customer });
  await spend(Number.MAX_SAFE_INTEGER - 9 * most, { customer });
  await becomes(() => used({ policy: "plan", customer }), [Number.MAX_SAFE_INTEGER]);
  await spend(2, { customer });
  await becomes(() => used({ policy: "plan", customer }).catch((error) => error.name), "RangeError");
  await assert.rejects(office.balances(customer), /^RangeError: balances at .*`used` of the policy "plan" is 2\^53/);
  await office.setCustomer(customer, { suspended: true });
  assert.equal((await office.customer(customer))?.suspended, true);
});

test("changes whose answers are lost count once", async () => {
  const [customer, link] = [crypto.randomUUID(), lossy()];
  const buy = async (amount: number, id: string): Promise<number> =>
    (await link.office.topUp("credit", { customer }, { amount, id })).limit;
  link.losses = 1;
  await link.office.setCustomer(customer, { plan: "pro" });
  link.losses = 2;
  assert.deepEqual([await buy(500, "pay-1"), link.calls], [500, 5]);
  link.losses = 4;
  await assert.rejects(buy(7, "pay-2"), /^UnavailableError: .*topUp at .*may have been made; repeat the call/);
  assert.deepEqual([await buy(7, "pay-2"), link.calls], [507, 10]);
});

test("a refusal names the place and the fix", async () => {
  const [customer, link] = [crypto.randomUUID(), lossy()];
  await assert.rejects(link.office.setCustomer(customer, { plan: "prro" }), /400: setCustomer at .*: plan: .*`pro`/);
  assert.equal(link.calls, 1);
  await assert.rejects(office.topUp("credit", { customer }, { amount: 1, id: 1 }), /409: topUp at .*register/);
  await assert.rejects(office.topUp("plan", { customer }, { amount: 1, id: 1, resaon: "" } as never), /400: .*resaon/);
  await assert.rejects(office.setCustomer(customer, { suspend: true } as never), /400: .*suspend/);
  await assert.rejects(used({ policy: "metre" }), /404: usage at .*no policy `metre`/);
  await assert.rejects(office.balances("é".repeat(10_000)), { quorateStatus: 414 });
  await assert.rejects(new BackOffice({ url }).balances(customer), /401: balances at .*the back office's token/);
  // This 404 must not read as a name that is not registered.
  await assert.rejects(new BackOffice({ url: QUORATE_URL }).customer(customer), /404: .*not the one for decisions/);
});

test("wrong arguments are not sent", async () => {
  const { office, targets } = proxied([200, "{}"]);
  for (const name of ["", ".", "..", null, undefined, "a\ud800", ["a"], 2 ** 53] as never[]) {
    for (const call of [office.balances(name), office.customer(name), office.setCustomer(name)]) {
      await assert.rejects(call, /^TypeError: (customer|name) (is|has) /);
    }
  }
  const customer = "acme";
  const wrong: Record<string, () => unknown> = {
    "customer is undefined": () => office.usage({ customer: undefined }),
    "custmer is no option": () => office.usage({ custmer: customer } as never),
    "usage takes an object": () => office.usage(customer as never),
    'values has "customer"': () => office.usage({ customer, values: { customer: "globex" } }),
    "anchor is an invalid date": () => office.setCustomer(customer, { anchor: new Date("soon") }),
    "limits.plan is NaN": () => office.setCustomer(customer, { limits: { plan: NaN } }),
    "limits.plan.quota is Infinity": () => office.setCustomer(customer, { limits: { plan: { quota: Infinity } } }),
    'policy is ".."': () => office.topUp("..", { customer }, { amount: 1, id: 1 }),
    "values is no object": () => office.topUp("credit", customer as never, { amount: 1, id: 1 }),
    "amount is 19.99": () => office.topUp("credit", { customer }, { amount: 19.99, id: 1 }),
    "amount is 9007199254740993": () => office.topUp("credit", { customer }, { amount: 2n ** 53n + 1n, id: 1 }),
    "expires is an invalid date": () => office.topUp("credit", {}, { amount: 1, id: 1, expires: new Date("") }),
    "id is undefined": () => office.topUp("credit", { customer }, { amount: 1 } as never),
    "url must be one": () => new BackOffice({ url: "localhost:8083" }),
    "timeoutMs is 0": () => new BackOffice({ url, timeoutMs: 0 }),
    "token has a line break": () => new BackOffice({ url, token: "one\ntwo" }),
  };
  for (const [message, call] of Object.entries(wrong)) {
    await assert.rejects(async () => call(), new RegExp(`^TypeError: ${message}`));
  }
  assert.deepEqual(targets, []);
});

test("a call ends within its timeout", async (t) => {
  const silent = createServer((socket) => socket.unref()).listen(0, "127.0.0.1");
  t.after(() => void silent.close());
  await once(silent, "listening");
  for (const url of [DEAD_URL, `http://127.0.0.1:${(silent.address() as AddressInfo).port}`]) {
    const began = performance.now();
    await assert.rejects(new BackOffice({ url, timeoutMs: 1000 }).balances("acme"), UnavailableError);
    const ms = performance.now() - began;
    assert.ok(500 < ms && ms < 2000, `${ms} ms`);
  }
});

test("answers of a proxy", async () => {
  const busy = proxied([429, ""], [502, ""], [200, '{"balances": []}']);
  assert.deepEqual(await busy.office.balances("acme"), []);
  assert.deepEqual(busy.targets, Array(3).fill(`${DEAD_URL}/admin/v1/customers/acme/activity`));
  for (const status of [200, 302, 404]) {
    const { office, targets } = proxied([status, "<html>"]);
    await assert.rejects(office.customer("acme"), /^QuorateError: .*`listen.admin`/);
    assert.equal(targets.length, 1);
  }
  // A cache that ignores the query.
  const cache = proxied([200, '{"usage": [], "next": "a", "gaps": []}']);
  await assert.rejects(all(cache.office.usage()), QuorateError);
  assert.equal(cache.targets.length, 2);
});
