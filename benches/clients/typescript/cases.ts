/** Each path that an application calls, through a version of the client, through the library, and without a limit. */

import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import { createServer, type RequestListener } from "node:http";
import type { AddressInfo } from "node:net";
import { getRequestListener } from "@hono/node-server";
import express, { type RequestHandler } from "express";
import { Hono, type MiddlewareHandler } from "hono";
import { Redis } from "ioredis";
import flexible from "rate-limiter-flexible";
import { apply, type Call, type Load } from "./load.js";
import { HOST } from "./servers.js";

export const PATHS = [
  "check",
  "plan",
  "metered call",
  "permit",
  "Express",
  "Express, metered",
  "Hono",
  "Hono, metered",
] as const;
export type Run = (load: Load) => Promise<unknown>;
export type Side = Partial<Record<(typeof PATHS)[number], Run>>;

const [ESTIMATE, USED] = [{ costs: { tokens: 4000 } }, { tokens: 2650 }];

const visitors = fork(new URL("visitors.js", import.meta.url), { execArgv: [] });
visitors.on("exit", () => process.exit(1));

/** `name` is that of the client's package. */
export async function throughClient(name: string, url: string): Promise<Side> {
  const { Quorate }: typeof import("quorate") = await import(name);
  const forExpress: typeof import("quorate/express") = await import(`${name}/express`);
  const forHono: typeof import("quorate/hono") = await import(`${name}/hono`);
  const quorate = new Quorate({ url, onFailure: "closed", timeoutMs: 30_000 });
  const ofExpress = ({ path }: { path: string }): { customer: string } => ({ customer: path });
  const ofHono = ({ req }: { req: { path: string } }): { customer: string } => ofExpress(req);
  // A middleware settles and releases after its answer.
  const toTheEnd = (run: Run): Run => async (load) => (await run(load), assert(await quorate.flush({ withinMs: 60_000 })));
  return {
    check: calling(async (customer) => assert((await quorate.check("rate", { customer })).allowed)),
    plan: calling(async (customer) => assert((await quorate.check("plan", { customer }, ESTIMATE)).allowed)),
    "metered call": calling(async (customer) => {
      const call = await quorate.begin("plan", { customer }, ESTIMATE);
      call.add(USED);
      assert(await call.end());
    }),
    permit: calling(async (customer) => {
      const permit = await quorate.hold("permits", { customer });
      assert(permit.decision.allowed);
      await permit.release();
    }),
    Express: toTheEnd(await expressWith(forExpress.limit(quorate, "rate", ofExpress))),
    "Express, metered": toTheEnd(await expressWith(forExpress.metered(quorate, "plan", ofExpress, () => ESTIMATE))),
    Hono: toTheEnd(await honoWith(forHono.limit(quorate, "rate", ofHono))),
    "Hono, metered": toTheEnd(await honoWith(forHono.metered(quorate, "plan", ofHono, () => ESTIMATE))),
  };
}

/** It has no permits, and no middleware: that here sets the headers that the client's does. */
export async function throughLibrary(port: number): Promise<Side> {
  const [storeClient, points, duration] = [new Redis(port, HOST), 1e12, 3600];
  const [requests, tokens] = ["requests", "tokens"].map(
    (keyPrefix) => new flexible.RateLimiterRedis({ storeClient, keyPrefix, points, duration }),
  );
  const plan: Call = (customer) => Promise.all([requests.consume(customer), tokens.consume(customer, ESTIMATE.costs.tokens)]);
  const headersFor = async (customer: string): Promise<[string, string][]> => {
    const { remainingPoints, msBeforeNext } = await requests.consume(customer);
    const reset = Math.ceil(msBeforeNext / 1000);
    return [
      ["ratelimit-policy", `"rate";q=${points};w=${duration}`],
      ["ratelimit", `"rate";r=${remainingPoints};t=${reset}`],
      ["x-ratelimit-limit", `${points}`],
      ["x-ratelimit-remaining", `${remainingPoints}`],
      ["x-ratelimit-reset", `${reset}`],
    ];
  };
  return {
    check: calling((customer) => requests.consume(customer)),
    plan: calling(plan),
    "metered call": calling(async (customer) => {
      await plan(customer);
      await tokens.reward(customer, ESTIMATE.costs.tokens - USED.tokens);
    }),
    Express: await expressWith(async (request, response, next) => {
      for (const [name, value] of await headersFor(request.path)) response.setHeader(name, value);
      next();
    }),
    Hono: await honoWith(async (context, next) => {
      for (const [name, value] of await headersFor(context.req.path)) context.header(name, value);
      await next();
    }),
  };
}

export async function withoutLimit(): Promise<Side> {
  return { Express: await expressWith((_, __, next) => next()), Hono: await honoWith((_, next) => next()) };
}

function calling(call: Call): Run {
  return (load) => apply(load, call);
}

function expressWith(middleware: RequestHandler): Promise<Run> {
  const app = express().use(middleware);
  app.get("/:customer", (_, response) => {
    response.locals.quorateCall?.add(USED);
    response.send("hello");
  });
  return serving(app);
}

function honoWith(middleware: MiddlewareHandler): Promise<Run> {
  const app = new Hono<{ Variables: { quorateCall?: import("quorate").MeteredCall } }>().use(middleware);
  app.get("/:customer", (context) => {
    context.get("quorateCall")?.add(USED);
    return context.text("hello");
  });
  return serving(getRequestListener(app.fetch));
}

async function serving(listener: RequestListener): Promise<Run> {
  const server = createServer({ keepAliveTimeout: 0 }, listener).listen(0, HOST);
  await once(server, "listening");
  const url = `http://${HOST}:${(server.address() as AddressInfo).port}`;
  return (load) => (visitors.send({ url, load }), once(visitors, "message"));
}
