/** A program for the client of 0.3.0. It uses 300 of acme's 1,000 tokens. Add to it, and change nothing. */

import { type Decision, type Options, type Permit, Quorate, QuorateError } from "./client.js";

declare const process: { argv: string[] };

function expect(holds: boolean, found: unknown): void {
  if (!holds) throw new Error(`unexpected: ${JSON.stringify(found)}`);
}

const options: Options = { url: process.argv[2], onFailure: "closed", timeoutMs: 20_000 };
const [quorate, acme] = [new Quorate(options), { customer: "acme" }];

const estimate: Decision = await quorate.check("llm", acme, { costs: { tokens: 600 } });
expect(estimate.allowed && estimate.decided && estimate.limits[0].remaining === 400, estimate);
const denial = await quorate.check("llm", acme, { costs: { tokens: 600 } });
expect(!denial.allowed && denial.status === 429 && "retry-after" in denial.headers, denial);

for (const round of [1, 2]) {
  expect(await quorate.settle(estimate, { tokens: 300 }), round);
  const [first, second]: Permit[] = [await quorate.hold("streams", acme), await quorate.hold("streams", acme)];
  expect(first.decision.allowed && !first.lost.aborted && !second.decision.allowed, [first, second]);
  await first.release();
}

const mistake: unknown = await quorate.check("", acme).catch((error: unknown) => error);
expect(mistake instanceof QuorateError && mistake.quorateStatus === 400, mistake);
