/** Hono on workerd. The query names the region and the customer. */

import { Hono } from "hono";
import { stream } from "hono/streaming";
import { Quorate, type Permit } from "quorate";
import { clientIp, limit } from "quorate/hono";

const app = new Hono<{ Variables: { quorate: Permit } }>();
app.use((c, next) => {
  const quorate = new Quorate({ url: c.req.query("url") ?? "", onFailure: "closed", timeoutMs: 30_000 });
  return limit(quorate, "crowd", ({ req }) => ({ customer: req.query("customer") }))(c, next);
});
app.get("/stream", (c) =>
  stream(c, async (body) => {
    while (!body.aborted) await (await body.write("more\n")).sleep(100);
  }),
);
app.get("/ip", (c) => c.text(clientIp(c)));
app.get("*", (c) => c.text("hello"));
export default app;
