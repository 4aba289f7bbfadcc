/** Lets a check pass whose connection is never made, and prints what the client would have to give up. */

import { Quorate } from "quorate";

const quorate = new Quorate({ url: process.argv[2], onFailure: "open", timeoutMs: 300, warn: console.log });
await quorate.check("chat", { customer: "acme" });
process.exit();
