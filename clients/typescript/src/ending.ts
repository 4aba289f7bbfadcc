/** Tells when an exchange of Node.js has ended. */

import type { ServerResponse } from "node:http";

/** What waits for each connection to close. A listener for each pipelined request would be reported as a leak. */
const waiting = new WeakMap<object, Set<() => void>>();

export function hasEnded(response: ServerResponse): boolean {
  return response.closed || response.writableFinished || response.req?.socket?.destroyed;
}

/** Whether all of an answer has been sent, and it is no error. An outer timeout may have sent that for the handler. */
export function hasSucceeded(response: ServerResponse): boolean {
  return response.writableEnded && response.statusCode < 400 && (response.writableFinished || isServerless(response));
}

/** Adapters for serverless functions have no socket, or a plain stream in its place. */
function isServerless(response: ServerResponse): boolean {
  return typeof response.req?.socket?.setKeepAlive !== "function";
}

/** A serverless function freezes once its answer has finished, so that event waits for `work`. */
export function beforeFreezing(response: ServerResponse, work: () => Promise<unknown>): void {
  if (!isServerless(response)) return;
  const { emit } = response;
  response.emit = (...parts: unknown[]): boolean => {
    if (parts[0] !== "finish") return Reflect.apply(emit, response, parts);
    void work().then(() => Reflect.apply(emit, response, parts));
    return true;
  };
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

/**
 * Tells whether the caller has got a status of 500 or more. What a handler sets after the answer has begun, or after
 * the caller has left, reaches nobody, and the caller may have caused it.
 */
export function watchForFailure(response: ServerResponse): () => boolean {
  let hasFailed = response.headersSent ? false : undefined;
  const { writeHead, end } = response;
  response.writeHead = (...parts: unknown[]): ServerResponse => {
    const result = Reflect.apply(writeHead, response, parts);
    hasFailed ??= response.statusCode >= 500 && !hasEnded(response);
    return result;
  };
  // Adapters for serverless functions may never write a head.
  response.end = (...parts: unknown[]): ServerResponse => {
    hasFailed ??= response.statusCode >= 500 && !hasEnded(response);
    return Reflect.apply(end, response, parts);
  };
  return () => hasFailed === true;
}

/** Calls `then` when the handler ends the answer, or when the exchange has ended. Maybe twice. */
export function whenAnswered(response: ServerResponse, then: () => void): void {
  const { end } = response;
  response.end = (...parts: unknown[]): ServerResponse => {
    try {
      return Reflect.apply(end, response, parts);
    } finally {
      then();
    }
  };
  whenEnded(response, then);
}
