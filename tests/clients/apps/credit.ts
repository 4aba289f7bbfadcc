/** Begins a metered call, and prints who has paid its estimate. It adds the tokens of each line, and ends. */

import { createInterface } from "node:readline";
import { Quorate, type Limit, type Options } from "quorate";

const [url, customer, receipt, estimate] = process.argv.slice(2);
const quorate = new Quorate({
  url,
  onFailure: "closed",
  timeoutMs: 30_000,
  receipt: receipt as Options["receipt"],
});
const call = await quorate.begin("llm", { customer }, { costs: { tokens: Number(estimate) } });
const payers = call.decision.limits.filter(({ paid }) => paid !== undefined);
const entryOf = ({ policy, paid }: Limit): [string, number | undefined] => [policy, paid];
console.log(JSON.stringify(Object.fromEntries(payers.map(entryOf))));
for await (const line of createInterface({ input: process.stdin })) call.add({ tokens: Number(line) });
console.log(await call.end());
