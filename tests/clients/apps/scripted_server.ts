/** A server whose answers a test writes to the socket, byte for byte. */

import { once } from "node:events";
import * as http from "node:http";
import * as https from "node:https";
import type { AddressInfo, ListenOptions, Socket } from "node:net";
import type { TestContext } from "node:test";

export const BODY = '{"allowed":true,"limits":[{"policy":"é"}]}';
export const OK = "HTTP/1.1 200 OK\r\n";
export const ADMISSION = `${OK}content-length: ${Buffer.byteLength(BODY)}\r\n\r\n${BODY}`;

/** Takes the socket of a request that has arrived whole, and the number of earlier requests. */
export type Script = (socket: Socket, earlier: number) => unknown;

export class ScriptedServer {
  /** The connections that have been made, and the head of each request. */
  readonly sockets: Socket[] = [];
  readonly requests: http.IncomingMessage[] = [];
  script: Script = (socket) => socket.write(ADMISSION);
  readonly #server: http.Server;
  readonly #scheme: string;

  private constructor(tls?: https.ServerOptions) {
    [this.#server, this.#scheme] = tls ? [https.createServer(tls), "https"] : [http.createServer(), "http"];
    this.#server.on(tls ? "secureConnection" : "connection", (socket: Socket) => this.sockets.push(socket));
    this.#server.on("request", (request: http.IncomingMessage) => {
      request.resume().on("end", () => this.script(request.socket, this.requests.push(request) - 1));
    });
  }

  /** It ends with the test. */
  static async start(context: TestContext, tls?: https.ServerOptions, at?: ListenOptions): Promise<ScriptedServer> {
    const server = new ScriptedServer(tls);
    context.after(() => server.#server.close().closeAllConnections());
    await once(server.#server.listen(at ?? { host: "127.0.0.1", port: 0, backlog: 2048 }), "listening");
    return server;
  }

  get port(): number {
    return (this.#server.address() as AddressInfo).port;
  }

  get url(): string {
    return `${this.#scheme}://127.0.0.1:${this.port}`;
  }

  /** How many connections the client has not closed. */
  get open(): number {
    return this.sockets.filter(({ closed }) => !closed).length;
  }
}
