/** Sells a provider's streams with Express, at a token for each byte. Run by `test_typescript_money.py`. */

import express from "express";
import { Quorate, type MeteredCall } from "quorate";
import { limit, metered } from "quorate/express";

const { QUORATE_URL = "", PROVIDER_URL, PORT } = process.env;
const quorate = new Quorate({ url: QUORATE_URL, onFailure: "open", timeoutMs: 10_000 });
const values = ({ query }: express.Request): { customer: string } => ({ customer: String(query.customer) });

let signsOfLife = 0;
const { parse } = JSON;
// The client tells nobody of the answer to a sign of life, which has `open_ms` and is no decision.
JSON.parse = (...parts) => {
  const answer = parse(...parts);
  if (answer?.open_ms && answer.allowed === undefined) signsOfLife++;
  return answer;
};

const app = express();
app.get("/chat", metered(quorate, "llm", values, () => ({ costs: { tokens: 4000 } })), async (req, res) => {
  const call: MeteredCall = res.locals.quorateCall;
  const reader = (await fetch(`${PROVIDER_URL}/${req.query.customer}`, { signal: call.signal })).body?.getReader();
  for (let part; (part = (await reader?.read())?.value); res.write(part)) call.add({ tokens: part.length });
  res.end();
});
app.get("/models", limit(quorate, "llm", values), (_, res) => void res.send("small"));
app.get("/pid", (_, res) => void res.json(process.pid));
app.get("/signs-of-life", (_, res) => void res.json(signsOfLife));
app.listen(Number(PORT), "127.0.0.1");
