"""What `config check` says about grants and certificates."""

import datetime as dt

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.access import issuing

CONFIG = """
cluster.id = "c"
cluster.members = [{ id = "n1", api = "localhost:1", http = "localhost:2", raft = "localhost:3", peer = "localhost:4" }]
node = { id = "n1", data_dir = "n1" }
"""
RAFT = "--raft-tls-certificate n1.pem --raft-tls-key n1.key --raft-tls-authority ca.pem"
API = "--api-tls-certificates-listen localhost:5 --api-tls-certificate api-h.pem --api-tls-key api-h.key"
CLIENTS = f"{API} --api-tls-client-authority api-ca.pem"
ENFORCE = "--access-mode enforce --access-grants grants.toml"
NOW = dt.datetime.now(dt.UTC)


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GARBAGETRUCK_TLS_CERTIFICATE", "client-me.pem")  # a client's variable causes no warning
    (tmp_path / "n1.toml").write_text(CONFIG)
    made = CliRunner().invoke(app, "tls init c --dir . --node n1 --api h,10.0.0.1 --client me").stdout
    (tmp_path / "grants.toml").write_text(f'[me]\nrole = "admin"\nnamespaces = ["*"]\n{made.strip().splitlines()[-1]}')


def check(flags):
    return CliRunner().invoke(app, f"config check --config n1.toml {flags}").stderr


def test_generated_and_renewed_certificates_pass(tmp_path):
    assert check(f"{RAFT} {CLIENTS} {ENFORCE}") == "n1.toml: nothing is wrong\n"
    for name in ("n1", "api-h"):
        issuing.renew(tmp_path, name, now=NOW - dt.timedelta(days=2), days=1)
    assert check(f"{RAFT} {CLIENTS} {ENFORCE}").count("has expired") == 2
    assert CliRunner().invoke(app, "tls renew --dir .").stdout.count("is valid until") == 3
    assert CliRunner().invoke(app, "tls renew --dir . ca api-ca").exit_code == 0
    assert check(f"{RAFT} {CLIENTS} {ENFORCE}") == "n1.toml: nothing is wrong\n"


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (CLIENTS.replace("localhost:5", "0.0.0.0:5"), "Error: api_tls.certificates_listen: 0.0.0.0:5 can be reached"),
        (API, "Error: api_tls.client_authority: it is missing"),
        (f"{RAFT} {API} --api-tls-client-authority ca.pem", "a client could pass for a node"),
        (CLIENTS.replace("api-h.key", "n1.key"), "is not the key of"),
        (CLIENTS.replace("api-h", "client-me"), "no client could connect"),
        (CLIENTS.replace("localhost:5", "localhost:1"), "is already used by node.api"),
        ("--console-tls true", "Error: api_tls.certificate: it is missing"),
        ("--access-mode observe", "Error: access.grants: it is missing"),
        ("--access-mode enforce --access-grants none.toml", "none.toml cannot be read"),
        ("--access-mode enforce --access-grants n1.toml", "Error: access.grants: "),
        (f"{ENFORCE} --node-peer 0.0.0.0:4 --raft-insecure-plaintext true", "while access.mode is enforce"),
        (RAFT.replace("n1", "api-h").replace("ca.pem", "api-ca.pem"), "serverAuth and clientAuth"),
    ],
)
def test_each_mistake_is_named(flags, said):
    assert said in check(flags)


def test_grant_that_matches_no_store_is_a_warning(tmp_path):
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    (tmp_path / "n1.toml").write_text(f'{CONFIG}handlers.file.roots = ["{tmp_path}/link"]')
    with (tmp_path / "grants.toml").open("a") as file:
        file.write(f'\ncleanups = ["file:{tmp_path}/real/a/", "{tmp_path}/link/", "s3://media/"]')
    warning, verdict = check(f"{RAFT} {CLIENTS} {ENFORCE}").splitlines()
    assert warning.startswith('Warning: me.cleanups: "s3://media/" allows nothing: it matches no store')
    assert verdict == "n1.toml: a node would start, but see the warnings"


def test_server_only_certificate_needs_client_one(tmp_path):
    authority = issuing.ensure_authority(tmp_path, "ca", "c", NOW)
    issuing.write(tmp_path, "server", issuing.make_api(authority, ["n1"], now=NOW, days=90))
    issuing.write(tmp_path, "other", issuing.make_client_certificate(authority, "other", now=NOW, days=90))
    alone, calling = RAFT.replace("n1", "server"), "--raft-tls-client-certificate {0}.pem --raft-tls-client-key {0}.key"
    assert "raft.tls_client_certificate" in check(alone)
    assert "nothing is wrong" in check(f"{alone} {calling.format('n1')}")
    assert "other.pem is not valid for node n1" in check(f"{alone} {calling.format('other')}")
    assert "cannot verify" in check(f"{alone} {calling.format('client-me')}")
    assert "raft.tls_client_key: it is missing" in check(f"{alone} --raft-tls-client-certificate n1.pem")


def test_encrypted_key_is_refused_without_prompt(tmp_path):
    key = serialization.load_pem_private_key((tmp_path / "n1.key").read_bytes(), None)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"x")
    (tmp_path / "n1.key").write_bytes(key.private_bytes(*form))
    assert "the key has a passphrase" in check(RAFT)


def test_intermediate_authority_counts_as_its_root(tmp_path):
    root, own = (issuing.ensure_authority(tmp_path, name, "c", NOW) for name in ("api-ca", "ca"))
    validity = NOW - dt.timedelta(days=1), NOW + dt.timedelta(days=1)
    names = root.certificate.subject, own.certificate.subject
    builder = x509.CertificateBuilder(*names, own.key.public_key(), 1, *validity, list(own.certificate.extensions))
    (tmp_path / "ca.pem").write_bytes(builder.sign(root.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    assert "nothing is wrong" in check(RAFT)
    swapped = f"{RAFT.replace('ca.pem', 'api-ca.pem')} {API} --api-tls-client-authority ca.pem"
    assert "a client could pass for a node" in check(swapped)
