/** timeouts.py in Hono. */

import { setTimeout as sleep } from "node:timers/promises";
import { serve } from "@hono/node-server";
import { Hono, type Context } from "hono";
import { timeout } from "hono/timeout";
import { Quorate, type Values } from "quorate";
import { limit, metered } from "quorate/hono";

const quorate = new Quorate({ url: process.env.QUORATE_URL ?? "", onFailure: "closed", timeoutMs: 30_000 });
const values = ({ req }: Context): Values | undefined => (req.query("customer") ? req.query() : undefined);
const app = new Hono()
  .use(timeout(1000))
  .use("/hono/limit/*", limit(quorate, "chat", values, { refundFailures: true }))
  .use("/hono/metered/*", metered(quorate, "chat", values, () => ({ costs: { tokens: 4000 } }), { refundFailures: true }))
  .get("/hono/:middleware/chat", async (c) => c.text(await sleep(2000, "late")));
serve({ fetch: app.fetch, port: Number(process.env.PORT), hostname: "127.0.0.1" });
