/** What the programs for TLS share. Their argument is the port of a daemon named `region.test`. */

declare const process: { argv: string[] };

export const port = process.argv[2];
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

const deadline = Date.now() + 30_000;
for (const domain of ["api", "llm", "streams", "paced"]) {
  while (!(await post("/v1/check", { domain, attributes: { customer: "first" } })).ok) {
    expect(Date.now() < deadline, domain);
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
}
