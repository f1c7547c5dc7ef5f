"""Splitting and joining `host:port`."""

import pytest

from garbagetruck.base.addresses import AddressError, join_address, split_address


@pytest.mark.parametrize(
    ("address", "host", "port"),
    [
        ("127.0.0.1:1", "127.0.0.1", 1),
        ("n1.example:65535", "n1.example", 65535),
        ("[::1]:7101", "::1", 7101),
        ("[fe80::1%eth0]:7101", "fe80::1%eth0", 7101),
    ],
)
def test_join_reverses_split(address, host, port):
    assert split_address(address) == (host, port)
    assert join_address(host, port) == address


def test_port_follows_last_colon():
    assert split_address("::1:7101") == ("::1", 7101)


@pytest.mark.parametrize(
    "address", ["", "n1", "n1:", ":7101", "[]:7101", "[::1]", "n1:http", "n1:-1", "n1:٧", "n1:1\n", "n1:" + "9" * 19]
)
def test_missing_host_or_port_is_refused(address):
    with pytest.raises(AddressError, match="is not HOST:PORT"):
        split_address(address)


@pytest.mark.parametrize("port", [0, 65536])
def test_port_out_of_range_is_refused(port):
    with pytest.raises(AddressError, match=f"port {port} is not between 1 and 65535"):
        split_address(f"n1:{port}")
