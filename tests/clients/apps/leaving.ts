/** Lets a check and a metered call pass without Quorate, and ends as its argument says. */

import { Quorate } from "quorate";

const [url, customer, way] = process.argv.slice(2);
const quorate = new Quorate({ url, onFailure: "open" });
await quorate.check("chat", { customer }, { costs: { tokens: 300 } });
const call = await quorate.begin("chat", { customer }, { costs: { tokens: 4000 } });
call.add({ tokens: 8 });
if (way === "exit") process.exit();
// It runs at the end, before the client's own listener. The test then brings Quorate back.
process.prependOnceListener("beforeExit", () => console.log("ending"));
