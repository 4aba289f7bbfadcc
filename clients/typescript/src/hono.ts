/** Middleware for Hono. */

import type { Context, MiddlewareHandler } from "hono";
import { addressOf, type AddressOptions } from "./address.js";
import { denied, problem, PROBLEM_TYPE, tightestHeaders } from "./answers.js";
import type { Decision, MeteredCall, Permit, Quorate, Values, ValuesOf } from "./client.js";
import { IS_WORKER } from "./dispatcher.js";
import { whenEnded } from "./ending.js";
import { begin, hold, type EstimateOf, type Pass } from "./passes.js";

export type { AddressOptions };

/** A short body ends even if nobody reads it, as when an outer middleware replaces the answer. */
const CHUNKS_AHEAD = 16;

export interface LimitOptions {
  /** Gives the answer to a denial. The context already has the status, and the answer gets the limit headers. */
  onDenied?: (context: Context, decision: Decision) => Response | Promise<Response>;
  /**
   * Refunds a request whose caller gets a status of 500 or more, or the denial of a later limit.
   *
   * A request that you have settled is not refunded. Nor is one whose caller has hung up, since that may have caused
   * the failure. Cloudflare Workers tell of a hang-up only with the compatibility flag `enable_request_signal`.
   */
  refundFailures?: boolean;
}

/**
 * Answers 429 or 503 in the application's place, and adds the limit headers to every answer.
 *
 * `attributes` gives a request's values, or `undefined` to let it pass uncounted. Permits are held until the
 * answer's body ends or its connection closes. Handlers find the `Permit` in `c.get("quorate")`.
 *
 * A WebSocket counts as one request. On Node.js it holds its permits until it closes, and elsewhere until it opens.
 */
export function limit(
  quorate: Quorate,
  domain: string,
  attributes: ValuesOf<Context>,
  options: LimitOptions = {},
): MiddlewareHandler<{ Variables: { quorate: Permit } }> {
  return guard(attributes, (_, values) => hold(quorate, domain, values), options);
}

/**
 * Like `limit`, for a metered call that begins with the request's `estimate`. It ends when the answer's body ends or
 * its connection closes. Handlers find the `MeteredCall` in `c.get("quorateCall")`.
 */
export function metered(
  quorate: Quorate,
  domain: string,
  attributes: ValuesOf<Context>,
  estimate: EstimateOf<Context>,
  options: LimitOptions = {},
): MiddlewareHandler<{ Variables: { quorateCall: MeteredCall } }> {
  return guard(attributes, async (context, values) => begin(quorate, domain, values, await estimate(context)), options);
}

/** The caller's IPv4 address, or the /64 of its IPv6 address: on Node.js, Bun, Deno and Cloudflare Workers. */
export function clientIp(context: Context, options: AddressOptions = {}): string {
  const { env, req } = context;
  const header = (name: string): string | undefined => req.header(name);
  // There Cloudflare writes this header. Elsewhere the caller could.
  if (IS_WORKER) {
    return addressOf(header("cf-connecting-ip"), header, { trustedProxies: options.trustedProxies ?? 0 });
  }
  const ofNode = env?.incoming?.socket?.remoteAddress;
  return addressOf(ofNode ?? env?.remoteAddr?.hostname ?? env?.requestIP?.(req.raw)?.address, header, options);
}

function guard(
  attributes: ValuesOf<Context>,
  ask: (context: Context, values: Values) => Promise<Pass>,
  { onDenied = deny, refundFailures }: LimitOptions,
): MiddlewareHandler {
  return async (context, next) => {
    watchForHangUp(context);
    // An outer timeout answers in the handler's place, and its caller has not left before that.
    let hasLeft: boolean | undefined;
    if (refundFailures) whenOver(context, () => (hasLeft ??= !context.finalized));
    const values = await attributes(context);
    if (!values) return next();
    const asking = ask(context, values);
    const { end, mayFreeze } = endOf(context, asking);
    let [isStreaming, isComplete] = [false, false];
    try {
      const pass = await asking;
      const { allowed, status } = pass.decision;
      if (!allowed) {
        denied.add(context);
        context.status(status as 429 | 503);
        context.res = await onDenied(context, pass.decision);
        addHeaders(context, pass.decision);
        return context.res;
      }
      context.set(pass.name, pass.value);
      if (pass.isOpen) whenOver(context, pass.abort);
      let hasFailed = true;
      try {
        await next();
        hasFailed = !context.finalized || context.res.status >= 500;
      } finally {
        // A caller that has left gets no failure, and may have caused it.
        if (refundFailures && (denied.has(context) || (hasFailed && !hasLeft))) await pass.refund();
      }
      if (!context.finalized) return;
      isStreaming = pass.isOpen && (followUpgrade(context, end) || followBody(context, end, mayFreeze));
      // On Node.js, to look at a body takes the answer off the adapter's fast path.
      isComplete = pass.isOpen && !isStreaming && !context.res.body && context.res.status < 400;
      addHeaders(context, pass.decision);
    } finally {
      if (!isStreaming) await end(isComplete);
    }
  };
}

