"""The address of a request's caller, as the daemon's `client-ip` finds and spells it."""

from collections.abc import Mapping
from functools import cache
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address
from typing import Any

from .protocol import LOG

#: Those with which a proxy names its caller. Only `X-Forwarded-For` is read.
OTHER_PROXY_HEADERS = (b"forwarded", b"x-real-ip")
#: NAT64 puts the caller's IPv4 address after this prefix (RFC 6052).
NAT64 = IPv6Network("64:ff9b::/96")


def client_ip(scope: Mapping[str, Any], *, trusted_proxies: int | None = None) -> str:
    """The caller's IPv4 address, or the /64 of its IPv6 address. It takes a scope, a `Request` or a `WebSocket`.

    `trusted_proxies` is the number of proxies and load balancers in front, each of which appends to `X-Forwarded-For`.
    Entries before theirs may be forged, and are ignored. Without that number, a request that has come through a proxy
    raises `RuntimeError`, unless the server has put the proxy's caller in its place, as uvicorn does for a local one.
    """
    if trusted_proxies is not None and (type(trusted_proxies) is not int or trusted_proxies < 0):
        raise ValueError(f"trusted_proxies is {trusted_proxies!r}; give the number of proxies in front, from 0 up")
    headers, peer = scope["headers"], scope["client"][0] if scope.get("client") else ""
    lines = [value.decode("latin-1") for name, value in headers if name == b"x-forwarded-for"]
    entries = [entry for line in lines for entry in line.split(",")]
    if trusted_proxies:
        # With fewer entries the request has bypassed the outer proxies, and trusted ones have added them all.
        if entries and (address := _address(entries[-trusted_proxies:][0])):
            return _bucket(address)
        _warn_once("A request has no address in X-Forwarded-For, so its peer's counts. Each proxy must append to it")
    own = _address(peer)
    if trusted_proxies is None:
        has_other_header = any(name in OTHER_PROXY_HEADERS for name, _ in headers)
        if _address(entries[-1]) != own if entries else has_other_header:
            raise RuntimeError("the request has come through a proxy; give client_ip trusted_proxies, or 0 for none")
    if not peer:
        raise RuntimeError("the request has no address; give client_ip trusted_proxies, and send X-Forwarded-For")
    # Starlette's `TestClient` has a name in place of an address.
    return _bucket(own) if own else peer


def _address(entry: str) -> IPv4Address | IPv6Address | None:
    """Some proxies add brackets or a port."""
    text = entry.strip().strip('"')
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    if isinstance(address, IPv6Address) and (address.ipv4_mapped or address in NAT64):
        return IPv4Address(address.packed[12:])
    return address


def _bucket(address: IPv4Address | IPv6Address) -> str:
    return str(IPv6Network((address, 64), strict=False) if address.version == 6 else address)


@cache
def _warn_once(text: str) -> None:
    LOG.warning(text)
