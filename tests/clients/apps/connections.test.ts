/** The client's own connections on Node.js, and when an application's dispatcher takes their place. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { connect, createServer, type AddressInfo, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { TLSSocket } from "node:tls";
import { promisify } from "node:util";
import { Quorate, type Decision, type Options } from "quorate";
import { Agent, MockAgent, Pool, setGlobalDispatcher, type Dispatcher } from "undici";
import { ADMISSION, BODY, OK, ScriptedServer } from "./scripted_server.js";

/** As in the client. */
const [OPEN_MAX, IDLE_MAX, ANSWER_MAX] = [1024, 128, 16 * 1024 * 1024];
const DENIAL = 'HTTP/1.1 429 No\r\ncontent-length: 17\r\n\r\n{"allowed":false}';

/** Both are for `localhost`. This process trusts only the authority of the first. */
const [trusted, foreign] = [process.env.TRUSTED_KEYS, process.env.FOREIGN_KEYS].map((folder = "") => {
  const [ca, cert, key] = ["ca.crt", "region.crt", "region.key"].map((name) => readFileSync(join(folder, name)));
  return { ca, cert, key };
});

function clientOf(url: string | string[], options: Partial<Options> = {}): Quorate {
  return new Quorate({ onFailure: "closed", timeoutMs: 60_000, warn: () => {}, ...options, url });
}

const check = (quorate: Quorate): Promise<Decision> => quorate.check("app", { customer: "ü" });
const why = ({ cause }: Decision): string => String(cause);
/** undici sends this header, and the client does not. */
const isOwn = ({ requests }: ScriptedServer): boolean => requests.every(({ headers }) => !headers.connection);

async function until(holds: () => unknown): Promise<void> {
  for (const end = performance.now() + 120_000; !holds(); await sleep(5)) assert.ok(performance.now() < end, `${holds}`);
}

function dispatchWith(context: TestContext, dispatcher: Dispatcher): void {
  context.after(() => setGlobalDispatcher(new Agent()));
  setGlobalDispatcher(dispatcher);
}

/** A test of what is the same through the client's own connections, and through a dispatcher with options. */
function testBothWays(name: string, run: (server: ScriptedServer, context: TestContext) => Promise<void>): void {
  for (const way of ["own connections", "a dispatcher"]) {
    test(`${name}: ${way}`, async (context) => {
      if (way === "a dispatcher") dispatchWith(context, new Agent({ connections: 100 }));
      const server = await ScriptedServer.start(context);
      await run(server, context);
      assert.equal(isOwn(server), way === "own connections");
    });
  }
}

/** Runs the code in a process that has `Quorate`, and gives what it has printed once it has ended by itself. */
async function outputOf(code: string): Promise<string> {
  const words = ["--input-type=module", "--eval", `import { Quorate } from "quorate"; ${code}`];
  return (await promisify(execFile)(process.execPath, words, { cwd: new URL(".", import.meta.url) })).stdout;
}

test("clients share a connection, and each sends its own token", async (context) => {
  const server = await ScriptedServer.start(context);
  for (const token of ["a", "b", undefined]) assert.ok((await check(clientOf(server.url, { token }))).allowed);
  assert.deepEqual(server.requests.map(({ headers }) => headers.authorization), ["Bearer a", "Bearer b", undefined]);
  assert.deepEqual([server.sockets.length, server.requests[0].headers.host], [1, `127.0.0.1:${server.port}`]);
});

for (const close of ["end", "resetAndDestroy"] as const) {
  test(`a connection that the server closes with ${close} while idle is not used again`, async (context) => {
    const [first, second] = [await ScriptedServer.start(context), await ScriptedServer.start(context)];
    const quorate = clientOf([first.url, second.url]);
    await check(quorate);
    await once(first.sockets[0][close](), "close");
    // The client has seen the reset once it has read something later.
    await check(clientOf(second.url));
    // After an attempt on the old connection, the call would be in doubt, and could not go to the second region.
    first.script = (socket) => socket.write('HTTP/1.1 503 No\r\ncontent-length: 17\r\n\r\n{"allowed":false}');
    assert.equal((await check(quorate)).url, second.url);
  });

  testBothWays(`a call whose answer is cut by ${close} is repeated in its region`, async (server, context) => {
    const second = await ScriptedServer.start(context);
    server.script = (socket, earlier) =>
      earlier < 2 ? socket.write(ADMISSION.slice(0, earlier ? -1 : 20), () => socket[close]()) : socket.write(DENIAL);
    assert.equal((await check(clientOf([server.url, second.url]))).status, 429);
    assert.deepEqual([server.sockets.length, second.requests.length], [3, 0]);
  });
}