function deny(context: Context, decision: Decision): Response {
  return context.body(problem(decision), decision.status as 429 | 503, { "content-type": PROBLEM_TYPE });
}

type End = (isComplete: boolean) => Promise<unknown>;

/**
 * Workers drop a request's work with its answer or its caller, so they are told to wait for the end. A runtime that
 * cannot be told, and is no server of Node.js, `mayFreeze` after the answer, as Lambda does.
 */
function endOf(context: Context, asking: Promise<Pass>): { end: End; mayFreeze: boolean } {
  let tell: (isComplete: boolean) => void = () => {};
  const isDue = new Promise<boolean>((resolve) => (tell = resolve));
  const ignore = (): void => {};
  const ended = isDue.then((isComplete) => asking.then((pass) => pass.end(isComplete), ignore));
  const end: End = (isComplete) => (tell(isComplete), ended);
  if (isOnNode(context)) return { end, mayFreeze: false };
  try {
    context.executionCtx.waitUntil(ended.then(() => asking).then((pass) => pass.linger(), ignore));
    return { end, mayFreeze: false };
  } catch {
    return { end, mayFreeze: true };
  }
}

function isOnNode(context: Context): boolean {
  return Boolean(context.env?.outgoing?.req?.socket);
}

/**
 * On Node.js a request's signal misses what happened before it was first read, such as a hang-up while Quorate was
 * asked. It is costly to make, so this reads it only just before the adapter would abort it.
 */
function watchForHangUp(context: Context): void {
  if (!isOnNode(context)) return void context.req.raw.signal;
  const { incoming, outgoing } = context.env;
  outgoing.prependListener("close", () => {
    try {
      if (incoming?.errored || !outgoing.writableFinished) void context.req.raw.signal;
    } catch {
      // The adapter cannot make a `Request` of it, so nobody has its signal.
    }
  });
}

/** Calls `then` when the caller leaves, and on Node.js also when the answer has been sent. Maybe more than once. */
function whenOver(context: Context, then: () => unknown): void {
  if (isOnNode(context)) return whenEnded(context.env.outgoing, then);
  const { signal } = context.req.raw;
  if (signal.aborted) then();
  signal.addEventListener("abort", then);
}

/** Calls `end` when an upgraded connection of Node.js closes. Returns false for any other request. */
function followUpgrade({ env }: Context, end: End): boolean {
  const socket = env?.incoming?.upgrade && !env.outgoing && env.incoming.socket;
  if (!socket || socket.destroyed) return false;
  socket.once("close", () => end(false));
  return true;
}

/** Calls `end` when the body ends, which then waits for it if `mayFreeze`. Returns false if there is no body. */
function followBody(context: Context, end: End, mayFreeze: boolean): boolean {
  if (isOnNode(context) && context.req.method !== "HEAD" && isWhole(context.res)) {
    void end(context.res.status < 400);
    return true;
  }
  const [{ body, status }, { signal }] = [context.res, context.req.raw];
  // Nobody reads the body of an answer to HEAD, or to a caller that has left.
  if (!body || context.req.raw.method === "HEAD" || signal.aborted) return false;
  const { readable, writable } = new TransformStream({}, {}, { highWaterMark: CHUNKS_AHEAD });
  const finish = async (isComplete: boolean, close: () => Promise<void>): Promise<void> => {
    const ended = end(isComplete);
    if (mayFreeze) await ended;
    // Its reader may have cancelled it.
    await close().catch(() => {});
  };
  body.pipeTo(writable, { signal, preventClose: true, preventAbort: true }).then(
    () => finish(status < 400 && takesMore(writable), () => writable.close()),
    (error: unknown) => finish(false, () => writable.abort(error)),
  );
  whenOver(context, () => end(false));
  context.res = new Response(readable, context.res);
  return true;
}

/**
 * Whether the adapter for Node.js holds the body as text or bytes. To follow it would cost more than all the rest.
 *
 * The adapter has no API for that question. If it changes this field, the answer is no, and that costs only CPU.
 */
function isWhole(response: Response): boolean {
  const field = Object.getOwnPropertySymbols(response).find(({ description }) => description === "cache");
  const body = field && Reflect.get(response, field)?.[1];
  return typeof body === "string" || body instanceof Uint8Array;
}

function addHeaders(context: Context, decision: Decision): void {
  const headers = Object.entries(tightestHeaders(context, decision));
  const add = (): void => {
    for (const [name, value] of headers) {
      if (value === undefined) context.res.headers.delete(name);
      else context.res.headers.set(name, value);
    }
  };
  try {
    add();
  } catch {
    // Those of `fetch` and `Response.redirect` cannot be changed.
    context.res = new Response(context.res.body, context.res);
    add();
  }
}

/** On Workers, a pipe also ends without an error when its reader has cancelled it. */
function takesMore(writable: WritableStream): boolean {
  const writer = writable.getWriter();
  const room = writer.desiredSize ?? 0;
  writer.releaseLock();
  return room > 0;
}
