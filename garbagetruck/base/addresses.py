"""Parses and formats network addresses of the form `host:port` or `[ipv6]:port`.

A parsed host has no brackets. The caller decides which hosts it accepts, and adds the name of the setting or flag to
any error.
"""

import ipaddress
import re
import socket

PORT_MAX = 65_535

_ADDRESS = re.compile(r"(?:\[(?P<bracketed>.*)\]|(?P<host>.*)):(?P<port>[0-9]{1,18})", re.DOTALL)


class AddressError(ValueError):
    """The text is not a valid `host:port` address. The message explains why."""


def split_address(address: str) -> tuple[str, int]:
    """Return the host and the port. Raises `AddressError` if either is missing, or the port is out of range."""
    match = _ADDRESS.fullmatch(address)
    host = ""
    if match is not None:
        host = match["bracketed"] or match["host"]
    if match is None or not host:
        raise AddressError(f"{address!r} is not HOST:PORT")
    port = int(match["port"])
    if not 1 <= port <= PORT_MAX:
        raise AddressError(f"port {port} is not between 1 and {PORT_MAX}")
    return host, port


def join_address(host: str, port: int) -> str:
    """Format a host and a port as `host:port`, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Return True if the host is `localhost` or a loopback IP address. No DNS lookup is made."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def choose_bind_host(host: str) -> str:
    """Return the host to bind a listening socket to.

    As in gRPC, `::` means all interfaces, so it is replaced with `0.0.0.0` on a machine without dual-stack IPv6.
    """
    if host == "::" and not socket.has_dualstack_ipv6():
        return "0.0.0.0"  # noqa: S104 - the caller asked for all interfaces
    return host
