// The console's state: one document that /v1/events keeps up to date, and each policy's recent traffic.

import { serverEvents } from "./stream.js";

/** The admin listener's base path, which may have a prefix behind a proxy. */
const BASE = location.pathname.replace(/console\/?$/, "");
/** The connection counts as lost after this much silence, since the daemon sends every second. */
const SILENCE_MS = 4_000;
/** A stream that is silent for this long is opened again. */
const DEAD_MS = 20_000;
/** The least time between two attempts to open the stream. */
const RETRY_MS = 2_000;
/** A page that is hidden for this long closes its stream, to free the slot. */
const HIDDEN_MS = 30_000;
const FRAMES_MAX = 100;
const EVENTS_MAX = 256;
/** An older report shows as a gap in the charts. */
const OLD_MS = 5_000;

export const model = {
  state: /** @type {any} */ (undefined),
  /** `connecting`, `live`, `lost`, or `locked` while the daemon shows nothing without a token. */
  line: "connecting",
  /** When the last message came, by this machine's clock. */
  heard: 0,
  /** Why the daemon refuses the stream or the token. */
  why: "",
  events: [],
  /** `{ t, policies: { policy: { region: [admitted, denied] or null } } }`, the oldest first. */
  frames: [],
  step: 3_000,
  /** The admin's or the back office's token, for as long as this page is open. */
  token: "",
  /** The user has allowed changes. */
  mayChange: false,
};

const listeners = new Set();
const eventListeners = new Set();
/** Ends the stream, and the attempts to open it. */
let connection;
let connectedAt = 0;
let hidden;
let forming;

