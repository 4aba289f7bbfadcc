/** Middleware for Hono. */

import type { Context, MiddlewareHandler } from "hono";
import { problem, PROBLEM_TYPE, refund, tightestHeaders } from "./answers.js";
import type { Decision, Permit, Quorate, ValuesOf } from "./client.js";
import { whenEnded } from "./ending.js";

/** A short body ends even if nobody reads it, as when an outer middleware replaces the answer. */
const CHUNKS_AHEAD = 16;

export interface LimitOptions {
  /** Gives the answer to a denial. The context already has the status, and the answer gets the limit headers. */
  onDenied?: (context: Context, decision: Decision) => Response | Promise<Response>;
  /** Refunds a request whose answer has a status of 500 or more, as after an exception. */
  refundFailures?: boolean;
}

/**
 * Answers 429 or 503 in the application's place, and adds the limit headers to every answer.
 *
 * `attributes` gives a request's values, or `undefined` to let it pass uncounted. Permits are held until the
 * answer's body ends or its connection closes. Handlers find the `Permit` in `c.get("quorate")`.
 */
export function limit(
  quorate: Quorate,
  domain: string,
  attributes: ValuesOf<Context>,
  { onDenied = deny, refundFailures }: LimitOptions = {},
): MiddlewareHandler<{ Variables: { quorate: Permit } }> {
  return async (context, next) => {
    // On Node.js the signal misses what happened before it was first read.
    const { signal } = context.req.raw;
    const values = await attributes(context);
    if (!values) return next();
    const holding = quorate.hold(domain, values);
    const release = releaseOf(context, holding);
    let isStreaming = false;
    try {
      const permit = await holding;
      const { allowed, status } = permit.decision;
      if (!allowed) {
        context.status(status as 429 | 503);
        context.res = await onDenied(context, permit.decision);
        addHeaders(context, permit.decision);
        return context.res;
      }
      context.set("quorate", permit);
      let hasFailed = true;
      try {
        await next();
        hasFailed = !context.finalized || context.res.status >= 500;
      } finally {
        if (hasFailed && refundFailures) await refund(quorate, permit.decision);
      }
      if (!context.finalized) return;
      isStreaming = permit.handle !== undefined && followBody(context, signal, release);
      addHeaders(context, permit.decision);
    } finally {
      if (!isStreaming) await release();
    }
  };
}

function deny(context: Context, decision: Decision): Response {
  return context.body(problem(decision), decision.status as 429 | 503, { "content-type": PROBLEM_TYPE });
}

/** Workers drop a request's work with its answer or its caller, so they are told to wait for the release. */
function releaseOf(context: Context, holding: Promise<Permit>): () => Promise<unknown> {
  let end = (): void => {};
  const ended = new Promise<void>((resolve) => (end = resolve));
  const released = ended.then(() => holding).then((permit) => permit.release(), end);
  try {
    context.executionCtx.waitUntil(released);
  } catch {
    // Other runtimes have no such context, and need none.
  }
  return () => (end(), released);
}

/** Calls `release` when the body ends. Returns false if there is none to wait for. */
function followBody(context: Context, signal: AbortSignal, release: () => unknown): boolean {
  const { body } = context.res;
  // Nobody reads the body of an answer to HEAD, or to a caller that has left.
  if (!body || context.req.raw.method === "HEAD" || signal.aborted) return false;
  const { readable, writable } = new TransformStream({}, {}, { highWaterMark: CHUNKS_AHEAD });
  body.pipeTo(writable, { signal }).then(release, release);
  signal.addEventListener("abort", release);
  if (context.env?.outgoing?.req?.socket) whenEnded(context.env.outgoing, release);
  context.res = new Response(readable, context.res);
  return true;
}

function addHeaders(context: Context, decision: Decision): void {
  const headers = tightestHeaders(context, decision);
  const add = (): void => Object.entries(headers).forEach(([name, value]) => context.res.headers.set(name, value));
  try {
    add();
  } catch {
    // Those of `fetch` and `Response.redirect` cannot be changed.
    context.res = new Response(context.res.body, context.res);
    add();
  }
}
