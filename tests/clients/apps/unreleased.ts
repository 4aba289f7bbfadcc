/** Never releases its permit for the domain in its argument. It says if that keeps it running. */

import { Quorate } from "quorate";

const quorate = new Quorate({ url: process.env.QUORATE_URL ?? "", onFailure: "closed", timeoutMs: 30_000 });
const { decision, handle } = await quorate.hold(process.argv[2], { customer: crypto.randomUUID() });
console.log(decision.allowed, typeof handle);
setTimeout(() => (console.log("running"), process.exit()), 3000).unref();
