/** Middleware for Express. */

import type { Request, RequestHandler } from "express";
import type { Attributes, Permit, Quorate } from "./client.js";

/**
 * Answers 429 or 503 in the application's place, and adds the limit headers to every answer.
 *
 * `attributes` gives a request's values, or `undefined` to let it pass uncounted. Permits are held until the
 * answer ends or its connection closes. Handlers find the `Permit` in `res.locals.quorate`.
 */
export function limit(
  quorate: Quorate,
  domain: string,
  attributes: (request: Request) => Attributes | undefined,
): RequestHandler {
  return (request, response, next) => {
    const values = attributes(request);
    if (!values) return next();
    const pass = (permit: Permit): void => {
      if (response.closed) return void permit.release();
      response.once("close", permit.release).set(permit.decision.headers);
      response.locals.quorate = permit;
      if (permit.decision.allowed) next();
      else response.status(permit.decision.status).end();
    };
    quorate.hold(domain, values).then(pass).catch(next);
  };
}
