"""Asks the kernel whether the other end of a loopback connection belongs to this process's user, or to root.

The question is one exchange over netlink (sock_diag(7)), whose cost does not grow with the number of sockets.

Invariants:
- Only a socket that a process still has open counts. The kernel reports root as the owner of a closed one.
- No answer is remembered, because a port can pass to another user at any moment.
- A caller about whom the kernel knows nothing is a stranger.
"""

import asyncio
import errno
import os
import socket
import struct
from contextlib import closing, suppress
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from garbagetruck.base.platforms import IS_LINUX

type Place = tuple[str, int]
"""One end of a TCP connection, as a numeric IP address and a port."""

ROOT = 0
OWN_USER_ONLY = (
    "this node enforces no grants, so it serves only its own user and root; call as that user, or have the operator"
    " enforce grants (`garbagetruck docs security`), or set access.insecure = true to let every user do everything"
    " (for `up`: GARBAGETRUCK_ACCESS_INSECURE=true)"
)

# From linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h.
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_TCP_ESTABLISHED = 1
_TCP_SYN_RECV = 3
_TCP_LISTEN = 10
_LOOPBACK_INTERFACE = 1
_ALL_BITS = 0xFFFF_FFFF
_REQUEST = struct.Struct("=IHH8x BB2xI HH16s16sIII")
_REPLY_TYPE = struct.Struct("=4xH10xi")
_REPLY = struct.Struct("=16x xB62x II")
_REPLY_BYTES_MAX = 1_024


class Owner(Enum):
    """Whom the other end of a connection belongs to."""

    OWN_USER = auto()
    """It belongs to this process's user, or to root."""
    STRANGER = auto()
    GONE = auto()
    """The caller has closed the connection, so nobody can say who it was."""


class _Socket(NamedTuple):
    state: int
    user: int
    inode: int
    """0 if no process has the socket open."""

    @property
    def waits_for_accept(self) -> bool:
        return not self.inode and self.state in (_TCP_SYN_RECV, _TCP_ESTABLISHED)


class LocalUsers:
    """Finds the owners of connections. Call `open` first, and `close` at the end. Use it on one thread at a time."""

    def __init__(self, remedy: str = "enforce grants, or set access.insecure = true") -> None:
        """`remedy` tells the operator how to run without this check."""
        self._remedy = remedy
        self._kernel: socket.socket | None = None
        self._users = {ROOT}

    def open(self) -> None:
        """Prove that the kernel can answer. Raise `OSError`, with the remedy, if it cannot."""
        try:
            self._connect_and_try()
        except OSError as error:
            self.close()
            raise OSError(
                f"this node may serve only its own user and root, but it cannot tell who calls: {error}; {self._remedy}"
            ) from error

    def close(self) -> None:
        if self._kernel is not None:
            self._kernel.close()

    def find_owner(self, own: Place, other: Place) -> Owner:
        """Return the owner of the end `other` of the connection whose end in this process is `own`."""
        with suppress(OSError):
            theirs = self._find_connected(other, own)
            if theirs is not None and theirs.waits_for_accept:
                theirs = self._look_up(other, (own[0], 0))  # No connection has port 0, so this finds the listener.
            if theirs is not None and theirs.inode:
                return Owner.OWN_USER if theirs.user in self._users else Owner.STRANGER
            ours = self._find_connected(own, other)
            if theirs is not None or ours is None or ours.state != _TCP_ESTABLISHED:
                return Owner.GONE
        return Owner.STRANGER  # The caller is there, but not in this network namespace, or the kernel has failed.

    def find_owner_of(self, transport: asyncio.BaseTransport | None) -> Owner:
        """Return the owner of the other end of an asyncio connection."""
        own = transport and transport.get_extra_info("sockname")
        other = transport and transport.get_extra_info("peername")
        return self.find_owner(own[:2], other[:2]) if own and other else Owner.GONE

    def _connect_and_try(self) -> None:
        if not IS_LINUX:
            raise OSError("only Linux says who owns a connection")
        user = os.geteuid()
        if _stands_for_unmapped_users(user):
            raise OSError(f"its user id {user} also stands for every user from outside its user namespace")
        self._users = {user, ROOT}
        try:
            self._kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG)
        except OSError as error:
            raise OSError(f"it cannot open a socket of the family AF_NETLINK ({error.strerror})") from error
        self._kernel.setblocking(False)  # The kernel answers before `send` returns.
        with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
            if self.find_owner(server.getsockname(), client.getsockname()) is not Owner.OWN_USER:
                raise OSError("the kernel does not report the owners of TCP sockets (sock_diag, CONFIG_INET_DIAG)")

    def _find_connected(self, local: Place, remote: Place) -> _Socket | None:
        """Return the socket at `local` that is connected to `remote`, or None."""
        found = self._look_up(local, remote)
        return None if found is None or found.state == _TCP_LISTEN else found

    def _look_up(self, local: Place, remote: Place) -> _Socket | None:
        """Return the socket that a packet from `remote` to `local` would reach, or None. Raises `OSError`."""
        assert self._kernel is not None, "`open` must be called first"
        self._kernel.send(_build_request(local, remote))
        reply = self._kernel.recv(_REPLY_BYTES_MAX)
        kind, code = _REPLY_TYPE.unpack_from(reply)
        if kind != _SOCK_DIAG_BY_FAMILY:
            if -code == errno.ENOENT:
                return None
            raise OSError(-code, os.strerror(-code))
        return _Socket(*_REPLY.unpack_from(reply))


def _build_request(local: Place, remote: Place) -> bytes:
    """Return the `inet_diag_req_v2` for one connection. The kernel itself handles IPv4 addresses within IPv6."""
    family = socket.AF_INET6 if ":" in local[0] else socket.AF_INET
    return _REQUEST.pack(
        _REQUEST.size,
        _SOCK_DIAG_BY_FAMILY,
        _NLM_F_REQUEST,
        family,
        socket.IPPROTO_TCP,
        _ALL_BITS,  # in any state
        socket.htons(local[1]),
        socket.htons(remote[1]),
        socket.inet_pton(family, local[0]),
        socket.inet_pton(family, remote[0]),
        _LOOPBACK_INTERFACE,
        _ALL_BITS,  # with any cookie, which has two words
        _ALL_BITS,
    )


def _stands_for_unmapped_users(user: int) -> bool:
    """Return True if the kernel reports this id for users who have none in this process's user namespace."""
    try:
        ranges = Path("/proc/self/uid_map").read_text(encoding="ascii").splitlines()
    except FileNotFoundError:  # This kernel has no user namespaces.
        return False
    if sum(int(each.split()[2]) for each in ranges) == _ALL_BITS:
        return False
    return user == int(Path("/proc/sys/kernel/overflowuid").read_text(encoding="ascii"))


def can_tell_users() -> bool:
    """Return True if this process can find out who calls it."""
    with suppress(OSError), closing(LocalUsers()) as users:
        users.open()
        return True
    return False
