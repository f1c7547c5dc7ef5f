"""A certificate is as valid as the authorities above it. Real handshakes show that the node judges as gRPC does."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from packaging.version import Version

from garbagetruck.cluster.access.certificates import ApiTls
from garbagetruck.cluster.access.guard import Credentials
from garbagetruck.cluster.node.preflight import check_configuration
from tests.support.waiting import eventually
from tests.unit.api.callers import Caller, file, grant
from tests.unit.api.stand import closed, stand

HOUR_MS = 3_600_000
HOURS = {"": (-2, 9_000), "expired": (-2, -1), "future": (1, 9_000), "brief": (-20, 1)}
ISSUERS = {"leaf": "middle", "middle": "root"}
GRANTS = grant("worker", "client", proofs=["dns:localhost"], cleanups=["*"]) + grant("ann", "admin", cleanups=["*"])
TAKES_THE_FIRST_TWIN = pytest.mark.skipif(
    Version(grpc.__version__) < Version("1.85"), reason="an older gRPC takes either of two authorities with one name"
)


@cache
def key_of(_name):
    return ec.generate_private_key(ec.SECP256R1())


KEY = key_of("leaf").private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def pem(words):
    """Each word is a certificate: `NAME[/ISSUER][:DATES]`."""
    return b"".join(map(certificate, words.split()))


@cache
def certificate(word):
    names, _, dates = word.partition(":")
    name, _, issuer = names.partition("/")
    issuer = issuer or ISSUERS.get(name, name)
    subjects = (x509.Name.from_rfc4514_string(f"CN={each}") for each in (issuer, name))
    period = (datetime.now(UTC) + timedelta(hours=each) for each in HOURS[dates])
    builder = x509.CertificateBuilder(*subjects, key_of(name).public_key(), x509.random_serial_number(), *period)
    builder = builder.add_extension(x509.BasicConstraints(ca=name != "leaf", path_length=None), critical=True)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
    return builder.sign(key_of(issuer), hashes.SHA256()).public_bytes(Encoding.PEM)


def files(folder, chain, authorities):
    tls = ApiTls(folder / "api.pem", folder / "api.key", "127.0.0.1:0", "127.0.0.1:0", folder / "ca.pem")
    for path, content in (tls.certificate, pem(chain)), (tls.key, KEY), (tls.client_authority, pem(authorities)):
        path.write_bytes(content)
    return tls


def started(folder, chain, authorities):
    remembered = {"last_authority": folder / "last.pem", "history": folder / "history"}
    return closed(folder, GRANTS, tls=files(folder, chain, authorities), **remembered)


def channel(port, trusted, own=""):
    credentials = grpc.ssl_channel_credentials(pem(trusted), *((KEY, pem(own)) if own else ()))
    return grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials, [("grpc.ssl_target_name_override", "localhost")])


def two_hours_pass(access):
    later_ms = access.wall_ms() + 2 * HOUR_MS
    access.wall_ms = lambda: later_ms
    access.refresh()


def cleaned_later(api):
    for hour in 3, 4, 5:
        api.gateway.apply(at_ms=hour * HOUR_MS)
    return [each.name for each in api.gateway.machine.ready(10)]


@pytest.mark.parametrize(
    ("chain", "authorities", "valid"),
    [
        ("leaf middle:expired", "root", False),
        ("leaf middle:future", "root", False),
        ("leaf middle", "root:expired other", False),
        ("leaf middle", "root:future other", False),
        ("leaf middle root", "root:expired other", False),
        ("leaf", "middle root:expired other", False),
        ("leaf middle", "root:expired root other", False),
        ("leaf middle:expired middle", "root", False),
        ("leaf middle root/other", "other:expired third", False),
        ("leaf middle", "other:expired root", True),
        pytest.param("leaf middle", "root root:expired", True, marks=TAKES_THE_FIRST_TWIN),
        ("leaf middle root:expired", "root", True),
        ("leaf middle other:expired", "root", True),
        ("leaf middle root/other:expired", "root", True),
        ("leaf middle root/other", "other:expired root", True),
        ("leaf middle middle/other", "other:expired root", True),
    ],
)
async def test_i12_node_knows_whether_clients_accept_its_chain(tmp_path, chain, authorities, valid):
    access = started(tmp_path, chain, authorities)
    async with stand(access=access) as api, channel(api.server.tls_port, authorities) as client:
        connects = await client_connects(client)
    status = access.status()
    assert (connects, not status.certificate_invalid, not status.tls_problem) == (valid,) * 3


async def client_connects(client):
    try:
        await Caller(client, "ann")("WhoAmI")
    except grpc.aio.AioRpcError:
        return False
    return True


@pytest.mark.parametrize(
    ("chain", "authorities"),
    [("leaf middle", "root:brief other"), ("leaf middle:brief", "root"), ("leaf middle", "other:brief")],
)
async def test_i12_authority_expires_while_node_runs(tmp_path, chain, authorities):
    access = started(tmp_path, chain, authorities)
    async with stand(access=access) as api:
        ann = Caller(api.channel, "ann")

        async def status():
            api.peers.statuses["n2"] = replace(api.peers.statuses["n2"], access=access.status())
            return (await ann("GetStatus")).status

        await ann.acquire("a", cleanup=file("a"), renewed=True)
        before = await status()
        assert before.healthy
        assert any("authority" in each and "expires in" in each for each in before.warnings)
        two_hours_pass(access)
        api.gateway.submitted = []
        await api.backend.signs.report_lockouts(access)
        assert not (await status()).healthy
        await eventually(lambda: api.gateway.submitted)
        assert not cleaned_later(api)
    files(tmp_path, chain.replace(":brief", ""), authorities.replace(":brief", ""))
    access.refresh()
    assert access.certificate_valid


def test_spare_authority_expires_without_alarm(tmp_path):
    access = started(tmp_path, "leaf middle", "other:brief root")
    two_hours_pass(access)
    assert (access.certificate_valid, access.status().tls_problem) == (True, "")
    assert not access.history.unreported_removed_authorities


@pytest.mark.parametrize("broken", ["other:expired", "other:future", "other:expired other"])
def test_i12_invalid_copy_of_a_client_authority_is_noticed(tmp_path, broken):
    running = started(tmp_path, "leaf middle", "root other")
    files(tmp_path, "leaf middle", f"root {broken}")
    running.refresh()
    assert running.certificates.client_authority == pem("root other")
    assert "CN=other" in running.status().tls_problem
    assert len(started(tmp_path, "leaf middle", f"root {broken}").history.unreported_removed_authorities) == 1


@pytest.mark.parametrize(
    ("own", "authorities", "brief"),
    [
        ("leaf middle:brief", "root", True),
        ("leaf middle", "middle root:brief", True),
        ("leaf middle", "root:brief root", True),
        ("leaf middle root/other:brief", "root", False),
        ("leaf middle", "other:brief root", False),
    ],
)
async def test_i12_client_expires_with_its_chain(tmp_path, own, authorities, brief):
    access = started(tmp_path, "leaf/third", f"third {authorities}")
    async with stand(access=access) as api, channel(api.server.certificates_port, "third", own) as client:
        api.gateway.apply(unix_ms=access.wall_ms())
        await Caller(client).acquire("a", holder="worker", ttl_ms=2 * HOUR_MS, cleanup=file("a"))
        assert cleaned_later(api) == ([] if brief else ["a"])
    warned_ms = dict(access.status().expiries)['a certificate of grant "worker"']
    assert (warned_ms < access.wall_ms() + 2 * HOUR_MS) == brief
    assert warned_ms == access.identify(Credentials("", pem(own))).expires_ms


def test_config_check_names_the_expired_authority(tmp_path):
    tls = files(tmp_path, "leaf middle", "root:expired other")
    (tmp_path / "node.toml").write_text(
        f'[node]\nid = "n1"\ndata_dir = "{tmp_path}/data"\n[cluster]\nid = "c"\n'
        'members = [{ id = "n1", api = "127.0.0.1:7101", http = "127.0.0.1:7151", '
        'raft = "127.0.0.1:7201", peer = "127.0.0.1:7301" }]\n'
        f'[api_tls]\nlisten = "127.0.0.1:7601"\ncertificates_listen = "127.0.0.1:7651"\nkey = "{tls.key}"\n'
        f'certificate = "{tls.certificate}"\nclient_authority = "{tls.client_authority}"\n'
    )
    (problem,) = check_configuration(tmp_path / "node.toml", {}, {}, warn=lambda _: None)
    assert f'"CN=root" in {tls.client_authority}' in str(problem)