testBothWays("a denial counts although its body is cut", async (server) => {
  server.script = (socket) => socket.end("HTTP/1.1 429 No\r\nRetry-After: 7\r\ncontent-length: 17\r\n\r\n{");
  const { status, decided, headers } = await check(clientOf(server.url, { onFailure: "open" }));
  assert.deepEqual([status, decided, headers], [429, true, { "retry-after": "7" }]);
});

const chunk = (text: string): string => `${Buffer.byteLength(text).toString(16)}\r\n${text}\r\n`;
for (const [name, answer] of Object.entries({
  "with a length": ADMISSION,
  "in chunks": `${OK}transfer-encoding: chunked\r\n\r\n${chunk(BODY.slice(0, 5))}${chunk(BODY.slice(5))}0\r\na: b\r\n\r\n`,
  "after early hints": `HTTP/1.1 103 Early Hints\r\nratelimit: early\r\n\r\n${ADMISSION}`,
})) {
  test(`answers ${name} that arrive byte by byte, and at the same time, are read whole`, async (context) => {
    const servers = [await ScriptedServer.start(context), await ScriptedServer.start(context)];
    for (const [at, server] of servers.entries()) {
      server.script = async (socket) => {
        await sleep(7 * at);
        for (const byte of Buffer.from(answer)) await (socket.write(Buffer.of(byte)), sleep(1));
      };
    }
    for (let round = 0; round < 2; round++) {
      for (const { limits, headers } of await Promise.all(servers.map(({ url }) => check(clientOf(url))))) {
        assert.deepEqual([limits, headers], [[{ policy: "é" }], {}]);
      }
    }
    assert.deepEqual(servers.map(({ sockets, requests }) => [sockets.length, requests.length]), [[1, 2], [1, 2]]);
  });
}

for (const [name, answer] of Object.entries({
  "says that it closes": ADMISSION.replace(OK, `${OK}Connection: Close\r\n`),
  "is of HTTP/1.0": ADMISSION.replace("1.1", "1.0"),
})) {
  test(`the connection of an answer that ${name} is closed`, async (context) => {
    const server = await ScriptedServer.start(context);
    server.script = (socket) => socket.write(answer);
    for (let round = 0; round < 2; round++) assert.ok((await check(clientOf(server.url))).allowed);
    assert.equal(server.sockets.length, 2);
  });
}

test("an answer that nobody has asked for reaches no call", async (context) => {
  const server = await ScriptedServer.start(context);
  server.script = (socket, earlier) => socket.write(earlier === 0 ? ADMISSION + ADMISSION : DENIAL);
  assert.equal((await check(clientOf(server.url))).status, 429);
  await new Promise((resolve) => server.sockets[1].on("close", resolve).write(ADMISSION));
  assert.deepEqual([(await check(clientOf(server.url))).status, server.sockets.length], [429, 3]);
});

testBothWays("an answer may be large, up to a limit", async (server) => {
  const answerOf = (size: number): string => `${OK}content-length: ${size}\r\n\r\n${'{"allowed":true}'.padEnd(size)}`;
  server.script = (socket, earlier) => socket.write(answerOf(ANSWER_MAX + (earlier === 0 ? -100 : 1)));
  assert.ok((await check(clientOf(server.url))).allowed);
  assert.match(why(await check(clientOf(server.url))), /larger than/);
});

for (const [part, beginning] of Object.entries({
  header: `${OK}ratelimit: `,
  "size of a chunk": `${OK}transfer-encoding: chunked\r\n\r\n`,
})) {
  test(`an answer with an endless ${part} is given up`, async (context) => {
    const server = await ScriptedServer.start(context);
    server.script = (socket) => socket.write(beginning + "0".repeat(ANSWER_MAX));
    assert.match(why(await check(clientOf(server.url))), /larger than|max header size/);
  });
}

