/** Middleware for Express. */

import { ServerResponse, type IncomingMessage, type Server } from "node:http";
import type { Socket } from "node:net";
import type { Express, Request, RequestHandler, Response } from "express";
import { addressOf, type AddressOptions } from "./address.js";
import { denied, problem, PROBLEM_TYPE, tightestHeaders } from "./answers.js";
import type { Decision, Quorate, Values, ValuesOf } from "./client.js";
import { beforeFreezing, hasEnded, hasSucceeded, watchForFailure, whenAnswered, whenEnded } from "./ending.js";
import { begin, hold, type EstimateOf, type Pass } from "./passes.js";

export type { AddressOptions };

/** The servers whose upgrades are limited, or have been warned of. */
const knownServers = new WeakSet<Server>();

export interface LimitOptions {
  /** Answers a denial, and may be async. The response already has the status and the limit headers. */
  onDenied?: (request: Request, response: Response, decision: Decision) => unknown;
  /**
   * Refunds a request whose caller gets a status of 500 or more, or the denial of a later limit.
   *
   * A request that you have settled is not refunded. Nor is one whose caller has hung up, since that may have caused
   * the failure.
   */
  refundFailures?: boolean;
}

/**
 * Answers 429 or 503 in the application's place, and adds the limit headers to every answer.
 *
 * `attributes` gives a request's values, or `undefined` to let it pass uncounted. Permits are held until the
 * answer ends or its connection closes. Handlers find the `Permit` in `res.locals.quorate`.
 */
export function limit(
  quorate: Quorate,
  domain: string,
  attributes: ValuesOf<Request>,
  options: LimitOptions = {},
): RequestHandler {
  return guard(attributes, (_, values) => hold(quorate, domain, values), options);
}

/**
 * Like `limit`, for a metered call that begins with the request's `estimate`. It ends when the answer ends or its
 * connection closes. Handlers find the `MeteredCall` in `res.locals.quorateCall`.
 */
export function metered(
  quorate: Quorate,
  domain: string,
  attributes: ValuesOf<Request>,
  estimate: EstimateOf<Request>,
  options: LimitOptions = {},
): RequestHandler {
  return guard(attributes, async (request, values) => begin(quorate, domain, values, await estimate(request)), options);
}

/** The caller's IPv4 address, or the /64 of its IPv6 address. Express' own setting `trust proxy` plays no part. */
export function clientIp(request: Request, options: AddressOptions = {}): string {
  return addressOf(request.socket.remoteAddress, (name) => request.get(name), options);
}

/**
 * Node.js gives upgrades to the server's listeners, such as `ws` or Socket.IO, and not to Express. This sends them
 * through the middleware of `limits` first. A WebSocket then counts as one request, and holds permits until it closes.
 *
 * @example
 * limitUpgrades(server, express().use(authenticate, limiter));
 */
export function limitUpgrades(server: Server, limits: Express): void {
  knownServers.add(server);
  const { emit } = server;
  server.emit = (...parts: unknown[]): boolean => {
    if (parts[0] !== "upgrade") return Reflect.apply(emit, server, parts);
    const [, request, socket] = parts as [string, IncomingMessage, Socket];
    const response = new ServerResponse(request);
    // Node.js no longer listens for this socket's errors.
    socket.on("error", () => socket.destroy());
    response.shouldKeepAlive = false;
    response.assignSocket(socket);
    response.once("finish", () => socket.destroySoon());
    limits(request as Request, response as Response, (error?: unknown) => {
      if (error) {
        console.error(error);
        response.statusCode = 500;
        response.end();
      } else {
        response.detachSocket(socket);
        Reflect.apply(emit, server, parts);
      }
    });
    return true;
  };
}

function warnOfUpgrades(request: Request): void {
  const server: Server | undefined = Object(request.socket).server;
  if (!server?.listenerCount?.("upgrade") || knownServers.has(server)) return;
  knownServers.add(server);
  console.warn("Quorate: This server takes WebSockets, which Express does not see. Count them with limitUpgrades");
}

function guard(
  attributes: ValuesOf<Request>,
  ask: (request: Request, values: Values) => Promise<Pass>,
  { onDenied = deny, refundFailures }: LimitOptions,
): RequestHandler {
  const admits = async (request: Request, response: Response): Promise<boolean> => {
    warnOfUpgrades(request);
    const values = await attributes(request);
    if (!values) return true;
    const pass = await ask(request, values);
    const { allowed, status } = pass.decision;
    let refunded: Promise<unknown> | undefined;
    if (!allowed) denied.add(request);
    else if (refundFailures) {
      const hasFailed = watchForFailure(response);
      // An outer timeout may have answered while Quorate was asked.
      const hadFailed = response.headersSent && response.statusCode >= 500;
      whenAnswered(response, () => {
        if (hadFailed || hasFailed() || denied.has(request)) refunded = pass.refund();
      });
    }
    const end = (): Promise<unknown> => pass.end(hasSucceeded(response));
    if (pass.isOpen) whenEnded(response, end);
    // `whenAnswered` may come after the event.
    beforeFreezing(response, () => Promise.resolve().then(() => Promise.all([refunded, end()])));
    if (hasEnded(response) || response.writableEnded) return false;
    if (!response.headersSent) addHeaders(response, tightestHeaders(request, pass.decision));
    response.locals[pass.name] = pass.value;
    if (!allowed) await onDenied(request, response.status(status), pass.decision);
    return allowed;
  };
  // Express 4 ignores a rejection, and `next` takes an empty one for success.
  return (request, response, next) =>
    void admits(request, response)
      .then((passes) => passes && next())
      .catch((error: unknown) => next(error || new Error("`attributes`, `estimate` or `onDenied` has failed")));
}

function addHeaders(response: Response, headers: Record<string, string | undefined>): void {
  for (const [name, value] of Object.entries(headers)) {
    if (value === undefined) response.removeHeader(name);
    else response.setHeader(name, value);
  }
}

function deny(_: Request, response: Response, decision: Decision): void {
  if (response.headersSent) response.end();
  else response.setHeader("content-type", PROBLEM_TYPE).end(problem(decision));
}
