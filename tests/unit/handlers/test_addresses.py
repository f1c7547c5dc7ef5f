"""Which addresses handlers may connect to, in whatever form they come."""

from collections.abc import Sequence

import pytest

from garbagetruck.cluster.handlers.services import (
    NETWORKS_MAX,
    AddressRefusedError,
    AllowedAddresses,
    Resolve,
    find_host_problem,
    parse_allowed_addresses,
    resolve_with_system_resolver,
)
from garbagetruck.cluster.handlers.settings import HandlerSettingsError


def allowed(*networks: str) -> AllowedAddresses:
    return parse_allowed_addresses("index", networks)


@pytest.mark.parametrize("address", ["8.8.8.8", "93.184.215.14", "2606:4700::1111", "2a00:1450:4001::200e"])
def test_a_public_address_is_allowed(address: str) -> None:
    assert allowed().explain_if_forbidden(address) is None


@pytest.mark.parametrize(
    ("address", "kind"),
    [
        ("127.0.0.1", "a loopback address"),
        ("127.255.0.9", "a loopback address"),
        ("::1", "a loopback address"),
        ("10.0.0.3", "a private or reserved address"),
        ("172.31.255.1", "a private or reserved address"),
        ("192.168.1.1", "a private or reserved address"),
        ("fc00::1", "a private or reserved address"),
        ("fd12:3456::1", "a private or reserved address"),
        ("fec0::1", "not a public address"),
        ("169.254.1.1", "a link-local address"),
        ("fe80::1", "a link-local address"),
        ("fe80::1%eth0", "a link-local address"),
        ("100.64.0.1", "a carrier-grade NAT address"),
        ("0.0.0.0", "the unspecified address"),
        ("::", "the unspecified address"),
        ("224.0.0.1", "a multicast address"),
        ("ff02::1", "a multicast address"),
        ("255.255.255.255", "a private or reserved address"),
        ("240.0.0.1", "a private or reserved address"),
        ("198.51.100.1", "a private or reserved address"),
        ("4000::1", "not a public address"),
        ("169.254.169.254", "hands out credentials"),
        ("169.254.170.2", "hands out credentials"),
        ("168.63.129.16", "hands out credentials"),
        ("100.100.100.200", "hands out credentials"),
        ("fd00:ec2::254", "hands out credentials"),
        ("fe80::a9fe:a9fe%eth0", "hands out credentials"),
        ("fd00:a9fe:a9fe::1", "hands out credentials"),
    ],
)
def test_non_public_address_needs_allow_entry(address: str, kind: str) -> None:
    refusal = allowed().explain_if_forbidden(address)
    assert refusal is not None
    assert kind in refusal
    assert "`allow_addresses`" in refusal
    assert allowed(address.partition("%")[0]).explain_if_forbidden(address) is None


@pytest.mark.parametrize(
    "address",
    [
        "::ffff:127.0.0.1",
        "::ffff:7f00:1",
        "::ffff:a9fe:a9fe",
        "::127.0.0.1",
        "64:ff9b::127.0.0.1",
        "64:ff9b::a9fe:a9fe",
        "64:ff9b:1::a00:1",
        "2002:7f00:1::",
        "2002:a9fe:a9fe::1",
        "2001:0:4136:e378:8000:63bf:80ff:fffe",
    ],
)
def test_ipv4_embedded_in_ipv6_is_checked(address: str) -> None:
    assert allowed().explain_if_forbidden(address) is not None
    assert allowed("127.0.0.0/8", "10.0.0.0/8").explain_if_forbidden(address) is not None, (
        "the form itself is not named"
    )
    assert allowed("::/0").explain_if_forbidden(address) is not None, "what is inside is not named"


@pytest.mark.parametrize("address", ["::ffff:8.8.8.8", "64:ff9b::8.8.8.8", "2002:808:808::1"])
def test_embedded_public_ipv4_needs_allow_entry(address: str) -> None:
    refusal = allowed().explain_if_forbidden(address)
    assert refusal is not None
    assert "in another form" in refusal
    assert allowed(address).explain_if_forbidden(address) is None