testBothWays("an answer that trickles times out, and its connection is closed", async (server) => {
  server.script = async (socket) => {
    socket.write(`${OK}content-length: 1000000\r\n\r\n`);
    while (socket.writable) await (socket.write(" "), sleep(10));
  };
  assert.match(why(await check(clientOf(server.url, { timeoutMs: 2000 }))), /TimeoutError/);
  await until(() => server.requests.every(({ socket }) => socket.closed));
});

test("each request on a connection has its own time", async (context) => {
  const server = await ScriptedServer.start(context);
  const [hasty, patient] = [clientOf(server.url, { timeoutMs: 2000 }), clientOf(server.url)];
  while (!(await check(hasty)).allowed);
  // This is also longer than a connection may be idle.
  server.script = (socket) => sleep(4500).then(() => socket.write(ADMISSION));
  const before = server.requests.length;
  assert.deepEqual([(await check(patient)).allowed, server.requests.length], [true, before + 1]);
  assert.match(why(await check(hasty)), /TimeoutError/);
});

test("a request times out on a connection that has been idle for longer than its time", async (context) => {
  const server = await ScriptedServer.start(context);
  const quorate = clientOf(server.url, { timeoutMs: 2000 });
  while (!(await check(quorate)).allowed);
  await sleep(1100);
  server.script = () => {};
  assert.match(why(await check(quorate)), /TimeoutError/);
});

test("a connection that is made too late gets no stale request, and serves the next call", async (context) => {
  const [server, waiting] = [await ScriptedServer.start(context, trusted), [] as Socket[]];
  const gate = createServer((socket) => waiting.push(socket.on("error", () => {}))).listen(0, "127.0.0.1");
  context.after(() => (gate.close(), waiting.forEach((socket) => socket.destroy())));
  await once(gate, "listening");
  const url = `https://localhost:${(gate.address() as AddressInfo).port}`;
  assert.match(why(await check(clientOf(url, { timeoutMs: 1000 }))), /no connection was made/);
  await until(() => waiting.length > 0);
  const accepted = waiting.length;
  for (const socket of waiting) socket.pipe(connect(server.port, "127.0.0.1").on("error", () => {})).pipe(socket);
  await until(() => server.sockets.length > 0);
  assert.ok((await check(clientOf(url))).allowed);
  assert.deepEqual([waiting.length, server.sockets.length, server.requests.length], [accepted, 1, 1]);
});

test("the pool is bounded, and a call that finds it full waits for a connection or is denied", async (context) => {
  const [server, held] = [await ScriptedServer.start(context), [] as Socket[]];
  server.script = (socket) => held.push(socket);
  // The calls of different clients share no batch.
  const checks = (length: number): Promise<Decision>[] =>
    Array.from({ length }, () => check(clientOf(server.url, { timeoutMs: 600_000 })));
  const calls = checks(OPEN_MAX + 10);
  await until(() => held.length >= OPEN_MAX);
  const excess = await check(clientOf(server.url, { onFailure: "open", timeoutMs: 1000 }));
  assert.deepEqual([excess.status, server.sockets.length], [503, OPEN_MAX]);
  server.script = (socket) => socket.write(ADMISSION);
  held.forEach(server.script);
  assert.ok((await Promise.all(calls)).every(({ allowed }) => allowed));
  server.script = (socket) => held.push(socket);
  const [madeBefore, again] = [server.sockets.length, checks(IDLE_MAX + 50)];
  await until(() => held.length === OPEN_MAX + IDLE_MAX + 50);
  assert.ok(server.sockets.length >= madeBefore + 50, "no more were kept idle");
  for (const socket of held.slice(OPEN_MAX)) socket.write(ADMISSION);
  await Promise.all(again);
  await until(() => server.open === 0);
});

test("a silent region fails open, although the retries fill the pool", async (context) => {
  const server = await ScriptedServer.start(context);
  const quorate = clientOf(server.url, { onFailure: "open", timeoutMs: 16_000 });
  server.script = () => {};
  // They are free, so that nothing is left to bill.
  const decisions = await Promise.all(Array.from({ length: OPEN_MAX + 100 }, () => quorate.check("app", {}, { cost: 0 })));
  assert.ok(decisions.every(({ allowed, decided }) => allowed && !decided) && server.sockets.length > OPEN_MAX);
});

