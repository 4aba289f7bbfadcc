/** A proxy before a region, which records what it is sent, and lets a test answer in the region's place. */

import { once } from "node:events";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import type { TestContext } from "node:test";

export interface Seen {
  /** Without `/v1/` and the query. */
  path: string;
  query: string;
  authorization?: string;
  /** The calls in it. */
  items: { id?: string }[];
  isBatch: boolean;
}

/** Gives the region's answer with `pass`, or one of its own. `lost` closes the connection. */
export type Script = (seen: Seen, pass: () => Promise<Response>) => Promise<Response | "lost">;

export class Relay {
  readonly seen: Seen[] = [];
  script: Script = (_, pass) => pass();
  readonly #region: string;
  readonly #server = createServer((request, response) => this.#relay(request, response).catch(() => response.destroy()));

  private constructor(region: string) {
    this.#region = region;
  }

  /** It ends with the test. */
  static async before(region: string, context: TestContext): Promise<Relay> {
    const relay = new Relay(region);
    context.after(() => relay.#server.close().closeAllConnections());
    await once(relay.#server.listen(0, "127.0.0.1"), "listening");
    return relay;
  }

  get url(): string {
    return `http://127.0.0.1:${(this.#server.address() as AddressInfo).port}`;
  }

  /** The requests since the last look, such as `checks 3` for a batch. They are sorted, since connections race. */
  take(): string[] {
    return this.seen.splice(0).map(({ path, items, isBatch }) => (isBatch ? `${path} ${items.length}` : path)).sort();
  }

  async #relay(request: IncomingMessage, response: ServerResponse): Promise<void> {
    const [body, target] = [await text(request), new URL(request.url ?? "", this.#region)];
    const [path, sent] = [target.pathname.slice("/v1/".length), JSON.parse(body)];
    const { authorization } = request.headers;
    const seen = { path, query: target.search, authorization, items: sent[path] ?? [sent], isBatch: path in sent };
    this.seen.push(seen);
    // On a slow machine, any call could stall.
    target.searchParams.delete("stall_ms");
    const answer = await this.script(seen, () => fetch(target, { method: "POST", body }));
    if (answer === "lost") response.destroy();
    else response.writeHead(answer.status, Object.fromEntries(answer.headers)).end(await answer.text());
  }
}