def test_private_nat64_address_needs_both_entries() -> None:
    assert allowed("64:ff9b::/96").explain_if_forbidden("64:ff9b::10.0.0.3") is not None
    assert allowed("64:ff9b::/96", "10.0.0.0/8").explain_if_forbidden("64:ff9b::10.0.0.3") is None


def test_cloud_metadata_address_needs_exact_entry() -> None:
    for address in (
        "169.254.169.254",
        "168.63.129.16",
        "fe80::a9fe:a9fe",
        "fd00:a9fe:a9fe::1",
        "::ffff:169.254.169.254",
    ):
        assert allowed("0.0.0.0/0", "::/0").explain_if_forbidden(address) is not None
        assert allowed(address).explain_if_forbidden(address) is None


def test_allowed_network_covers_only_its_ip_family() -> None:
    assert allowed("::/0").explain_if_forbidden("10.0.0.1") is not None
    assert allowed("0.0.0.0/0").explain_if_forbidden("fc00::1") is not None


@pytest.mark.parametrize(
    "host",
    [
        "2130706433",
        "0x7f000001",
        "0x7f.1",
        "0177.0.0.1",
        "017700000001",
        "127.1",
        "127.0.0.1.",
        "1.2.3",
        "x.0x1",
        "a.9",
    ],
)
def test_abbreviated_numeric_host_is_refused(host: str) -> None:
    problem = find_host_problem(host)
    assert problem is not None
    assert "write that address in full" in problem


@pytest.mark.parametrize(
    "host", ["", "a..b", "-a.b", "a b", "ü.example", "a/b", "a@b", "a" * 64, "127.0.0.1%eth0", "."]
)
def test_malformed_host_name_is_refused(host: str) -> None:
    assert find_host_problem(host) is not None


@pytest.mark.parametrize("host", ["localhost", "index.internal", "a_b.c", "xn--bcher-kva.example", "127.0.0.1", "::1"])
def test_host_names_and_full_addresses_are_valid(host: str) -> None:
    assert find_host_problem(host) is None


@pytest.mark.parametrize("text", ["10.0.0.1/8", "10.0.0", "internal", "", "10.0.0.0/33", "*"])
def test_invalid_network_error_names_option(text: str) -> None:
    with pytest.raises(HandlerSettingsError, match=r"handlers\.index\.allow_addresses: contains an invalid network"):
        allowed(text)


def test_networks_are_bounded() -> None:
    with pytest.raises(HandlerSettingsError, match="name at most 64"):
        allowed(*[f"10.{number}.0.0/16" for number in range(NETWORKS_MAX + 1)])


# -- names ------------------------------------------------------------------------------------------------------


def names(*found: str) -> Resolve:
    async def resolve(_host: str, _port: int) -> Sequence[str]:
        return found

    return resolve


async def test_every_resolved_address_is_checked() -> None:
    assert await allowed().resolve("index.internal", 443, names("8.8.8.8", "8.8.8.8", "2606:4700::1")) == (
        "8.8.8.8",
        "2606:4700::1",
    )
    with pytest.raises(
        AddressRefusedError, match=r"index\.internal resolves to 10\.0\.0\.3, and 10\.0\.0\.3 is a private"
    ):
        await allowed().resolve("index.internal", 443, names("8.8.8.8", "10.0.0.3"))


async def test_name_without_addresses_raises_oserror() -> None:
    with pytest.raises(OSError, match="has no address"):
        await allowed().resolve("index.internal", 443, names())


async def test_an_address_is_not_looked_up() -> None:
    async def never(_host: str, _port: int) -> Sequence[str]:
        raise AssertionError

    assert await allowed("127.0.0.1").resolve("127.0.0.1", 1, never) == ("127.0.0.1",)


async def test_system_resolver_resolves_localhost() -> None:
    found = await resolve_with_system_resolver("localhost", 80)
    assert set(found) & {"127.0.0.1", "::1"}
