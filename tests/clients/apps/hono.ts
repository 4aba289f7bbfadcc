/** The first part of a path names the domain. */

import { setTimeout as sleep } from "node:timers/promises";
import { serve } from "@hono/node-server";
import { Hono, type Context } from "hono";
import { stream } from "hono/streaming";
import { Quorate, type Permit, type Values } from "quorate";
import { limit } from "quorate/hono";

const app = new Hono<{ Variables: { quorate: Permit } }>();
const quorate = new Quorate({ url: process.env.QUORATE_URL ?? "", onFailure: "open" });
for (const domain of ["app", "slots", "explained"]) {
  app.use(
    `/${domain}/*`,
    limit(quorate, domain, ({ req }) => ({
      customer: (req.header("x-customer") ?? "").repeat(req.path.endsWith("/huge") ? 2000 : 1),
    })),
  );
}
// Its first choice is dead.
const url = [process.env.DEAD_URL ?? "", process.env.QUORATE_URL ?? ""];
const roaming = new Quorate({ url, onFailure: "closed", timeoutMs: 30_000 });
app.use(
  "/crowd/*",
  limit(roaming, "crowd", async ({ req }) => ({ customer: req.header("x-customer"), plan: undefined, tier: 2 })),
);
const customer = ({ req }: Context): Values => ({ customer: req.header("x-customer") });
app.use(
  "/hooked/*",
  limit(quorate, "app", customer, {
    onDenied: async ({ req }, { limits }) => new Response(`${req.method} needs more ${limits[0].policy}`, { status: 402 }),
  }),
);
app.use("/twice/*", limit(quorate, "outer", customer), limit(quorate, "inner", customer));
app.use("/sold/*", limit(quorate, "sold", customer, { refundFailures: true }));
for (const [start, refundFailures] of [["/stacked/*", true], ["/stacked-plainly/*", false]] as const) {
  for (const domain of ["sold", "three"]) app.use(start, limit(quorate, domain, customer, { refundFailures }));
}
const direct = new Quorate({ url: process.env.DIRECT_URL ?? "", onFailure: "closed" });
app.use("/apart/*", limit(direct, "outer", customer), limit(quorate, "three", customer));
app.get("/sold/fails-late", (c) =>
  stream(c, async (body) => {
    while (!body.aborted) await (await body.write("more\n")).sleep(100);
    c.status(500);
    throw new Error("on purpose");
  }),
);
app.post("/sold/upload", async (c) => c.json((await c.req.arrayBuffer()).byteLength));
app.get("/sold/answers", async (c) => {
  await sleep(Number(c.req.query("ms") ?? 0));
  if (c.req.query("settles")) await quorate.settle(c.get("quorate").decision, { words: 1 });
  return new Response("as asked", { status: Number(c.req.query("status")) });
});
app.get("/:domain/redirect", (c) => Response.redirect(new URL("/", c.req.url)));
app.get("/:domain/stream", (c) =>
  stream(c, async (body) => {
    while (!body.aborted) await (await body.write("more\n")).sleep(100);
  }),
);
app.get("/:domain/fails", () => {
  throw new Error("on purpose");
});
app.get("*", (c) => c.text("hello"));
serve({ fetch: app.fetch, port: Number(process.env.PORT), hostname: "127.0.0.1" });