test("a request keeps its process running, and an idle connection does not", async (context) => {
  const server = await ScriptedServer.start(context);
  server.script = (socket) => sleep(100).then(() => socket.write(ADMISSION));
  const output = await outputOf(`
    const quorate = new Quorate({ url: "${server.url}", onFailure: "closed", timeoutMs: 60_000 });
    for (const customer of ["a", "b"]) console.log((await quorate.check("app", { customer })).allowed);
    console.log(process.getActiveResourcesInfo().filter((kind) => /TCP|Timeout/.test(kind)));`);
  assert.deepEqual([output, server.sockets.length, isOwn(server)], ["true\ntrue\n[]\n", 1, true]);
});

test("TLS names the host, offers only HTTP/1.1, and resumes its session", async (context) => {
  const server = await ScriptedServer.start(context, { ...trusted, ALPNProtocols: ["h2", "http/1.1"] });
  const seen: unknown[] = [];
  server.script = (socket) => {
    const secure = socket as TLSSocket;
    seen.push([secure.alpnProtocol, secure.isSessionReused() || Object(secure).servername]);
    socket.end(`${OK}\r\n${BODY}`);
  };
  for (let round = 0; round < 2; round++) assert.ok((await check(clientOf(`https://localhost:${server.port}`))).allowed);
  assert.deepEqual([seen, isOwn(server)], [[["http/1.1", "localhost"], ["http/1.1", true]], true]);
});

for (const [fault, keys, host] of [
  ["another name", trusted, "127.0.0.1"],
  ["an unknown authority", foreign, "localhost"],
] as const) {
  test(`a server whose certificate has ${fault} gets nothing, and the second region decides`, async (context) => {
    const [server, second] = [await ScriptedServer.start(context, keys), await ScriptedServer.start(context)];
    for (let round = 0; round < 2; round++) {
      assert.equal((await check(clientOf([`https://${host}:${server.port}`, second.url]))).url, second.url);
    }
    assert.equal(server.requests.length, 0);
  });
}

test("a dispatcher brings its own certificates, also if it is set after the first call", async (context) => {
  const server = await ScriptedServer.start(context, { ...foreign, requestCert: true });
  const quorate = clientOf(`https://localhost:${server.port}`);
  assert.ok(!(await check(quorate)).decided);
  dispatchWith(context, new Agent({ connect: foreign }));
  assert.ok((await check(quorate)).allowed);
});

test("a dispatcher reaches a Unix socket", async (context) => {
  const folder = mkdtempSync(join(tmpdir(), "quorate-"));
  await ScriptedServer.start(context, undefined, { path: join(folder, "http") });
  context.after(() => rmSync(folder, { recursive: true }));
  dispatchWith(context, new Agent({ connect: { socketPath: join(folder, "http") } }));
  assert.ok((await check(clientOf(process.env.DEAD_URL ?? ""))).allowed);
});

for (const [name, make] of Object.entries<() => Dispatcher>({
  "an interceptor": () => new Agent().compose((dispatch) => (request, handler) => dispatch(request, handler)),
  "a factory": () => new Agent({ factory: (origin) => new Pool(origin) }),
  "a class of its own": () => new (class Traced extends Agent {})(),
  mocks: () => new MockAgent(),
})) {
  test(`a dispatcher with ${name} gets the calls`, async (context) => {
    const server = await ScriptedServer.start(context);
    dispatchWith(context, make());
    assert.deepEqual([(await check(clientOf(server.url))).allowed, isOwn(server)], [true, false]);
  });
}

test("a Node.js without getBuiltinModule uses the dispatcher", async (context) => {
  const server = await ScriptedServer.start(context);
  const output = await outputOf(`
    delete process.getBuiltinModule;
    console.log((await new Quorate({ url: "${server.url}", onFailure: "closed" }).check("app", {})).allowed);`);
  assert.deepEqual([output, isOwn(server)], ["true\n", false]);
});
