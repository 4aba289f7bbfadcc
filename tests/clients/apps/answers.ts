/** Prints whether each URL gives a decision, through `fetch` and without it. Run by `test_http.py`. */

import assert from "node:assert/strict";
import { Quorate } from "quorate";

async function decides(url: string, own?: typeof fetch): Promise<boolean> {
  const quorate = new Quorate({ url, onFailure: "closed", timeoutMs: 60_000, fetch: own, warn: () => {} });
  const { allowed, headers } = await quorate.check("app", { customer: "a" });
  assert.deepEqual(headers, {});
  return allowed;
}

const urls = process.argv.slice(2);
const fetched = await Promise.all(urls.map((url) => decides(url, fetch)));
globalThis.fetch = () => assert.fail("on Node.js the client needs no fetch");
console.log(JSON.stringify(await Promise.all(urls.map(async (url, at) => [fetched[at], await decides(url)]))));