/** Calls back whenever something has changed. Returns a function that ends this. */
export function watch(listener) {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

/** Calls back for every new event. */
export function watchEvents(listener) {
  eventListeners.add(listener);
}

/** The policy with this name, if there is one. */
export function policyOf(name) {
  return model.state.policies.find((policy) => policy.name === name);
}

/** The `unit` of the policy with this name, if it has one. */
export function unitOf(name) {
  return policyOf(name)?.unit;
}

/** The busiest buckets as the daemon ranks them, or those of one policy. */
export function hottest(policy) {
  return (model.state.hottest ?? []).filter((hot) => policy === undefined || hot.policy === policy);
}

export function changed() {
  for (const listener of listeners) listener();
}

export function start() {
  connect();
  setInterval(check, 1_000);
  document.addEventListener("visibilitychange", () => {
    clearTimeout(hidden);
    if (document.hidden) hidden = setTimeout(disconnect, HIDDEN_MS);
    else if (!connection && model.line !== "locked") connect();
  });
}

/** Opens the stream with this token. If the daemon refuses it, the page stays locked. */
export function signIn(token) {
  // A header cannot hold anything else.
  if (!/^[ -~]+$/.test(token)) return signOut("This is not the right token.");
  model.token = token;
  connect();
}

/** Forgets the token, and what was read with it. */
export function signOut(why) {
  disconnect();
  Object.assign(model, { line: "locked", why, token: "", mayChange: false, state: undefined, events: [] });
  changed();
}

/** Any refusal of the token locks the page. */
async function request(path, options) {
  const { token } = model;
  const headers = { ...options.headers, ...(token && { authorization: `Bearer ${token}` }) };
  const answer = await fetch(BASE + path, { cache: "no-store", ...options, headers });
  if (answer.status === 401 && token === model.token) {
    signOut(!token ? model.why : model.state ? "The daemon no longer accepts your token." : "This is not the right token.");
  }
  return answer;
}

/** Calls the admin API and reads the body, parsing it if it is JSON. */
export async function api(path, options = {}) {
  const answer = await request(path, options);
  const text = await answer.text();
  let json;
  try {
    json = JSON.parse(text);
  } catch {
    json = undefined;
  }
  return { ok: answer.ok, status: answer.status, headers: answer.headers, text, json };
}

/** The error message of a failed response. */
export function reason(answer) {
  return answer.json?.detail ?? `the daemon answered ${answer.status}`;
}

function connect() {
  disconnect();
  [connection, connectedAt] = [new AbortController(), Date.now()];
  void follow(connection.signal);
}

async function follow(signal) {
  while (!signal.aborted) {
    const due = performance.now() + RETRY_MS;
    const why = await readStream(signal).catch(() => "");
    if (signal.aborted) return;
    model.why = why;
    if (model.line === "locked") model.line = "lost";
    // The daemon ends a stream whose token is no longer valid, and only the next attempt says so.
    await new Promise((resolve) => setTimeout(resolve, due - performance.now()));
  }
}

/** Resolves once the stream has ended, to the reason if the daemon has refused it. */
async function readStream(signal) {
  const answer = await request("v1/events", { signal });
  if (!answer.ok) return reason({ status: answer.status, json: await answer.json() });
  model.why = "";
  for await (const { name, data } of serverEvents(answer.body)) {
    if (signal.aborted) break;
    if (name === "state") {
      heard(data);
      void past();
    } else if (name === "patch" && model.state) {
      heard(merged(model.state, data));
    } else if (name === "event") {
      alive();
      happened([data], true);
      changed();
    }
  }
  return "";
}

function disconnect() {
  connection?.abort();
  connection = undefined;
}

function check() {
  if (model.heard && Date.now() - model.heard > SILENCE_MS && model.line === "live") model.line = "lost";
  if (model.line === "connecting" && performance.now() > SILENCE_MS) model.line = "lost";
  if (connection && Date.now() - Math.max(model.heard, connectedAt) > DEAD_MS) connect();
  changed();
}

function alive() {
  model.heard = Date.now();
  model.line = "live";
}

function heard(state) {
  alive();
  model.state = state;
  addFrame(state);
  changed();
}

/** Fetches earlier events and the traffic history, which the stream omits. */
async function past() {
  try {
    const { ok, json } = await api("v1/state");
    if (!ok) return;
    happened(json.events ?? [], false);
    fillFrames(json);
    changed();
  } catch {
    // The connection is down; the next full document triggers a retry.
  }
}

function happened(events, fresh) {
  const known = new Set(model.events.map((event) => `${event.id} ${event.at_ms}`));
  const news = events.filter((event) => !known.has(`${event.id} ${event.at_ms}`));
  if (news.length === 0) return;
  model.events = [...model.events, ...news].sort((a, b) => a.at_ms - b.at_ms || a.id - b.id).slice(-EVENTS_MAX);
  if (fresh) for (const event of news) for (const listener of eventListeners) listener(event);
}

/** Applies a JSON merge patch (RFC 7396). */
function merged(target, patch) {
  if (patch === null || typeof patch !== "object" || Array.isArray(patch)) return patch;
  const result = target && typeof target === "object" && !Array.isArray(target) ? { ...target } : {};
  for (const [key, value] of Object.entries(patch)) {
    if (value === null) delete result[key];
    else result[key] = merged(result[key], value);
  }
  return result;
}

function isHeard(region) {
  return region.me || (region.age_ms !== undefined && region.age_ms !== null && region.age_ms < OLD_MS);
}

function addFrame(state) {
  const t = Math.floor(state.now_ms / model.step) * model.step;
  if (!forming || forming.t !== t) {
    forming = { t, n: 0, policies: {} };
    model.frames = [...model.frames.filter((frame) => frame.t < t), forming].slice(-FRAMES_MAX);
  }
  const n = ++forming.n;
  for (const [policy, traffic] of Object.entries(state.traffic ?? {})) {
    const regions = (forming.policies[policy] ??= {});
    for (const [name, region] of Object.entries(state.regions ?? {})) {
      if (!isHeard(region)) {
        regions[name] ??= null;
        continue;
      }
      const { admitted = 0, denied = 0 } = traffic.regions?.[name] ?? {};
      const [a, d] = regions[name] ?? [0, 0];
      regions[name] = [a + (admitted - a) / n, d + (denied - d) / n];
    }
  }
}

function fillFrames(state) {
  const { step_ms: step, end_ms: end, policies } = state.history ?? {};
  if (!step || !end) return;
  model.step = step;
  const frames = new Map();
  for (const [policy, history] of Object.entries(policies ?? {})) {
    for (const [region, series] of Object.entries(history.regions)) {
      const length = series.admitted.length;
      series.admitted.forEach((admitted, i) => {
        const t = Math.floor((end - (length - i) * step) / step) * step;
        const frame = frames.get(t) ?? { t, policies: {} };
        frames.set(t, frame);
        const regions = (frame.policies[policy] ??= {});
        regions[region] = admitted === null ? null : [admitted, series.denied[i]];
      });
    }
  }
  const first = model.frames.find((frame) => frame === forming)?.t ?? Infinity;
  const known = [...frames.values()].filter((frame) => frame.t < first);
  const kept = model.frames.filter((frame) => frame.t >= first);
  model.frames = [...known, ...kept].sort((a, b) => a.t - b.t).slice(-FRAMES_MAX);
}
