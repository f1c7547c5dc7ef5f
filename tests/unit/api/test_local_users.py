"""What the kernel says about the other end of a connection. A socket becomes another user's by `fchown`."""

import errno
import os
import socket
import struct
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

from garbagetruck.cluster.access import local_users
from garbagetruck.cluster.access.local_users import LocalUsers, Owner
from garbagetruck.cluster.api.callers import Port
from tests.programs import program
from tests.support.users import ANN, BOB, needs_root
from tests.support.waiting import until

pytestmark = needs_root

needs_ipv6 = pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
RESET_ON_CLOSE = (socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
OWN_PORT = ("127.0.0.1", 0)
"""A port that is bound can be bound again later. One that `connect` chooses may be shared with other connections."""


@pytest.fixture
def users(monkeypatch):
    """The check of a node that runs as Ann."""
    with closing(LocalUsers()) as made:
        with monkeypatch.context() as patched:
            patched.setattr(os, "geteuid", lambda: ANN)
            made.open()
        yield made


def family_of(host):
    return socket.AF_INET6 if ":" in host else socket.AF_INET


@contextmanager
def connected(server, user, host=None, source=None):
    """The caller's socket, and the two ends of the connection as the server sees them."""
    host = host or server.getsockname()[0]
    with socket.socket(family_of(host)) as caller:
        os.fchown(caller.fileno(), user, user)
        caller.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if source:
            caller.bind(source)
        caller.connect((host, server.getsockname()[1]))
        accepted, other = server.accept()
        with accepted:
            yield caller, (accepted.getsockname()[:2], other[:2])


@pytest.fixture
def server():
    with socket.create_server(("127.0.0.1", 0)) as made:
        yield made


@pytest.mark.parametrize(
    ("listens", "dials"),
    [
        ("127.0.0.1", "127.0.0.1"),
        ("127.0.0.2", "127.0.0.2"),
        pytest.param("::1", "::1", marks=needs_ipv6),
        pytest.param("127.0.0.1", "::ffff:127.0.0.1", marks=needs_ipv6),
        pytest.param("::ffff:127.0.0.1", "127.0.0.1", marks=needs_ipv6),
    ],
)
def test_i21_only_the_own_user_and_root_are_known(users, listens, dials):
    with socket.create_server((listens, 0), family=family_of(listens), dualstack_ipv6=":" in listens) as server:
        for user, owner in (ANN, Owner.OWN_USER), (0, Owner.OWN_USER), (BOB, Owner.STRANGER):
            with connected(server, user, dials) as (_, ends):
                assert users.find_owner(*ends) is owner


@pytest.mark.parametrize("resets", [False, True])
def test_i21_closed_socket_is_not_roots(users, server, resets):
    with connected(server, BOB, source=OWN_PORT) as (caller, ends):
        if resets:
            caller.setsockopt(*RESET_ON_CLOSE)
        caller.close()
        until(lambda: users.find_owner(*ends) is not Owner.STRANGER)
        assert users.find_owner(*ends) is Owner.GONE
        with socket.create_server(ends[1]):  # root now listens where the caller was
            assert users.find_owner(*ends) is Owner.GONE


def test_i21_reused_port_has_its_new_owner(users, server):
    with connected(server, ANN, source=OWN_PORT) as (caller, ends):
        assert users.find_owner(*ends) is Owner.OWN_USER
        caller.setsockopt(*RESET_ON_CLOSE)
        caller.close()
    with connected(server, BOB, source=ends[1]) as (_, again):
        assert (again, users.find_owner(*again)) == (ends, Owner.STRANGER)


@pytest.mark.parametrize(("user", "owner"), [(ANN, Owner.OWN_USER), (BOB, Owner.STRANGER)])
def test_connection_that_is_not_accepted_yet_is_the_listeners(users, server, user, owner):
    os.fchown(server.fileno(), user, user)
    with socket.create_connection(server.getsockname()) as own:
        assert users.find_owner(own.getsockname(), own.getpeername()) is owner


@pytest.mark.parametrize(
    ("configured", "listens", "peer"),
    [
        ("localhost", "127.0.0.1", "ipv4:127.0.0.1"),
        ("127.0.0.2", "127.0.0.2", "ipv4:127.0.0.1"),
        ("[::ffff:127.0.0.2]", "127.0.0.2", "ipv4:127.0.0.1"),
        pytest.param("localhost", "::1", "ipv6:%5B::1%5D", marks=needs_ipv6),
        pytest.param("[::1]", "::1", "ipv6:[::1]", marks=needs_ipv6),
    ],
)
def test_grpc_peer_is_found_at_its_port(users, configured, listens, peer):
    with socket.create_server((listens, 0), family=family_of(listens)) as server, connected(server, ANN) as (_, ends):
        port = Port(f"{configured}:0", ends[0][1])
        assert port.find_owner(f"{peer}:{ends[1][1]}", users) is Owner.OWN_USER
        assert port.find_owner(f"ipv4:192.0.2.7:{ends[1][1]}", users) is Owner.STRANGER


def test_i21_kernel_that_cannot_answer_is_refused(monkeypatch):
    def unsupported(*_):
        raise OSError(errno.EPROTONOSUPPORT, "Protocol not supported")

    monkeypatch.setattr(socket, "socket", unsupported)
    with pytest.raises(OSError, match=r"cannot tell who calls: .*AF_NETLINK.* set access\.insecure = true"):
        LocalUsers().open()
    assert not local_users.can_tell_users()


@pytest.mark.long
@pytest.mark.parametrize(("user", "can_tell"), [(0, True), (ANN, True), (65_534, False)])
def test_i21_user_namespace_must_tell_its_user_from_the_unmapped(user, can_tell):
    apart = [program("unshare"), f"--map-user={user}"]
    if subprocess.run([*apart, "true"], check=False, capture_output=True).returncode:
        pytest.skip("user namespaces are not allowed here")
    ask = f"from {local_users.__name__} import can_tell_users; print(can_tell_users())"
    assert subprocess.check_output([*apart, sys.executable, "-c", ask], text=True) == f"{can_tell}\n"
