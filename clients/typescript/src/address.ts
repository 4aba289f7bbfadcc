/** The address of a request's caller, as the daemon's `client-ip` finds and spells it. */

export interface AddressOptions {
  /**
   * The number of proxies and load balancers in front, each of which appends to `X-Forwarded-For`. Entries before
   * theirs may be forged, and are ignored. Without that number, a request that has come through a proxy is an error.
   */
  trustedProxies?: number;
}

/** Those with which a proxy names its caller. Only `X-Forwarded-For` is read. */
const OTHER_PROXY_HEADERS = ["forwarded", "x-real-ip"];
const IPV4 = /^((25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)(\.(?!$)|$)){4}$/;
/** The prefixes after which an IPv6 address has an IPv4 address: a mapped one, and that of NAT64 (RFC 6052). */
const HOLD_IPV4 = ["0:0:0:0:0:ffff", "64:ff9b:0:0:0:0"];

let hasWarned = false;

export function addressOf(
  peer: string | undefined,
  header: (name: string) => string | undefined,
  { trustedProxies }: AddressOptions,
): string {
  if (trustedProxies !== undefined && !(Number.isInteger(trustedProxies) && trustedProxies >= 0)) {
    throw new TypeError(`trustedProxies is ${trustedProxies}; give the number of proxies in front, from 0 up`);
  }
  const entries = header("x-forwarded-for")?.split(",");
  if (trustedProxies) {
    // With fewer entries the request has bypassed the outer proxies, and trusted ones have added them all.
    const forwarded = bucketOf(entries?.slice(-trustedProxies)[0]);
    if (forwarded) return forwarded;
    const warning = "A request has no address in X-Forwarded-For, so its peer's counts. Each proxy must append to it";
    if (!hasWarned) console.warn(`Quorate: ${warning}`);
    hasWarned = true;
  }
  const own = bucketOf(peer);
  // An adapter for serverless functions may have put the proxy's caller in its place.
  if (trustedProxies === undefined && (entries ? bucketOf(entries.at(-1)) !== own : OTHER_PROXY_HEADERS.some(header))) {
    throw new Error("the request has come through a proxy; give clientIp trustedProxies, or 0 for none");
  }
  if (!own) throw new Error("the request has no address; give clientIp trustedProxies, and send X-Forwarded-For");
  return own;
}

/** An IPv4 address, or the /64 of an IPv6 address. Some proxies add brackets or a port. */
function bucketOf(entry = ""): string | undefined {
  const text = entry.trim().replace(/^"|"$/g, "");
  const [host] = (/^\[([^\]]*)\]|^([^:]*):[^:]*$/.exec(text)?.slice(1).join("") ?? text).split("%");
  if (IPV4.test(host)) return host;
  const shortest = shortestIpv6(host);
  if (!shortest) return undefined;
  const [head, tail = []] = shortest.split("::").map((part) => (part ? part.split(":") : []));
  const groups = [...head, ...Array<string>(8 - head.length - tail.length).fill("0"), ...tail];
  const first = (count: number): string => groups.slice(0, count).join(":");
  if (!HOLD_IPV4.includes(first(6))) return `${shortestIpv6(`${first(4)}::`)}/64`;
  const [high, low] = groups.slice(6).map((group) => parseInt(group, 16));
  return [high >> 8, high & 255, low >> 8, low & 255].join(".");
}

function shortestIpv6(text: string): string | undefined {
  try {
    return /^[\da-f:.]+$/i.test(text) ? new URL(`http://[${text}]`).hostname.slice(1, -1) : undefined;
  } catch {
    return undefined;
  }
}
