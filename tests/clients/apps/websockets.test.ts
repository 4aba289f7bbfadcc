/** A WebSocket counts as one request, and holds its permits until it closes. */

import assert from "node:assert/strict";
import { once } from "node:events";
import type { Server } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { serve } from "@hono/node-server";
import { createNodeWebSocket } from "@hono/node-ws";
import express from "express";
import { Hono } from "hono";
import { Quorate } from "quorate";
import * as forExpress from "quorate/express";
import * as forHono from "quorate/hono";
import { WebSocket, WebSocketServer } from "ws";

const quorate = new Quorate({ url: process.env.QUORATE_URL ?? "", onFailure: "closed", timeoutMs: 30_000 });
const portOf = (server: Server): number => (server.address() as AddressInfo).port;

const servers: Record<string, (customer: string) => Server> = {
  Express(customer) {
    const server = express().listen(0, "127.0.0.1");
    new WebSocketServer({ server });
    const limiter = forExpress.limit(quorate, "slots", (req) => ({ customer, ip: forExpress.clientIp(req) }));
    forExpress.limitUpgrades(server, express().use(limiter));
    return server;
  },
  Hono(customer) {
    const app = new Hono().use(forHono.limit(quorate, "slots", (c) => ({ customer, ip: forHono.clientIp(c) })));
    const { injectWebSocket, upgradeWebSocket } = createNodeWebSocket({ app });
    app.get("/", upgradeWebSocket(() => ({})));
    const server = serve({ fetch: app.fetch, port: 0, hostname: "127.0.0.1" }) as Server;
    injectWebSocket(server);
    return server;
  },
};

for (const [name, start] of Object.entries(servers)) {
  test(`${name} counts a WebSocket`, async (context) => {
    const customer = crypto.randomUUID();
    const server = start(customer);
    context.after(() => void server.close());
    await once(server, "listening");
    const connect = async (headers = {}): Promise<WebSocket> => {
      const socket = new WebSocket(`ws://127.0.0.1:${portOf(server)}`, { headers });
      context.after(() => socket.terminate());
      await once(socket, "open");
      return socket;
    };
    const first = await connect();
    await assert.rejects(connect(), /429/);
    await assert.rejects(connect({ "x-forwarded-for": "9.9.9.9" }), /500/);
    first.close();
    while (!(await quorate.check("slots", { customer }, { cost: 0 })).limits[0].remaining) await sleep(50);
    await connect();
    assert.equal((await quorate.check("slots", { customer }, { cost: 0 })).limits[1].used, 2);
  });
}

test("Express tells of upgrades that it never sees", async (context) => {
  const { mock } = context.mock.method(console, "warn", () => {});
  const server = express().use(forExpress.limit(quorate, "slots", () => undefined)).listen(0, "127.0.0.1");
  context.after(() => void server.close());
  new WebSocketServer({ server });
  await once(server, "listening");
  for (const path of ["a", "b"]) await (await fetch(`http://127.0.0.1:${portOf(server)}/${path}`)).text();
  assert.deepEqual(mock.calls.map((call) => /limitUpgrades/.test(call.arguments.join())), [true]);
});
