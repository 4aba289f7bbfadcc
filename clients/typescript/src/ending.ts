/** Tells when an exchange of Node.js has ended. */

import type { ServerResponse } from "node:http";

/** What waits for each connection to close. A listener for each pipelined request would be reported as a leak. */
const waiting = new WeakMap<object, Set<() => void>>();

export function hasEnded(response: ServerResponse): boolean {
  return response.closed || response.writableFinished || response.req?.socket?.destroyed;
}

/** Calls `then`, maybe twice. An answer that is queued behind another gets no event when its connection closes. */
export function whenEnded(response: ServerResponse, then: () => void): void {
  if (hasEnded(response)) return then();
  const socket = response.req?.socket;
  // Adapters for serverless functions have no real socket.
  if (typeof socket?.once === "function" && !waiting.has(socket)) {
    waiting.set(socket, new Set());
    socket.once("close", () => waiting.get(socket)?.forEach((end) => end()));
  }
  const end = (): void => {
    waiting.get(socket)?.delete(end);
    then();
  };
  waiting.get(socket)?.add(end);
  response.once("finish", end).once("close", end);
}

/** Calls `then` once if the answer ends with 500 or more. No event tells that after the caller has left. */
export function whenFailed(response: ServerResponse, then: () => unknown): void {
  const { end } = response;
  let hasFailed = false;
  response.end = (...parts: unknown[]): ServerResponse => {
    if (!hasFailed && (hasFailed = response.statusCode >= 500)) then();
    return Reflect.apply(end, response, parts);
  };
}
