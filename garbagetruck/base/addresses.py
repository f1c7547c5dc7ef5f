"""Splits and joins network addresses: `host:port`, or `[ipv6]:port`.

A host is held without brackets. The caller decides which hosts it accepts, and names its own key or flag.
"""

import ipaddress
import re
import socket

PORT_MAX = 65_535

_ADDRESS = re.compile(r"(?:\[(?P<bracketed>.*)\]|(?P<host>.*)):(?P<port>[0-9]{1,18})", re.DOTALL)


class AddressError(ValueError):
    """The text is not an address; the message says why."""


def split_address(address: str) -> tuple[str, int]:
    """Return the host and the port. Raises `AddressError` if either is missing, or the port is out of range."""
    match = _ADDRESS.fullmatch(address)
    if match is None or not (host := match["bracketed"] or match["host"]):
        raise AddressError(f"{address!r} is not HOST:PORT")
    port = int(match["port"])
    if not 1 <= port <= PORT_MAX:
        raise AddressError(f"port {port} is not between 1 and {PORT_MAX}")
    return host, port


def join_address(host: str, port: int) -> str:
    """The reverse of `split_address`: an IPv6 host gets its brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Whether a host is `localhost` or a loopback address. Resolves nothing."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def listening_host(host: str) -> str:
    """The host to bind. `::` means every address, also on a machine without IPv6, as it does for gRPC."""
    return "0.0.0.0" if host == "::" and not socket.has_dualstack_ipv6() else host  # noqa: S104 - it was asked for
