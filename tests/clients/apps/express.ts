/** The first part of a path names the domain. */

import { buffer } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import express, { type Request } from "express";
import { Quorate, type Values } from "quorate";
import { limit } from "quorate/express";

const app = express();
const quorate = new Quorate({ url: process.env.QUORATE_URL ?? "", onFailure: "open" });
for (const domain of ["app", "slots", "explained"]) {
  app.use(
    `/${domain}`,
    limit(quorate, domain, (req) => ({ customer: (req.get("x-customer") ?? "").repeat(req.path === "/huge" ? 2000 : 1) })),
  );
}
// Its first choice is dead.
const url = [process.env.DEAD_URL ?? "", process.env.QUORATE_URL ?? ""];
const roaming = new Quorate({ url, onFailure: "closed", timeoutMs: 30_000 });
app.use(
  "/crowd",
  limit(roaming, "crowd", async (req) => ({ customer: req.get("x-customer"), plan: undefined, tier: 2 })),
);
const customer = (req: Request): Values => ({ customer: req.get("x-customer") });
app.use(
  "/hooked",
  limit(quorate, "app", customer, {
    onDenied: async (req, res, { limits }) => res.status(402).send(`${req.method} needs more ${limits[0].policy}`),
  }),
);
app.use("/twice", limit(quorate, "outer", customer), limit(quorate, "inner", customer));
app.use("/sold", limit(quorate, "sold", customer, { refundFailures: true }));
for (const [start, refundFailures] of [["/stacked", true], ["/stacked-plainly", false]] as const) {
  for (const domain of ["sold", "three"]) app.use(start, limit(quorate, domain, customer, { refundFailures }));
}
const direct = new Quorate({ url: process.env.DIRECT_URL ?? "", onFailure: "closed" });
app.use("/apart", limit(direct, "outer", customer), limit(quorate, "three", customer));
app.get("/sold/fails-late", (_, res) => {
  res.write("more\n");
  res.on("close", () => res.status(500).end());
});
app.post("/sold/upload", async (req, res) => void res.json((await buffer(req)).length));
app.get("/sold/answers", async ({ query }, res) => {
  await sleep(Number(query.ms ?? 0));
  if (query.settles) await quorate.settle(res.locals.quorate.decision, { words: 1 });
  res.status(Number(query.status)).send("as asked");
});
app.get("/:domain/redirect", (_, res) => res.redirect("/"));
app.get("/:domain/stream", (_, res) => {
  const timer = setInterval(() => res.write("more\n"), 100);
  res.on("close", () => clearInterval(timer));
});
app.get("/:domain/fails", () => {
  throw new Error("on purpose");
});
app.use((_, res) => void res.send("hello"));
app.listen(Number(process.env.PORT), "127.0.0.1");
