// @ts-check
// Amounts in a policy's `unit`. What is typed, or shown exactly, is converted as digits and never as a float.

/**
 * @typedef {{ symbol: string, per: number }} Unit `per` tokens make one, and it is a power of ten.
 * @typedef {{ unit?: Unit, cost?: string | null, holds?: string }} Counted What a policy says of its amounts.
 */

/** The largest quota. */
const TOKENS_MAX = 10n ** 15n;
const CENTS = 2;

/** A field's text is no amount. The message is for the user. */
export class Mistyped extends Error {}

/**
 * @param {Unit | undefined} unit
 * @returns {number}
 */
function decimals(unit) {
  return String(unit?.per ?? 1).length - 1;
}

/**
 * @param {Unit} unit
 * @param {string} number
 * @returns {string} A word follows the number, and a sign leads it.
 */
export function withSymbol({ symbol }, number) {
  return /\p{Alphabetic}$/u.test(symbol) ? `${number} ${symbol}` : number.replace(/^-?/, (sign) => sign + symbol);
}

/**
 * @param {number} tokens Whole ones.
 * @param {Unit | undefined} unit
 * @returns {string} As {@link tokensOf} reads it, such as `1250.00`.
 */
export function decimal(tokens, unit) {
  const places = decimals(unit);
  if (places === 0) return String(tokens);
  const digits = String(BigInt(Math.abs(tokens))).padStart(places + 1, "0");
  const fraction = digits.slice(-places).replace(/0+$/, "").padEnd(Math.min(CENTS, places), "0");
  return `${tokens < 0 ? "-" : ""}${digits.slice(0, -places)}.${fraction}`;
}

/**
 * @param {number} tokens Whole ones.
 * @param {Unit} unit
 * @returns {string} With every digit, such as `$1,250.000007`.
 */
export function money(tokens, unit) {
  return withSymbol(unit, decimal(tokens, unit).replace(/\d+/, (whole) => BigInt(whole).toLocaleString("en")));
}

/**
 * @param {number} tokens
 * @param {Unit} unit
 * @returns {string} Rounded to cents. A small amount keeps two digits, so that it does not read as nothing.
 */
export function roughMoney(tokens, unit) {
  const amount = tokens / unit.per;
  const places = amount === 0 || Math.abs(amount) >= 1 ? CENTS : 1 - Math.floor(Math.log10(Math.abs(amount)));
  return withSymbol(unit, amount.toLocaleString("en", { minimumFractionDigits: Math.min(CENTS, decimals(unit)), maximumFractionDigits: Math.min(20, places) }));
}

/**
 * @param {Counted | undefined} policy
 * @returns {string} What its amounts count. Without a named cost, a request is one token unless it says otherwise.
 */
export function unitName(policy) {
  return policy?.unit?.symbol ?? policy?.cost ?? (policy?.holds === "permits" ? "permits" : "requests or tokens");
}

/**
 * Reads a typed amount. A comma is refused, since `1,500` means one and a half to many.
 * @param {string} label The field's name, for the message.
 * @param {string} text
 * @param {Unit | undefined} unit
 * @returns {number} Whole tokens.
 * @throws {Mistyped}
 */
export function tokensOf(label, text, unit) {
  const [places, bare] = [decimals(unit), unit ? text.replace(unit.symbol, "") : text];
  const [, sign = "", whole = "", fraction = ""] = /^([-+]?)(\d*)(?:\.(\d+))?$/.exec(bare.trim()) ?? [];
  if (!whole && !fraction) throw new Mistyped(`${label}: is no amount; write ${places > 0 ? "one such as 10 or 2.5" : "a whole number"}, without commas`);
  if (/[1-9]/.test(fraction.slice(places))) {
    throw new Mistyped(`${label}: has too many decimals; ${unit && places > 0 ? `the smallest amount is ${money(1, unit)}` : "write a whole number"}`);
  }
  const tokens = BigInt(whole + fraction.slice(0, places).padEnd(places, "0"));
  if (tokens > TOKENS_MAX) throw new Mistyped(`${label}: is too large; write at most ${decimal(Number(TOKENS_MAX), unit)}`);
  return Number(sign === "-" ? -tokens : tokens);
}
