/** A program that is compiled with `module: commonjs`. */

import { Quorate } from "quorate";
import { limit as forExpress } from "quorate/express";
import { limit as forHono } from "quorate/hono";

new Quorate({ url: process.env.QUORATE_URL ?? "", onFailure: "closed" })
  .check("app", { customer: "required" })
  .then(({ status }) => console.log(`${status} ${typeof forExpress} ${typeof forHono}`));
