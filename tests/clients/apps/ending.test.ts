/** How the middleware ends a call whose answer is complete, on a server and in a serverless function. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { connect, type AddressInfo } from "node:net";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { serve } from "@hono/node-server";
import express, { type Express } from "express";
import { Hono } from "hono";
import { handle, type LambdaEvent } from "hono/aws-lambda";
import { stream } from "hono/streaming";
import { Quorate, type MeteredCall, type Values } from "quorate";
import * as forExpress from "quorate/express";
import * as forHono from "quorate/hono";
import serverless from "serverless-http";

const url = process.env.QUORATE_URL ?? "";
const direct = new Quorate({ url, onFailure: "closed", timeoutMs: 30_000 });
const estimate = (): { costs: Record<string, number> } => ({ costs: { tokens: 4000 } });

/** One customer of both applications. Once it `isFrozen`, nothing reaches Quorate. */
class Stage {
  readonly values: Values = { customer: crypto.randomUUID() };
  readonly quorate = new Quorate({ url, onFailure: "closed", timeoutMs: 30_000, fetch: (...call) => this.send(call) });
  isFrozen = false;
  call?: MeteredCall;
  piped?: Promise<void>;

  async send(call: Parameters<typeof fetch>): Promise<Response> {
    await sleep(20);
    return this.isFrozen ? Response.json({}) : fetch(...call);
  }

  express(): Express {
    const meter = forExpress.metered(this.quorate, "chat", () => this.values, estimate, { refundFailures: true });
    return express().get("/:way", meter, (req, res) => {
      const call = (this.call = res.locals.quorateCall as MeteredCall);
      call.add({ tokens: 50 });
      if (req.params.way === "stream") this.piped = pipeline(Readable.from(["a", "b"]), res, { signal: call.signal });
      else res.status(req.params.way === "fails" ? 504 : 200).send("ab");
    });
  }

  hono(): Hono<{ Variables: { quorateCall: MeteredCall } }> {
    const meter = forHono.metered(this.quorate, "chat", () => this.values, estimate, { refundFailures: true });
    return new Hono<{ Variables: { quorateCall: MeteredCall } }>().get("/:way", meter, (c) => {
      (this.call = c.get("quorateCall")).add({ tokens: 50 });
      const way = c.req.param("way");
      if (way === "breaks") return c.body(new ReadableStream({ pull: (body) => body.error(new Error("on purpose")) }));
      if (way === "stream") return stream(c, async (body) => void (await body.write("ab")));
      return c.text("ab", way === "fails" ? 504 : 200);
    });
  }

  /** The requests and the tokens that are billed, and the permits that are held. */
  async books(): Promise<string> {
    const [requests, tokens, permits] = (await direct.check("chat", this.values, { cost: 0 })).limits;
    return `${requests.used} ${tokens.used} ${60 - Number(permits.remaining)}`;
  }

  async untilBooksAre(right: string): Promise<void> {
    for (let round = 0; round < 400 && (await this.books()) !== right; round++) await sleep(50);
    assert.equal(await this.books(), right);
  }
}

for (const framework of ["express", "hono"] as const) {
  for (const way of ["stream", "whole", "fails"]) {
    const right = way === "fails" ? "0 0 0" : "1 50 0";

    test(`${framework}, ${way}: the signal aborts only after an error`, async (context) => {
      const stage = new Stage();
      const listen = { fetch: stage.hono().fetch, port: 0, hostname: "127.0.0.1", overrideGlobalObjects: false };
      const server = framework === "hono" ? serve(listen) : stage.express().listen(0, "127.0.0.1");
      context.after(() => server.close());
      await once(server, "listening");
      const answer = await fetch(`http://127.0.0.1:${(server.address() as AddressInfo).port}/${way}`);
      assert.equal(await answer.text(), "ab");
      await stage.piped;
      await stage.untilBooksAre(right);
      assert.equal(stage.call?.signal.aborted, way === "fails");
    });

    test(`${framework}, ${way}: a function is settled before it freezes`, () => invoke(framework, way, right));
  }
}

for (const way of ["stream", "whole", "fails"]) {
  test(`with the adapter's own Response, ${way} ends alike, and only a stream is followed`, async (context) => {
    const [stage, globals, right] = [new Stage(), { Request, Response }, way === "fails" ? "0 0 0" : "1 50 0"];
    const server = serve({ fetch: stage.hono().fetch, port: 0, hostname: "127.0.0.1" });
    context.after(() => server.close());
    for (const [name, value] of Object.entries(globals)) context.after(() => Object.defineProperty(global, name, { value }));
    const { mock } = context.mock.method(ReadableStream.prototype, "pipeTo");
    await once(server, "listening");
    const answer = await fetch(`http://127.0.0.1:${(server.address() as AddressInfo).port}/${way}`);
    assert.deepEqual([await answer.text(), answer.headers.has("ratelimit")], ["ab", true]);
    assert.equal(mock.callCount() > 0, way === "stream");
    await stage.untilBooksAre(right);
    assert.equal(stage.call?.signal.aborted, way === "fails");
  });
}

test("a function whose stream breaks is settled before it freezes", () => invoke("hono", "breaks", "1 50 0"));

test("Hono's handler learns of a hang-up that came while Quorate was asked", async (context) => {
  const stage = new Stage();
  let tell: (hasLeft: boolean) => void = () => {};
  const told = new Promise((resolve) => (tell = resolve));
  const limiter = forHono.limit(stage.quorate, "outer", async ({ env }) => {
    caller.destroy();
    await once(env.outgoing, "close");
    return stage.values;
  });
  const app = new Hono().get("/", limiter, (c) => (tell(c.req.raw.signal.aborted), c.text("")));
  const server = serve({ fetch: app.fetch, port: 0, hostname: "127.0.0.1", overrideGlobalObjects: false });
  context.after(() => server.close());
  await once(server, "listening");
  const caller = connect((server.address() as AddressInfo).port, "127.0.0.1");
  caller.write("GET / HTTP/1.1\r\nhost: a\r\n\r\n");
  assert.equal(await told, true);
});

async function invoke(framework: "express" | "hono", way: string, right: string): Promise<void> {
  const [stage, path] = [new Stage(), `/${way}`];
  const requestContext = { http: { method: "GET", path }, domainName: "localhost" };
  const event = { version: "2.0", rawPath: path, rawQueryString: "", headers: {}, requestContext };
  const handler = framework === "hono" ? handle(stage.hono()) : serverless(stage.express());
  const body = await handler(event as LambdaEvent, {} as never).then((answer) => Reflect.get(answer, "body"), String);
  stage.isFrozen = true;
  assert.deepEqual([body, await stage.books()], [way === "breaks" ? "Error: on purpose" : "ab", right]);
}
