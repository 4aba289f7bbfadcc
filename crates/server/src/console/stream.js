// @ts-check
// Reads server-sent events from a response, because an `EventSource` cannot send a token.

/**
 * @param {ReadableStream<BufferSource>} body
 * @returns {AsyncGenerator<{ name: string, data: any }>} The daemon sends each event's data as one line of JSON.
 */
export async function* serverEvents(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let [rest, name] = ["", ""];
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (rest + chunk.value).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) {
      if (line.startsWith("event: ")) name = line.slice("event: ".length);
      else if (line.startsWith("data: ")) yield { name, data: JSON.parse(line.slice("data: ".length)) };
    }
  }
}
