/** Middleware for Express. */

import type { Request, RequestHandler, Response } from "express";
import type { Quorate, ValuesOf } from "./client.js";
import { hasEnded, whenEnded } from "./ending.js";

/**
 * Answers 429 or 503 in the application's place, and adds the limit headers to every answer.
 *
 * `attributes` gives a request's values, or `undefined` to let it pass uncounted. Permits are held until the
 * answer ends or its connection closes. Handlers find the `Permit` in `res.locals.quorate`.
 */
export function limit(quorate: Quorate, domain: string, attributes: ValuesOf<Request>): RequestHandler {
  const admits = async (request: Request, response: Response): Promise<boolean> => {
    const values = await attributes(request);
    if (!values) return true;
    const permit = await quorate.hold(domain, values);
    const { allowed, status, headers } = permit.decision;
    if (permit.handle) whenEnded(response, permit.release);
    if (hasEnded(response) || response.writableEnded) return false;
    if (!response.headersSent) response.set(headers);
    response.locals.quorate = permit;
    if (!allowed) response.status(status).end();
    return allowed;
  };
  // Express 4 ignores a rejection, and `next` takes an empty one for success.
  return (request, response, next) =>
    void admits(request, response)
      .then((passes) => passes && next())
      .catch((error: unknown) => next(error || new Error("`attributes` has failed")));
}
