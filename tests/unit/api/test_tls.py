"""The API's TLS ports: what a certificate proves, its replacement, and its expiry."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Address, ip_address

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from garbagetruck.cluster.access.certificates import ApiTls
from garbagetruck.cluster.access.grants import token_proof
from garbagetruck.cluster.access.guard import Credentials
from tests.support.waiting import eventually
from tests.unit.api.callers import Caller, file, grant, token
from tests.unit.api.stand import closed, refusal, stand

URI, DNS = x509.UniformResourceIdentifier, x509.DNSName
LOOPBACK = x509.IPAddress(IPv4Address("127.0.0.1"))
WORKER = URI("spiffe://example.org/worker")
GRANTS = grant("worker", "client", proofs=[WORKER.value, "dns:worker"], cleanups=["*"]) + grant(
    "root", "admin", cleanups=["*"]
)
HOUR_MS = 3_600_000


class Authority:
    def __init__(self, hours=9_000, parent=None):
        self._key, self._parent = ec.generate_private_key(ec.SECP256R1()), parent or self
        self._name = f"authority {x509.random_serial_number()}"
        self.renew(hours)

    def renew(self, hours):
        self.pem = self._parent.sign(self._key, self._name, x509.BasicConstraints(ca=True, path_length=1), hours)

    def sign(self, key, name, extension, hours, *more):
        issuer, subject = (x509.Name.from_rfc4514_string(f"CN={each}") for each in (self._name, name))
        valid = (datetime.now(UTC) + timedelta(hours=each) for each in (-9_000, hours))
        builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number(), *valid)
        for each in extension, *more:
            builder = builder.add_extension(each, critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM)

    def issue(self, *names, hours=2_000, key=None, extensions=()):
        """A key and its certificate, whose common name is "worker"."""
        key = key or ec.generate_private_key(ec.SECP256R1())
        extension = x509.SubjectAlternativeName(names) if names else x509.BasicConstraints(ca=False, path_length=None)
        return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), self.sign(
            key, "worker", extension, hours, *extensions
        )

    def install(self, tls, names=(LOOPBACK,), **more):
        key, certificate = self.issue(*names, **more)
        tls.key.write_bytes(key)
        tls.certificate.write_bytes(certificate)

    def channel(self, port, *own):
        return grpc.aio.secure_channel(f"127.0.0.1:{port}", grpc.ssl_channel_credentials(self.pem, *own))


AUTHORITY = Authority()


@pytest.fixture
def tls(tmp_path):
    files = ApiTls(tmp_path / "api.pem", tmp_path / "api.key", "127.0.0.1:0", "127.0.0.1:0", tmp_path / "ca.pem")
    files.client_authority.write_bytes(AUTHORITY.pem)
    AUTHORITY.install(files)
    return files


@pytest.fixture
async def api(tmp_path, tls):
    async with stand(access=closed(tmp_path, GRANTS, tls=tls, last_authority=tmp_path / "last.pem")) as built:
        yield built


async def test_identity_is_single_uri_or_dns_name(api):
    for names, reason in (
        ([WORKER], "OK"),
        ([DNS("Worker")], "OK"),
        ([], "UNAUTHENTICATED"),
        ([WORKER, URI("spiffe://example.org/other")], "UNAUTHENTICATED"),
        ([URI(token_proof(token("root")))], "UNAUTHENTICATED"),
    ):
        async with AUTHORITY.channel(api.server.certificates_port, *AUTHORITY.issue(*names)) as channel:
            assert await Caller(channel).reason("WhoAmI") == reason, names


async def test_foreign_authority_fails_on_both_ports(api):
    for port, code in (api.server.certificates_port, "UNAVAILABLE"), (api.server.tls_port, "UNAUTHENTICATED"):
        async with AUTHORITY.channel(port, *Authority().issue(WORKER)) as channel:
            assert (await refusal(Caller(channel)("WhoAmI"))).code.name == code


async def test_rotation_keeps_old_connections_open(api, tls):
    newer, access, port = Authority(), api.backend.access, api.server.tls_port
    tls.key.write_bytes(newer.issue()[0])
    access.refresh()
    assert "is not the key of" in access.status().tls_problem
    async with AUTHORITY.channel(port) as old, newer.channel(port) as new:
        lease = await Caller(old, "root").acquire("a")
        newer.install(tls)
        access.refresh()
        api.gateway.leader_id = "n2"
        for channel in new, old:
            call = Caller(channel, "root").start("Renew", lease_id=lease.id)
            assert (await call).remaining_ms
            assert not await call.trailing_metadata(), "the leader's plaintext address is not for callers with TLS"


@pytest.mark.parametrize(("hours", "cleaned"), [(1, 0), (2_000, 1)])
async def test_lease_outlasting_certificate_is_not_cleaned(api, hours, cleaned):
    api.gateway.apply(unix_ms=api.backend.access.wall_ms())
    async with AUTHORITY.channel(api.server.certificates_port, *AUTHORITY.issue(WORKER, hours=hours)) as channel:
        lease = await Caller(channel).acquire("a", holder="worker", ttl_ms=2 * HOUR_MS, cleanup=file("a"))
        await Caller(channel)("Renew", lease_id=lease.id)
    for hour in 3, 4, 5:
        api.gateway.apply(at_ms=hour * HOUR_MS)
    assert len(api.gateway.machine.ready(1)) == cleaned


async def test_status_warns_before_certificate_expires(api, tls):
    for days, endings in (31, []), (29, ["soon"]), (6, ["now"]):
        AUTHORITY.install(tls, hours=24 * days)
        api.backend.access.refresh()
        api.peers.statuses["n1"] = replace(api.peers.statuses["n1"], access=api.backend.access.status())
        status = (await Caller(api.channel, "root")("GetStatus")).status
        assert [each.split()[-1] for each in status.warnings] == endings
        assert status.healthy


async def test_wrong_authority_blocks_restart_not_clients(api, tls, tmp_path):
    tls.client_authority.write_bytes(Authority().pem)
    api.backend.access.refresh()
    async with AUTHORITY.channel(api.server.certificates_port, *AUTHORITY.issue(WORKER)) as channel:
        await Caller(channel)("WhoAmI")
    assert "none of the authorities" in api.backend.access.status().tls_problem
    with pytest.raises(OSError, match=r"delete .*last\.pem"):
        closed(tmp_path, GRANTS, tls=tls, last_authority=tmp_path / "last.pem")
    (tmp_path / "last.pem").unlink()
    api.backend.access.refresh()
    assert api.backend.access.certificates.client_authority == tls.client_authority.read_bytes()


def test_failed_write_keeps_saved_authorities(tls, tmp_path, monkeypatch):
    def fail(_descriptor):
        raise OSError("no space left")

    copy, both = tmp_path / "last.pem", AUTHORITY.pem + Authority().pem
    access = closed(tmp_path, GRANTS, tls=tls, last_authority=copy)
    tls.client_authority.write_bytes(both)
    with monkeypatch.context() as patch:
        patch.setattr("os.fsync", fail)
        access.refresh()
    assert (access.certificates.client_authority, copy.read_bytes()) == (both, AUTHORITY.pem)
    access.refresh()
    assert copy.read_bytes() == both


def test_authority_rotates_but_not_to_expired_copy(tls, tmp_path):
    access, newer = closed(tmp_path, GRANTS, tls=tls, last_authority=tmp_path / "last.pem"), Authority()
    for old, hours, taken in (AUTHORITY.pem, 10, True), (b"", 20, True), (b"", 30, True), (b"", -1, False):
        newer.renew(hours)
        tls.client_authority.write_bytes(old + newer.pem)
        access.refresh()
        assert (access.certificates.client_authority == old + newer.pem) == taken


def test_certificate_expires_with_its_authority(tls, tmp_path):
    older = Authority(hours=1)
    tls.client_authority.write_bytes(older.pem + AUTHORITY.pem)
    access = closed(tmp_path, GRANTS, tls=tls)
    soon, late = (access.identify(Credentials("", each.issue(WORKER)[1])) for each in (older, AUTHORITY))
    assert soon.certificate_expires_ms < access.wall_ms() + 2 * HOUR_MS < late.certificate_expires_ms


def test_an_expired_certificate_never_replaces_a_valid_one(tmp_path, tls):
    running = closed(tmp_path, GRANTS, tls=tls)
    AUTHORITY.install(tls, hours=-1)
    running.refresh()
    assert running.certificate_valid
    assert not closed(tmp_path, GRANTS, tls=tls).certificate_valid


UNUSABLE = {
    "Ed25519": {"key": ed25519.Ed25519PrivateKey.generate()},
    "P-521": {"key": ec.generate_private_key(ec.SECP521R1())},
    "secp256k1": {"key": ec.generate_private_key(ec.SECP256K1())},
    "for clients": {"extensions": [x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])]},
    "expired, too": {"key": ed25519.Ed25519PrivateKey.generate(), "hours": -1},
}


@pytest.mark.parametrize("kind", UNUSABLE)
async def test_i12_unusable_certificate_is_not_loaded(api, tls, tmp_path, kind):
    AUTHORITY.install(tls, **UNUSABLE[kind])
    api.backend.access.refresh()
    async with AUTHORITY.channel(api.server.tls_port) as channel:
        await Caller(channel, "root")("WhoAmI")
    assert "no client could connect" in api.backend.access.status().tls_problem
    with pytest.raises(OSError, match="no client could connect"):
        closed(tmp_path, GRANTS, tls=tls)


def test_common_keys_and_names_pass_handshake(tls, tmp_path, monkeypatch):
    monkeypatch.setenv("grpc_proxy", "http://127.0.0.1:0")
    for names in [DNS("*.example.org")], [WORKER, DNS("a")], [x509.IPAddress(ip_address("::1"))], [WORKER], []:
        AUTHORITY.install(tls, names)
        assert closed(tmp_path, GRANTS, tls=tls).certificate_valid
    for key in rsa.generate_private_key(65_537, 2_048), ec.generate_private_key(ec.SECP384R1()):
        AUTHORITY.install(tls, key=key)
        tls.certificate.write_bytes(tls.certificate.read_bytes() + AUTHORITY.pem)
        assert closed(tmp_path, GRANTS, tls=tls).certificate_valid


def cleaned_after(api, hours):
    for hour in range(hours, hours + 3):
        api.gateway.apply(at_ms=hour * HOUR_MS)
    return [each.name for each in api.gateway.machine.ready(10)]


def under_an_intermediate(root, hours=9_000):
    intermediate = Authority(hours, root)
    key, certificate = intermediate.issue(WORKER)
    return key, certificate + intermediate.pem


async def test_intermediate_expiry_holds_back_cleanup(api):
    api.gateway.apply(unix_ms=api.backend.access.wall_ms())
    async with AUTHORITY.channel(api.server.certificates_port, *under_an_intermediate(AUTHORITY, 1)) as channel:
        await Caller(channel).acquire("a", holder="worker", ttl_ms=2 * HOUR_MS, cleanup=file("a"))
    assert not cleaned_after(api, 3)


async def test_i12_removed_authority_holds_back_cleanups(api, tls):
    access, older, port = api.backend.access, Authority(), api.server.certificates_port
    api.gateway.apply(unix_ms=access.wall_ms())
    tls.client_authority.write_bytes(AUTHORITY.pem + older.pem)
    access.refresh()
    async with (
        AUTHORITY.channel(port, *under_an_intermediate(older)) as old,
        AUTHORITY.channel(port, *under_an_intermediate(AUTHORITY)) as new,
    ):
        callers = {"old": Caller(old), "silent": Caller(old), "new": Caller(new)}
        leases = {name: await each.acquire(name, holder="worker", cleanup=file(name)) for name, each in callers.items()}
        tls.client_authority.write_bytes(AUTHORITY.pem)
        access.refresh()
        await api.backend.signs.report_lockouts(access)
        api.gateway.clock_ms += 1
        for name in "old", "new":
            await callers[name]("Renew", lease_id=leases[name].id)
    assert cleaned_after(api, 1) == ["new"]


def test_authority_removal_persists_until_reported(tls, tmp_path):
    def started(**more):
        return closed(tmp_path, GRANTS, last_authority=tmp_path / "last.pem", history=tmp_path / "history", **more)

    tls.client_authority.write_bytes(AUTHORITY.pem + Authority().pem)
    assert not started(tls=tls).history.unreported_removed_authorities
    tls.client_authority.write_bytes(AUTHORITY.pem)
    started(tls=tls)
    access = started(tls=tls)
    assert len(access.history.unreported_removed_authorities) == 1
    access.mark_removal_reported(access.history.unreported_removed_authorities)
    access.refresh()
    assert not started(tls=tls).history.unreported_removed_authorities
    assert started().history.unreported_removed_authorities, "without its port, no client with a certificate connects"


async def test_i12_a_follower_reports_its_expired_certificate(api):
    access, root = api.backend.access, Caller(api.channel, "root")
    await root.acquire("a", cleanup=file("a"), renewed=True)
    access.wall_ms, api.gateway.submitted = lambda: 2**45, []
    await api.backend.signs.report_lockouts(access)
    await eventually(lambda: api.gateway.submitted)
    assert not cleaned_after(api, 1)
    assert not api.gateway.machine.cleanups_paused
    api.peers.statuses["n2"] = replace(api.peers.statuses["n2"], access=access.status())
    status = (await root("GetStatus")).status
    assert not status.healthy
    assert "cannot connect to n2" in status.warnings[0]
    assert "stands still" not in status.warnings[0]
