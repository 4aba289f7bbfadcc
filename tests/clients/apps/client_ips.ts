/** Prints the address or the error that Express and Hono give for each case of a table. Run by `test_client_ip.py`. */

import { readFileSync } from "node:fs";
import express, { type Request } from "express";
import { Hono } from "hono";
import { clientIp as ofExpress } from "quorate/express";
import { clientIp as ofHono } from "quorate/hono";

interface Case {
  peer?: string;
  headers?: Record<string, string>;
  trusted?: number;
}

function resultOf(find: () => string): string {
  try {
    return find();
  } catch (error) {
    return String(error);
  }
}

async function resultsOf({ peer, headers = {}, trusted: trustedProxies }: Case): Promise<string[]> {
  const socket = { remoteAddress: peer };
  const request: Request = Object.assign(Object.create(express.request), { headers, socket });
  // Node.js, Bun and Deno.
  const runtimes = [{ incoming: { socket } }, { requestIP: () => ({ address: peer }) }, { remoteAddr: { hostname: peer } }];
  // Only Cloudflare's own runtime vouches for this header.
  const raw = new globalThis.Request("http://a", { headers: { ...headers, "cf-connecting-ip": "9.9.9.9" } });
  const app = new Hono().get("/", (c) => c.text(resultOf(() => ofHono(c, { trustedProxies }))));
  const ofRuntimes = await Promise.all(runtimes.map(async (env) => (await app.fetch(raw, env)).text()));
  return [resultOf(() => ofExpress(request, { trustedProxies })), ...ofRuntimes];
}

console.log(JSON.stringify(await Promise.all(JSON.parse(readFileSync(process.argv[2], "utf8")).map(resultsOf))));
