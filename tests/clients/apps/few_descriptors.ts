/** Calls at once with few descriptors, and prints what became of the calls. Run by `test_descriptors.py`. */

import { closeSync, openSync } from "node:fs";
import { Quorate } from "quorate";

const { url, customer, calls, spare, timeout } = JSON.parse(process.argv[2]);
const quorate = new Quorate({ url, onFailure: "open", timeoutMs: timeout * 1000 });
const taken: number[] = [];
try {
  for (;;) taken.push(openSync("/dev/null", "r"));
} catch {
  taken.splice(0, spare).forEach((descriptor) => closeSync(descriptor));
}
const decisions = await Promise.all(Array.from({ length: calls }, () => quorate.check("crowd", { customer })));
taken.forEach((descriptor) => closeSync(descriptor));

const outcomes: Record<string, number> = {};
for (const { decided, allowed } of decisions) {
  const outcome = decided ? "decided" : allowed ? "admitted" : "denied";
  outcomes[outcome] = (outcomes[outcome] ?? 0) + 1;
}
console.log(JSON.stringify([outcomes, null]));
