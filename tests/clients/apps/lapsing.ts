/** Never gets the answer to one estimate, and settles another, twice, when the standard input ends. */

import { once } from "node:events";
import { Quorate } from "quorate";

const send: typeof fetch = async (target, init) => {
  const answer = await fetch(target, init);
  return String(target).endsWith("/acquire") ? Promise.reject(new Error("cut")) : answer;
};
const quorate = new Quorate({ url: process.argv[2], onFailure: "open", timeoutMs: 30_000, fetch: send });
const costs = { tokens: 4000 };

const call = await quorate.begin("llm", { customer: "in-doubt" }, { costs });
call.add({ tokens: 8 });
await call.end();

const late = await quorate.check("llm", { customer: "late" }, { costs, estimate: true });
await once(process.stdin.resume(), "end");
console.log(await quorate.settle(late, { tokens: 30 }), await quorate.settle(late, { tokens: 30 }));
