/** A program for the client of 0.4.0. It uses 200 of acme's calls. Add to it, and change nothing. */

import { Hono } from "hono";
import { type Options, Quorate, type Values, type Wait } from "./client.js";
import { limit } from "./hono.js";
import { atOnce, expect, port, url } from "./stage.js";

const options: Options<string[]> = { url: [`https://127.0.0.2:${port}`, url], onFailure: "closed", timeoutMs: 60_000 };
const quorate = new Quorate(options);
const acme: Values = { customer: "acme", plan: null, tier: 2 };

for (const decision of await atOnce(50, () => quorate.check("api", acme))) {
  expect(decision.allowed && decision.url === url && decision.request.attributes.tier === "2", decision);
}

const metered = await quorate.hold("llm", acme);
expect(metered.decision.receipt !== undefined && (await quorate.settle(metered.decision, { tokens: 40 })), metered);
const left = await quorate.check("llm", acme, { costs: { tokens: 0 } });
expect(left.limits[0].remaining === 960, left);
// No policy of this domain names a cost, so the charge stays.
const plain = await quorate.hold("api", acme, { cost: 10 });
expect(await quorate.settle(plain.decision, { tokens: 40 }), plain);
const stream = await quorate.hold("streams", acme);
expect(stream.handle !== undefined, stream);
await Promise.all([metered, plain, stream].map((permit) => permit.release()));

const patience: Wait = { withinMs: 30_000 };
for (const turn of await atOnce(5, () => quorate.wait("paced", acme, patience))) expect(turn.allowed, turn);
const cancelled = quorate.wait("paced", acme, { ...patience, signal: AbortSignal.abort("stop") });
expect((await cancelled.catch((reason: unknown) => reason)) === "stop", "it was not cancelled");

const app = new Hono().use(limit(quorate, "api", async () => acme)).get("/", (c) => c.text("hello"));
for (const answer of await atOnce(140, () => app.request("/"))) {
  expect(answer.headers.has("ratelimit") && (await answer.text()) === "hello", answer.status);
}
