// @ts-check
// The dialogs that change a customer.

import { api, reason } from "./model.js";
import { confirm, reasonField } from "./dialog.js";
import { Mistyped, decimal, tokensOf, unitName } from "./money.js";
import { report } from "./notice.js";
import { choice, customerLink, exact, field, policies, query, sumText, valuesText } from "./office.js";

/**
 * @typedef {import("./money.js").Unit} Unit
 * @typedef {{ quota?: number, concurrent?: number, rate?: string, burst?: number }} Amount
 * @typedef {{ at: string | null, by: string, reason: string, change: string }} Change
 * @typedef {{ id: number, at: string | null, until: string | null, period_end: boolean, change: string, by: string, reason: string }} Scheduled
 * @typedef {{ name: string, plan: string | null, anchor: string | null, suspended: boolean, limits: Record<string, Amount>, revision: number, scheduled?: Scheduled[], in_force?: Record<string, Amount>, history?: Change[] }} Customer
 * @typedef {import("./office.js").Policy} Policy
 * @typedef {import("./activity.js").Balance} Balance
 * @typedef {() => Balance[]} Balances As the page shows them now.
 * @typedef {import("./dialog.js").Question} Question
 * @typedef {object} Request
 * @property {string} path
 * @property {string} method
 * @property {object} [body]
 * @property {Record<string, string>} [headers]
 * @property {(answer: any) => string} done What has happened.
 * @property {string} [next] The page that follows.
 * @property {string} [conflict] What a failed precondition means.
 * @property {string} [once] The id that makes a repeat do nothing.
 */

/** @returns {string[]} */
export function plans() {
  return [...new Set(policies().flatMap((policy) => policy.plans ?? []))].sort();
}

/**
 * @param {string} name
 * @returns {string}
 */
export function customerPath(name) {
  return `v1/customers/${encodeURIComponent(name)}`;
}

/**
 * @param {Amount} amount
 * @param {Unit | undefined} unit
 * @param {(tokens: number, unit: Unit | undefined) => string} [number]
 * @returns {string}
 */
export function amountText({ quota, concurrent, rate, burst = 0 }, unit, number = exact) {
  if (!rate) return number(quota ?? concurrent ?? 0, unit);
  const [tokens, per] = rate.split("/");
  return `${number(Number(tokens), unit)}/${per}, burst ${number(burst, unit)}`;
}

/**
 * @param {string} text An own limit as it was typed, such as `2.50` or `0.10/s, burst 5`.
 * @param {Policy} policy
 * @returns {string | null} The same in tokens.
 */
function ownLimit(text, { name, unit }) {
  if (!text || !unit) return text || null;
  const [, amount, per = "", burst] = /^(.*?)(\/\w+)?(?:,?\s*burst(.*))?$/.exec(text) ?? [];
  const label = `Own limit under ${name}`;
  return `${tokensOf(label, amount, unit)}${per}${burst === undefined ? "" : `, burst ${tokensOf(label, burst, unit)}`}`;
}

/**
 * Shows a dialog, and sends the request that its fields ask for.
 * @param {Question} question
 * @param {(typed: import("./dialog.js").Typed) => Request | Promise<Request>} request
 * @returns {Promise<boolean>}
 */
function dialog(question, request) {
  return confirm({ ...question, fields: [question.fields, reasonField()], act: async (typed) => send(await request(typed)) });
}

/**
 * @param {Request} request
 * @returns {Promise<string | void>} Why nothing was changed.
 */
