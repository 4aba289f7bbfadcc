/** One HTTP/1.1 connection of Node.js, which carries one request at a time. */

import type { OnReadOpts, Socket } from "node:net";
import { HTTPParser } from "http-parser-js";
import { timeoutError, type Exchange } from "./exchange.js";

export interface Owner {
  /** It can take a request. */
  onIdle(connection: Connection): void;
  /** Its request has timed out before it was connected. */
  onLate(connection: Connection): void;
  /** Is called once, and last. */
  onClosed(connection: Connection): void;
}

/** The parser's own record of an answer's head. */
interface Head {
  statusCode: number;
  headers: string[];
  shouldKeepAlive: boolean;
}

/** How long an unused connection stays. A proxy that is written for Node.js closes it after 5 s. */
const IDLE_MS = 4000;
/** How long it may go on connecting after its request has timed out. */
const LATE_MS = 10_000;
/** All connections read into this, one at a time. */
const INPUT = new ArrayBuffer(64 * 1024);

/** A connection may outlast a test's fake timers. */
const { setTimeout: startTimer, clearTimeout: stopTimer } = globalThis;

export class Connection {
  readonly #owner: Owner;
  readonly #socket: Socket;
  readonly #parser = new HTTPParser(HTTPParser.RESPONSE);
  /** To restart a timer costs less than to make one, so these two also ring when there is nothing to do. */
  readonly #answerTimer = new Alarm(() => this.#timeOut());
  readonly #idleTimer = new Alarm(() => this.#exchange ?? this.close());
  #exchange?: Exchange;
  /** The request that waits for the connection to be made. */
  #unsent?: string;
  #isConnected = false;
  #isClosed = false;
  /** These three are about the answer that is being read. */
  #parts: Buffer[] = [];
  #isComplete = false;
  #keepsAlive = false;

  /** The socket emits `readyEvent` once a request may be written. */
  constructor(owner: Owner, connect: (onread: OnReadOpts) => Socket, readyEvent: string) {
    const [parser, buffer] = [this.#parser, Buffer.from(INPUT)];
    // The callback's arguments depend on a global setting of the parser, which any other module may change.
    parser[HTTPParser.kOnHeadersComplete] = () => this.#begin(Object(parser).info);
    parser[HTTPParser.kOnBody] = (part) => this.#parts.push(part);
    parser[HTTPParser.kOnMessageComplete] = () => (this.#isComplete = Boolean(this.#exchange?.status));
    this.#owner = owner;
    this.#socket = connect({ buffer, callback: (size) => (this.#read(buffer, size), true) })
      .setNoDelay()
      .once(readyEvent, () => this.#connected())
      .on("error", (error) => this.close(error))
      .on("end", () => this.#read(buffer, 0))
      .on("close", () => this.close());
  }

  send(request: string, ms: number, exchange: Exchange): void {
    this.#exchange = exchange;
    this.#isComplete = false;
    this.#parser.initialize(HTTPParser.RESPONSE);
    this.#answerTimer.set(ms);
    this.#socket.ref();
    if (this.#isConnected) this.#socket.write(request);
    else this.#unsent = request;
  }

  close(error?: unknown): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    this.#answerTimer.stop();
    this.#idleTimer.stop();
    this.#socket.destroy();
    this.#owner.onClosed(this);
    this.#exchange?.fail(error ?? cutOffError());
  }

  #connected(): void {
    this.#isConnected = true;
    if (this.#unsent === undefined) return this.#rest();
    this.#socket.write(this.#unsent);
    this.#unsent = undefined;
  }

  /** A `size` of 0 means that the server has closed the connection. */
  #read(buffer: Buffer, size: number): void {
    const exchange = this.#exchange;
    // What nobody has asked for would be taken for the answer to the next request.
    if (!exchange) return this.close();
    try {
      exchange.count(size);
      const result = size > 0 ? this.#parser.execute(buffer, 0, size) : this.#parser.finish();
      if (typeof result === "object") throw new Error(`the answer is cut off, or is not HTTP/1.1: ${result.message}`);
      if (size === 0 && !this.#isComplete) throw cutOffError();
    } catch (error) {
      return this.close(error);
    }
    // The next read overwrites the buffer.
    for (const part of this.#parts) exchange.add(this.#isComplete ? part : Buffer.from(part));
    this.#parts = [];
    if (!this.#isComplete) return;
    this.#exchange = undefined;
    // A server may answer before it has read all of the request.
    if (this.#keepsAlive && this.#socket.writableLength === 0) this.#rest();
    else this.close();
    exchange.complete();
  }

  #begin({ statusCode, headers, shouldKeepAlive }: Head): void {
    if (this.#isComplete) throw new Error("a second answer has come");
    this.#keepsAlive = shouldKeepAlive;
    // A proxy may send an interim answer first.
    if (statusCode >= 200) this.#exchange?.begin(statusCode, headers);
  }

  /** An unused connection keeps no process running. */
  #rest(): void {
    this.#socket.unref();
    this.#idleTimer.set(IDLE_MS);
    this.#owner.onIdle(this);
  }

  #timeOut(): void {
    const exchange = this.#exchange;
    if (!exchange) return;
    if (this.#isConnected) return this.close(timeoutError(true));
    this.#exchange = this.#unsent = undefined;
    this.#socket.unref();
    this.#idleTimer.set(LATE_MS);
    this.#owner.onLate(this);
    exchange.fail(timeoutError(false));
  }
}

/** A timer that is cheap to set again for the same time. It keeps no process running. */
class Alarm {
  readonly #ring: () => void;
  #timer?: NodeJS.Timeout;
  #ms = 0;

  constructor(ring: () => void) {
    this.#ring = ring;
  }

  set(ms: number): void {
    if (this.#timer && ms === this.#ms) return void this.#timer.refresh();
    this.stop();
    [this.#timer, this.#ms] = [startTimer(this.#ring, ms).unref(), ms];
  }

  stop(): void {
    stopTimer(this.#timer);
  }
}

function cutOffError(): Error {
  return new Error("the connection has closed before the end of the answer");
}
