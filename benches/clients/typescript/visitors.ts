/** Sends requests to the server under test. It is a process of its own, so that its CPU does not count. */

import { Agent, get } from "node:http";
import { apply, type Load } from "./load.js";

const agent = new Agent({ keepAlive: true });

function visit(url: string): Promise<void> {
  return new Promise((resolve, reject) => {
    get(url, { agent }, (response) => {
      if (response.statusCode === 200) response.resume().on("end", resolve);
      else reject(new Error(`${url} answers ${response.statusCode}`));
    }).on("error", reject);
  });
}

process.on("disconnect", () => process.exit());
process.on("message", async ({ url, load }: { url: string; load: Load }) => {
  await apply(load, (customer) => visit(`${url}/${customer}`));
  process.send?.("done");
});
