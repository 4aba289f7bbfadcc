/**
 * Measures the client's CPU for a check, with one caller and with 64. After `tests/clients/run`, beside `quorate dev`:
 *
 *     node target/tools/clients/node/cpu.js http://127.0.0.1:8000
 */

import assert from "node:assert";
import { Quorate } from "quorate";

const [CALLS, ROUNDS] = [1280, 5];
/** The compiler's work during these is not counted. */
const FIRST_ROUNDS = 3;
const quorate = new Quorate({ url: process.argv[2], onFailure: "closed" });
const attributes = { tenant: crypto.randomUUID() };

async function microsOfCall(callers: number): Promise<number> {
  const call = async (): Promise<void> => {
    for (let made = 0; made < CALLS / callers; made++) assert((await quorate.check("billing", attributes)).allowed);
  };
  const before = process.cpuUsage();
  await Promise.all(Array.from({ length: callers }, call));
  const { user, system } = process.cpuUsage(before);
  return Math.round((user + system) / CALLS);
}

const rows = [1, 64].map((callers) => ({ callers, rounds: [] as number[] }));
for (let round = 0; round < FIRST_ROUNDS + ROUNDS; round++) {
  for (const { callers, rounds } of rows) rounds.push(await microsOfCall(callers));
}
for (const { callers, rounds } of rows) {
  const cpu = rounds.slice(FIRST_ROUNDS).sort((a, b) => a - b);
  console.log(`TypeScript, ${callers} at once: ${cpu[Math.floor(ROUNDS / 2)]} µs (${cpu[0]} to ${cpu.at(-1)})`);
}
