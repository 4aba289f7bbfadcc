// Formats numbers with their units. With a policy's `unit`, tokens are shown as money.

import { roughMoney } from "./money.js";

const MICRO = 1_000_000;

function digits(n, unit) {
  if (unit) return roughMoney(n, unit);
  const abs = Math.abs(n);
  if (abs >= 1e9) return `${trim(n / 1e9)}G`;
  if (abs >= 1e6) return `${trim(n / 1e6)}M`;
  if (abs >= 10_000) return `${trim(n / 1e3)}k`;
  if (abs >= 100 || Number.isInteger(n)) return Math.round(n).toLocaleString("en");
  return trim(n);
}

function trim(n) {
  const abs = Math.abs(n);
  return String(Number(n.toFixed(abs >= 100 ? 0 : abs >= 10 ? 1 : 2)));
}

/** Formats thousandths of a token per second. */
export function rate(milli, unit) {
  return perSecond((milli ?? 0) / 1000, unit);
}

/** Formats micro-tokens per second. */
export function microRate(micro, unit) {
  return perSecond((micro ?? 0) / MICRO, unit);
}

/** Uses one unit so that a column is easy to compare. Only very low rates get another. */
function perSecond(n, unit) {
  const abs = Math.abs(n) / (unit?.per ?? 1);
  if (abs === 0 || abs >= 0.01) return `${digits(n, unit)}/s`;
  return abs * 3600 >= 0.5 ? `${digits(n * 3600, unit)}/h` : `${digits(n * 86_400, unit)}/d`;
}

/** Formats micro-tokens. */
export function tokens(micro, unit) {
  return micro === undefined || micro === null ? "–" : digits(micro / MICRO, unit);
}

/** Groups the digits of the long whole numbers in a limit's text. */
export function grouped(text) {
  return text.replace(/(?<![\d.])\d{5,}/g, (number) => Number(number).toLocaleString("en"));
}

export function count(n, unit) {
  return digits(n, unit);
}

/** Formats `part` of `whole`, rounded down so that 100% means all. */
export function percent(part, whole) {
  return whole > 0 ? `${Math.floor((part * 1000) / whole) / 10}%` : "–";
}

/** Formats milliseconds. */
export function duration(ms) {
  if (ms === undefined || ms === null) return "–";
  if (ms < 1000) return `${Math.round(ms)} ms`;
  const seconds = Math.floor(ms / 1000);
  if (seconds < 120) return `${seconds} s`;
  const minutes = Math.floor(seconds / 60);
  if (minutes < 120) return `${minutes} min`;
  const hours = Math.floor(minutes / 60);
  return hours < 48 ? `${hours} h` : `${Math.floor(hours / 24)} d`;
}

/** Formats a round trip given in microseconds. */
export function trip(us) {
  if (us === undefined || us === null) return "–";
  const ms = us / 1000;
  return `${ms >= 10 ? Math.round(ms) : ms.toFixed(1)} ms`;
}

/** Formats a timestamp as a clock time. */
export function clock(ms) {
  const date = new Date(ms);
  const two = (n) => String(n).padStart(2, "0");
  const time = `${two(date.getHours())}:${two(date.getMinutes())}:${two(date.getSeconds())}`;
  const today = date.toDateString() === new Date().toDateString();
  return today ? time : `${two(date.getDate())}.${two(date.getMonth() + 1)}. ${time}`;
}

/** Formats a time in the browser's zone, as `2027-03-28 03:00:00 UTC+02:00`. */
export function dateTime(time) {
  const date = new Date(time);
  const offsetMs = -date.getTimezoneOffset() * 60_000;
  const iso = (ms) => new Date(ms).toISOString();
  const offset = offsetMs === 0 ? "" : `${offsetMs < 0 ? "-" : "+"}${iso(Math.abs(offsetMs)).slice(11, 16)}`;
  return `${iso(date.getTime() + offsetMs).slice(0, 19).replace("T", " ")} UTC${offset}`;
}

export function plural(n, one, many = `${one}s`) {
  return `${count(n)} ${n === 1 ? one : many}`;
}
