/** Gives unfinished work a last chance when a process of Node.js ends. Other runtimes do not tell of their end. */

export interface Unfinished {
  /** The process has nothing else to do. It goes on while this works, and then calls it again. */
  beforeExit(): void;
  /** The process ends now, so nothing can be sent. */
  atExit(): void;
}

const unfinished = new Set<Unfinished>();
let isListening = false;

export function watchForExit(work: Unfinished): void {
  unfinished.add(work);
  if (isListening) return;
  isListening = true;
  try {
    const { process } = Object(globalThis);
    process.on("beforeExit", () => [...unfinished].forEach((work) => work.beforeExit()));
    process.on("exit", () => [...unfinished].forEach((work) => work.atExit()));
  } catch {
    // This runtime has no `process`, or one without events.
  }
}

export function stopWatchingForExit(work: Unfinished): void {
  unfinished.delete(work);
}
