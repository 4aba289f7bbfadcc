/** Refunds twice in a region without memory for ids, with and without a lost answer. */

import assert from "node:assert/strict";
import { Quorate } from "quorate";

for (const isLost of [false, true]) {
  let losesNext = false;
  const send: typeof fetch = async (...call) => {
    const [answer, loses] = [await fetch(...call), losesNext];
    losesNext = false;
    return loses ? Promise.reject(new Error("cut")) : answer;
  };
  const quorate = new Quorate({ url: process.env.QUORATE_URL ?? "", onFailure: "closed", fetch: send });
  const values = { customer: crypto.randomUUID() };
  await quorate.check("sold", values, { cost: 20 });
  const decision = await quorate.check("sold", values, { cost: 3 });
  losesNext = isLost;
  assert.deepEqual([await quorate.refund(decision), await quorate.refund(decision)], [!isLost, !isLost]);
  assert.equal((await quorate.check("sold", values, { cost: 0 })).limits[0].used, 20);
}
