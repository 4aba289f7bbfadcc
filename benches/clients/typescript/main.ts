/** Prints a table of this process's CPU for a call, and of calls a second. `run` builds and starts it. */

import { PATHS, throughClient, throughLibrary, withoutLimit, type Run, type Side } from "./cases.js";
import type { Load } from "./load.js";
import { startServers } from "./servers.js";

const LOADS: Load[] = [
  { callers: 1, calls: 1000 },
  { callers: 32, calls: 3200 },
];
/** The first rounds do not count, since the compiler works and the daemon takes its leases. */
const [FIRST_ROUNDS, ROUNDS] = [2, 5];

interface Figures {
  micros: number;
  rate: number;
}

async function measure(run: Run, load: Load): Promise<Figures> {
  const [cpu, beganAt] = [process.cpuUsage(), performance.now()];
  await run(load);
  const { user, system } = process.cpuUsage(cpu);
  return { micros: (user + system) / load.calls, rate: (load.calls * 1000) / (performance.now() - beganAt) };
}

/** The sides take turns, so that other load meets them alike. */
async function compare(runs: (Run | undefined)[], load: Load): Promise<string[]> {
  const rounds = runs.map((): Figures[] => []);
  for (let round = 0; round < FIRST_ROUNDS + ROUNDS; round++) {
    for (const [at, run] of runs.entries()) if (run) rounds[at].push(await measure(run, load));
  }
  return rounds.map((all) => {
    const median = (figure: keyof Figures): number =>
      Math.round(all.slice(FIRST_ROUNDS).map((one) => one[figure]).sort((a, b) => a - b)[Math.floor(ROUNDS / 2)]);
    return all.length > 0 ? `${median("micros")} µs, ${median("rate")}/s` : "";
  });
}

const printRow = (...cells: string[]): void => console.log(`| ${cells.join(" | ")} |`);

const { url, libraryPort } = await startServers();
const sides = new Map<string, Side>([["the client", await throughClient("quorate", url)]]);
if (process.env.OTHER_CLIENT) sides.set("the other client", await throughClient("other", url));
sides.set("the library", await throughLibrary(libraryPort)).set("no limit", await withoutLimit());

const heads = [`Node.js ${process.versions.node}`, ...sides.keys()];
printRow(...heads);
printRow(...heads.map(() => "---"));
for (const path of PATHS) {
  for (const load of LOADS) {
    const name = `${path}, ${load.callers} at once`;
    if (!name.includes(process.argv[2] ?? "")) continue;
    printRow(name, ...(await compare([...sides.values()].map((side) => side[path]), load)));
  }
}
process.exit();
