/** Middleware for Express. */

import type { Request, RequestHandler, Response } from "express";
import { problem, PROBLEM_TYPE, refund, tightestHeaders } from "./answers.js";
import type { Decision, Quorate, ValuesOf } from "./client.js";
import { hasEnded, whenEnded, whenFailed } from "./ending.js";

export interface LimitOptions {
  /** Answers a denial, and may be async. The response already has the status and the limit headers. */
  onDenied?: (request: Request, response: Response, decision: Decision) => unknown;
  /** Refunds a request whose answer has a status of 500 or more, as after an exception. */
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
  { onDenied = deny, refundFailures }: LimitOptions = {},
): RequestHandler {
  const admits = async (request: Request, response: Response): Promise<boolean> => {
    const values = await attributes(request);
    if (!values) return true;
    const permit = await quorate.hold(domain, values);
    const { allowed, status } = permit.decision;
    if (permit.handle) whenEnded(response, permit.release);
    if (hasEnded(response) || response.writableEnded) return false;
    if (!response.headersSent) response.set(tightestHeaders(request, permit.decision));
    response.locals.quorate = permit;
    if (!allowed) await onDenied(request, response.status(status), permit.decision);
    else if (refundFailures) whenFailed(response, () => refund(quorate, permit.decision));
    return allowed;
  };
  // Express 4 ignores a rejection, and `next` takes an empty one for success.
  return (request, response, next) =>
    void admits(request, response)
      .then((passes) => passes && next())
      .catch((error: unknown) => next(error || new Error("`attributes` or `onDenied` has failed")));
}

function deny(_: Request, response: Response, decision: Decision): void {
  if (response.headersSent) response.end();
  else response.setHeader("content-type", PROBLEM_TYPE).end(problem(decision));
}
