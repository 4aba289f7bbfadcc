/** Middleware for Hono. */

import type { Context, MiddlewareHandler } from "hono";
import type { Attributes, Permit, Quorate } from "./client.js";

/**
 * Answers 429 or 503 in the application's place, and adds the limit headers to every answer.
 *
 * `attributes` gives a request's values, or `undefined` to let it pass uncounted. Permits are held until the
 * answer's body ends or its connection closes. Handlers find the `Permit` in `c.get("quorate")`.
 */
export function limit(
  quorate: Quorate,
  domain: string,
  attributes: (context: Context) => Attributes | undefined,
): MiddlewareHandler<{ Variables: { quorate: Permit } }> {
  return async (context, next) => {
    const values = attributes(context);
    if (!values) return next();
    // On Node.js the signal misses what happened before it was first read.
    const { method, signal } = context.req.raw;
    const permit = await quorate.hold(domain, values);
    const { allowed, status, headers } = permit.decision;
    if (!allowed) return new Response(null, { status, headers });
    let isStreaming = false;
    try {
      context.set("quorate", permit);
      await next();
      const { body } = context.res;
      // Nobody reads the body of an answer to HEAD, or to a caller that has left.
      if (body && method !== "HEAD" && !signal.aborted) {
        const { readable, writable } = new TransformStream();
        body.pipeTo(writable, { signal }).then(permit.release, permit.release);
        signal.addEventListener("abort", permit.release);
        context.res = new Response(readable, context.res);
        isStreaming = true;
      }
      for (const [name, value] of Object.entries(headers)) context.header(name, value);
    } finally {
      if (!isStreaming) await permit.release();
    }
  };
}