async function send({ path, method, body, headers, done, next, conflict, once }) {
  const answer = await api(path, { method, body: JSON.stringify(body), headers: { "content-type": "application/json", ...headers } });
  if (!answer.ok) return (answer.status === 412 && conflict) || reason(answer).replace(/^#\//, "");
  if (answer.json.repeated) return `Nothing was changed: the id ${once} was used before. To do this again, give another id.`;
  if (next) location.hash = next;
  return report(done(answer.json), answer.json.warnings ?? []);
}

/**
 * @param {Balances} balances
 * @returns {(Balance & { of: Policy, title: string, sum: (tokens: number) => string })[]}
 */
function withPolicies(balances) {
  return balances().flatMap((balance) => {
    const of = policies().find(({ name }) => name === balance.policy);
    const title = [balance.policy, valuesText(Object.entries(balance.values))].join(" ").trim();
    return of ? [{ ...balance, of, title, sum: (/** @type {number} */ tokens) => sumText(tokens, of) }] : [];
  });
}

/**
 * @param {Customer | undefined} customer
 * @param {Policy} policy
 * @param {string} plan
 * @param {string} own As it was typed.
 * @returns {string | false} How its limit changes, if it does.
 */
function limitChange(customer, policy, plan, own) {
  const [had, was] = [customer?.limits[policy.name], customer?.in_force?.[policy.name]];
  const [formerPlan, nextPlan] = [customer?.plan ?? "", plan].map((name) => (policy.plans?.includes(name) ? name : ""));
  if (own ? had && own === amountText(had, policy.unit, decimal) : !had && formerPlan === nextPlan) return false;
  const typed = ownLimit(own, policy)?.replace(/(?<=^|burst )\d+/g, (tokens) => exact(Number(tokens), policy.unit));
  const next = typed ?? (nextPlan ? (policy.plan_limits?.[nextPlan] ?? `that of ${nextPlan}`) : policy.limit);
  return `Its limit under ${policy.name} ${was ? `goes from ${amountText(was, policy.unit)} to` : "becomes"} ${next}.`;
}

/** @returns {import("./office.js").Drawing} */
function dateFields() {
  return [
    field("From, such as 2026-04-01 or period-end (empty: now)", "at", ""),
    field("Until, such as 2026-04-01T18:00 or period-end (empty: for good)", "until", ""),
  ];
}

/**
 * @param {import("./dialog.js").Typed} typed
 * @returns {{ at?: string, until?: string }}
 */
function dates(typed) {
  return { at: typed("at").trim() || undefined, until: typed("until").trim() || undefined };
}

/**
 * @param {Customer | undefined} customer
 * @param {import("./dialog.js").Typed} typed
 * @returns {(string | false | undefined)[]} What the dates mean, or the lack of them.
 */
function dateStakes(customer, typed) {
  const { at, until } = dates(typed);
  const overrules = !at && !until && Boolean(customer?.scheduled);
  return [at && `Nothing changes before ${at}.`, until && `The change is taken back at ${until}.`, overrules && "This cancels what is scheduled for the fields that it changes."];
}

/** @returns {Policy[]} */
function sold() {
  return policies().filter((policy) => policy.customer_key && policy.mode !== "unlimited");
}

/**
 * Changes a customer unless somebody else has done so meanwhile, or registers one.
 * @param {Customer | undefined} customer
 * @param {string} name If it is empty, the dialog asks for it.
 * @returns {Promise<boolean>}
 */
export function edit(customer, name) {
  const limited = sold();
  /** @type {(policy: Policy) => string} */
  const shown = ({ name, unit }) => (customer?.limits[name] ? amountText(customer.limits[name], unit, decimal) : "");
  const own = limited.map((policy) => field(`Own limit under ${policy.name}, in ${unitName(policy)} (empty: its plan's)`, `limit ${policy.name}`, shown(policy)));
  const fields = [
    !name && field("Name", "name", "", { required: true }),
    // A plan that the policies have lost stays, unless the user chooses another.
    choice("Plan", "plan", customer?.plan ?? "", [...new Set([...plans(), ...(customer?.plan ? [customer.plan] : [])])], "none"),
    field("Anchor, such as 2026-03-17 (empty: the calendar's windows)", "anchor", customer?.anchor ?? ""),
    own,
    dateFields(),
  ];
  /** @type {Question} */
  const question = {
    title: customer ? "Edit the customer" : "New customer",
    text: `What ${name || "it"} has used stays counted. A change without a date is in force within seconds.`,
    button: "Save",
    fields,
    stakes: (typed) => [...limited.map((policy) => limitChange(customer, policy, typed("plan"), typed(`limit ${policy.name}`).trim())), ...dateStakes(customer, typed)],
  };
  return dialog(question, (typed) => {
    const given = name || typed("name").trim();
    // A field that is sent overrules its scheduled changes, so the untouched ones stay out.
    const touched = limited.filter((policy) => typed(`limit ${policy.name}`).trim() !== shown(policy));
    const limits = Object.fromEntries(touched.map((policy) => [policy.name, ownLimit(typed(`limit ${policy.name}`).trim(), policy)]));
    const [plan, anchor] = [typed("plan") || null, typed("anchor").trim() || null];
    return {
      path: `${customerPath(given)}?${query({ reason: typed("reason") })}`,
      method: customer ? "PATCH" : "PUT",
      headers: { [customer ? "if-match" : "if-none-match"]: customer ? `"${customer.revision}"` : "*" },
      body: { ...(plan !== (customer?.plan ?? null) && { plan }), ...(anchor !== (customer?.anchor ?? null) && { anchor }), limits, ...dates(typed) },
      conflict: customer ? `Nothing was saved: somebody has changed ${given} meanwhile. Cancel, and edit it again.` : `Nothing was saved: ${given} is registered already. Edit it on its page, or give another name.`,
      done: () => (dates(typed).at ? `The change of ${given} is scheduled.` : `${given} was saved.`),
      next: customerLink(given),
    };
  });
}

/**
 * Suspends a customer, or ends its suspension.
 * @param {Customer} customer
 * @returns {Promise<boolean>}
 */
export function suspend(customer) {
  const { name, suspended } = customer;
  const [verb, effect] = suspended ? ["Resume", "decided by its limits again"] : ["Suspend", "denied in every region"];
  return dialog({ title: `${verb} the customer`, text: `The checks of ${name} will be ${effect}.`, button: verb, fields: dateFields(), stakes: (typed) => dateStakes(customer, typed) }, (typed) => ({
    path: `${customerPath(name)}?${query({ reason: typed("reason") })}`,
    method: "PATCH",
    body: { suspended: !suspended, ...dates(typed) },
    done: () => `${name} ${dates(typed).at ? "will be" : "is"} ${suspended ? "active" : "suspended"}.`,
  }));
}

/**
 * @param {Customer} customer
 * @param {Scheduled} scheduled
 * @returns {Promise<boolean>}
 */
export function cancel({ name }, { id, at, change }) {
  const [effect, button] = at ? ["will not be made", "Drop it"] : ["has begun. It will not be taken back, and so stays for good", "Keep it for good"];
  return dialog({ title: "Cancel the scheduled change", text: `This change of ${name} ${effect}: ${change}.`, button }, (typed) => ({
    path: `${customerPath(name)}/scheduled/${id}/cancel`,
    method: "POST",
    body: { reason: typed("reason") },
    done: ({ cancelled }) => (cancelled > 0 ? `The scheduled change of ${name} was cancelled.` : "Nothing was cancelled: the change was made or cancelled meanwhile."),
  }));
}

/**
 * @param {Customer} customer
 * @param {Balances} balances
 * @returns {Promise<boolean>}
 */
export function restart({ name, scheduled }, balances) {
  const due = scheduled?.some((change) => change.period_end) ? " What is scheduled for the period's end happens now." : "";
  const text = `The running days, weeks, months, quarters and years of ${name} end, with their top-ups, and full ones begin now.${due} The same id restarts only once.`;
  const stakes = () =>
    withPolicies(balances)
      .filter(({ of, end }) => end && /\bper (day|week|month|quarter|year)\b/.test(of.limit))
      .map(({ title, sum, limit, top_ups: added, remaining, debt }) => {
        const ended = [added > 0 && ` Its top-ups of ${sum(added)} end.`, debt && ` Its debt of ${sum(debt)} ends.`].filter(Boolean).join("");
        return `${title}: what is left goes${remaining === null ? "" : ` from ${sum(remaining)}`} to ${sum(limit - added)}.${ended}`;
      });
  const fields = field("Id, such as the subscription's number", "id", "", { required: true });
  return dialog({ title: "Restart the customer", text, button: "Restart", fields, stakes }, (typed) => ({
    path: `${customerPath(name)}/restart`,
    method: "POST",
    body: { id: typed("id").trim(), reason: typed("reason") },
    once: typed("id").trim(),
    done: () => `${name} was restarted.`,
  }));
}

/**
 * @param {Customer} customer
 * @param {Balances} balances
 * @returns {Promise<boolean>}
 */
export function remove(customer, balances) {
  const { name } = customer;
  const credit = () =>
    withPolicies(balances)
      .filter(({ of, limit, remaining }) => of.prepaid && (remaining ?? limit) > 0)
      .map(({ title, sum, limit, remaining }) => `${title}: ${remaining === null ? `up to ${sum(limit)}` : sum(remaining)} of prepaid credit stops working, until the name is registered again.`);
  const stakes = () => [...credit(), ...sold().map((policy) => !policy.prepaid && limitChange(customer, policy, "", ""))];
  const text = `${name} keeps its counts, and becomes a free user with the policies' own limits.${customer.suspended ? " Its suspension ends." : ""}${customer.scheduled ? " Its scheduled changes are cancelled." : ""}`;
  return dialog({ title: "Remove the customer", text, button: "Remove", kind: "danger", stakes }, (typed) => ({
    path: `${customerPath(name)}?${query({ reason: typed("reason") })}`,
    method: "DELETE",
    done: () => `${name} was removed.`,
    next: "#/customers",
  }));
}

/**
 * @param {Customer} customer
 * @param {Policy} policy
 * @returns {Promise<boolean>}
 */
export function topUp({ name }, policy) {
  // The page knows a redacted name only by its hash, which names no bucket.
  const isRedacted = /^#[0-9a-f]{32}$/.test(name);
  const asked = policy.keys.filter((key) => key !== policy.customer_key || isRedacted);
  /** @type {Question} */
  const question = {
    title: `Top up ${policy.name}`,
    text: `${name} gets this much more ${policy.prepaid ? "credit" : "in the running window"}. The same id adds only once.`,
    button: "Top up",
    fields: [
      asked.map((key) => field(key, `key ${key}`, "", { required: true })),
      field(`Amount, in ${unitName(policy)} (negative: take a top-up back)`, "amount", "", { required: true }),
      policy.prepaid && field("Expires, in UTC (empty: never)", "expires", "", { type: "datetime-local" }),
      field("Id, such as the invoice's number", "id", "", { required: true }),
    ],
    stakes: (typed) => {
      const amount = tokensOf("Amount", typed("amount"), policy.unit);
      return [amount < 0 ? `This takes back ${sumText(-amount, policy)}. What is spent of that becomes a debt.` : `This adds ${sumText(amount, policy)}.`];
    },
  };
  return dialog(question, async (typed) => {
    const values = Object.fromEntries(policy.keys.map((key) => [key, asked.includes(key) ? typed(`key ${key}`) : name]));
    if (isRedacted && (await api(customerPath(values[policy.customer_key ?? ""]))).json?.name !== name) {
      throw new Mistyped(`${policy.customer_key}: is not that of the customer on this page`);
    }
    const [amount, id] = [tokensOf("Amount", typed("amount"), policy.unit), typed("id").trim()];
    const expires = policy.prepaid && typed("expires") ? `${typed("expires")}:00Z` : undefined;
    const moved = amount < 0 ? `${sumText(-amount, policy)} was taken back from ${name}` : `${name} was topped up by ${sumText(amount, policy)}`;
    return {
      path: `v1/buckets/${encodeURIComponent(policy.name)}/add?${query(values)}`,
      method: "POST",
      body: { amount, expires, id, reason: typed("reason") },
      once: id,
      done: ({ limit }) => `${moved}. Its limit under ${policy.name} is now ${sumText(limit, policy)}.`,
    };
  });
}
