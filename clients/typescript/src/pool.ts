/** The connections to one origin, on Node.js. All clients of a process share them. */

import type { OnReadOpts, Socket } from "node:net";
import { Connection, type Owner } from "./connection.js";

/** A call that finds so many in use is treated as if the process had no descriptor left. */
const OPEN_MAX = 1024;
const IDLE_MAX = 128;
/** The pools that a new client can find. An older one goes on for the clients that have it. */
const POOLS_MAX = 100;

const pools = new Map<string, Pool>();

export class Pool implements Owner {
  readonly #connect: (onread: OnReadOpts) => Socket;
  readonly #isSecure: boolean;
  /** The last was used last. */
  readonly #idle: Connection[] = [];
  #open = 0;
  /** The one that goes on connecting although its call has given up. */
  #late?: Connection;
  /** Lets the next connection skip most of the TLS handshake. */
  #session?: Buffer;

  /** Gives nothing on a runtime that only imitates the sockets of Node.js. */
  static of(origin: string): Pool | undefined {
    // Bundlers for other runtimes would refuse an import of `node:net`. Node.js has this function since 20.16.
    const { getBuiltinModule, versions }: Partial<NodeJS.Process> = Object(globalThis).process ?? {};
    if (!getBuiltinModule || !versions?.undici) return undefined;
    const pool = pools.get(origin) ?? new Pool(new URL(origin), getBuiltinModule);
    if (pools.set(origin, pool).size > POOLS_MAX) pools.delete([...pools.keys()][0]);
    return pool;
  }

  private constructor(url: URL, load: NodeJS.Process["getBuiltinModule"]) {
    this.#isSecure = url.protocol === "https:";
    const [net, host] = [load("node:net"), url.hostname.replace(/^\[|\]$/g, "")];
    const [port, servername] = [Number(url.port || (this.#isSecure ? 443 : 80)), net.isIP(host) ? undefined : host];
    this.#connect = (onread) => {
      const address = { host, port, onread };
      if (!this.#isSecure) return net.connect(address);
      return load("node:tls")
        .connect({ ...address, servername, ALPNProtocols: ["http/1.1"], session: this.#session })
        .on("session", (session) => (this.#session = session))
        .on("error", () => (this.#session = undefined));
    };
  }

  take(): Connection {
    const idle = this.#idle.pop();
    if (idle) return idle;
    if (this.#open === OPEN_MAX) {
      throw Object.assign(new Error(`all ${OPEN_MAX} connections are in use`), { code: "EMFILE", syscall: "connect" });
    }
    const connection = new Connection(this, this.#connect, this.#isSecure ? "secureConnect" : "connect");
    this.#open++;
    return connection;
  }

  onIdle(connection: Connection): void {
    if (connection === this.#late) this.#late = undefined;
    if (this.#idle.push(connection) > IDLE_MAX) this.#idle[0].close();
  }

  /** If connecting takes longer than a call may, only such a connection can help. More would fill the pool. */
  onLate(connection: Connection): void {
    if (this.#late) connection.close();
    else this.#late = connection;
  }

  onClosed(connection: Connection): void {
    if (connection === this.#late) this.#late = undefined;
    const at = this.#idle.indexOf(connection);
    if (at >= 0) this.#idle.splice(at, 1);
    this.#open--;
  }
}
