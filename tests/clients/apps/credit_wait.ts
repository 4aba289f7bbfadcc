/** Waits for up to a day until some tokens fit. It prints a line when it begins, and then whether they did. */

import { Quorate } from "quorate";

const [url, domain, customer, tokens] = process.argv.slice(2);
const quorate = new Quorate({ url, onFailure: "closed", timeoutMs: 30_000 });
const call = quorate.wait(domain, { customer }, { withinMs: 86_400_000, costs: { tokens: Number(tokens) } });
console.log("waiting");
console.log((await call).allowed);
