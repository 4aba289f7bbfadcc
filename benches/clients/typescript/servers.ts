/** A daemon with its Redis, and another Redis for the library. They end with this process. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer, type AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

export const HOST = "127.0.0.1";
const START_MS = 60_000;

export async function startServers(): Promise<{ url: string; libraryPort: number }> {
  const [http, grpc, peer, admin, storePort, libraryPort] = await freePorts(6);
  const folder = mkdtempSync(join(tmpdir(), "quorate-bench-"));
  const region = {
    data_dir: "data",
    policies: fileURLToPath(new URL("policies.yaml", import.meta.url)),
    listen: { http: `${HOST}:${http}`, grpc: `${HOST}:${grpc}`, peer: `${HOST}:${peer}`, admin: `${HOST}:${admin}` },
    store: { redis: { url: `redis://${HOST}:${storePort}`, timeout: "2s" } },
  };
  writeFileSync(join(folder, "region.yaml"), JSON.stringify(region));
  const start = (program: string, ...words: string[]): void => {
    const child = spawn(program, words, { cwd: folder, stdio: "ignore" });
    process.on("exit", () => child.kill("SIGKILL"));
  };
  for (const port of [storePort, libraryPort]) start("redis-server", "--bind", HOST, "--port", `${port}`, "--save", "");
  start(process.env.DAEMON_BINARY ?? "quorate", "serve", "--config", "region.yaml");
  process.on("exit", () => rmSync(folder, { recursive: true, maxRetries: 3 }));
  for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));
  const url = `http://${HOST}:${http}`;
  await untilItAdmits(url);
  return { url, libraryPort };
}

async function freePorts(count: number): Promise<number[]> {
  const servers = Array.from({ length: count }, () => createServer().listen(0, HOST));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const ports = servers.map((server) => (server.address() as AddressInfo).port);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return ports;
}

async function untilItAdmits(url: string): Promise<void> {
  const body = JSON.stringify({ domain: "rate", attributes: { customer: "first" } });
  for (const end = performance.now() + START_MS; performance.now() < end; await sleep(100)) {
    if (await fetch(`${url}/v1/check`, { method: "POST", body }).then(({ ok }) => ok, () => false)) return;
  }
  throw new Error("the daemon has not started");
}
