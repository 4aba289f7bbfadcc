/** A program for the client of 0.3.0. It uses 200 of acme's calls. Add to it, and change nothing. */

import { Hono } from "hono";
import { type Attributes, type Options, type Permit, Quorate } from "./client.js";
import { limit } from "./hono.js";
import { atOnce, expect, port, post, url } from "./stage.js";

let calls = 0;
const options: Options = { url, onFailure: "closed", timeoutMs: 60_000, fetch: (...call) => (calls++, fetch(...call)) };
const quorate = new Quorate(options);
const acme: Attributes = { customer: "acme" };

async function refund({ decision: { receipt } }: Permit): Promise<void> {
  const answer = await (await post("/v1/settle", { receipt, cost: 0 })).json();
  expect(answer.settled === true, answer);
}

const untrusted = await new Quorate({ url: `https://127.0.0.1:${port}`, onFailure: "open" }).check("api", acme);
expect(untrusted.allowed && !untrusted.decided, untrusted);

for (const decision of await atOnce(60, () => quorate.check("api", acme))) expect(decision.allowed, decision);
expect(calls >= 60, calls);
const permit = await quorate.hold("api", acme, { cost: 7 });
await refund(permit);
await permit.release();

const app = new Hono()
  .use(limit(quorate, "api", () => acme))
  .get("/", (c) => c.text("hello"))
  .get("/fails", async (c) => (await refund(c.get("quorate")), c.text("sorry", 503)));
for (const answer of await atOnce(140, () => app.request("/"))) {
  expect(answer.headers.has("ratelimit") && (await answer.text()) === "hello", answer.status);
}
expect((await (await app.request("/fails")).text()) === "sorry", "the refund has failed");
