/** What the programs share. Their arguments are the port and the admin URL of a daemon named `region.test`. */

declare const process: { argv: string[] };

export const [port, adminUrl] = process.argv.slice(2);
/** A time that only a hang takes. */
export const HANG_MS = 180_000;
export const url = `https://region.test:${port}`;

// The name's first address refuses connections.
const { default: dns } = await import("node:dns" as string);
const addresses = ["127.0.0.2", "127.0.0.1"].map((address) => ({ address, family: 4 }));
dns.lookup = (_name: string, _options: object, done: (error: null, found: object) => void) =>
  setTimeout(() => done(null, addresses));

export function expect(holds: boolean, found: unknown): void {
  if (!holds) throw new Error(`unexpected: ${JSON.stringify(found)}`);
}

export function post(path: string, body: object): Promise<Response> {
  return fetch(url + path, { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body) });
}

export function atOnce<T>(length: number, call: () => T | Promise<T>): Promise<T[]> {
  return Promise.all(Array.from({ length }, call));
}

export async function until(what: string, condition: () => Promise<boolean>): Promise<void> {
  const deadline = Date.now() + HANG_MS;
  while (!(await condition())) {
    expect(Date.now() < deadline, what);
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
}

for (const domain of ["api", "llm", "streams", "paced"]) {
  await until(domain, async () => (await post("/v1/check", { domain, attributes: { customer: "first" }, cost: 0 })).ok);
}
