"""People's files are read rightly, or refused with the cause."""

import datetime as dt
import os
import ssl
import threading
from pathlib import Path

import pytest

from garbagetruck.base import reading
from garbagetruck.base.hosts import HOST_FILE, host_id
from garbagetruck.base.reading import FileError
from garbagetruck.client.connection.credentials import Credentials, Tls
from garbagetruck.cluster.access import issuing
from garbagetruck.cluster.access.certificates import ApiTls, load_certificates
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import UNKNOWN_KEYS_SHOWN_MAX, load_settings, read_handlers_file
from garbagetruck.cluster.handlers import services
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql.address import read_password
from garbagetruck.cluster.observe.listener import Certificate
from garbagetruck.cluster.raft import tls
from garbagetruck.storage.postgres.settings import PostgresSettings

ZERO = Path("/dev/zero")


def saved(path, text, encoding="utf-8"):
    path.write_text(text, encoding=encoding, newline="\r\n")
    return path


def piped(content):
    """What a shell's `<(…)` gives."""
    ours, theirs = os.pipe()
    with os.fdopen(theirs, "wb") as file:
        file.write(content)
    return os.fdopen(ours, "rb")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_text_files_may_have_a_mark_and_crlf(tmp_path, encoding):
    handlers = saved(tmp_path / "handlers.toml", '[handlers.file]\nroots = ["/srv/é"]\n', encoding)
    assert read_handlers_file(handlers, has_file_handler=False) == {"file": {"roots": ["/srv/é"]}}

    token = saved(tmp_path / "token", "gtk_abc\nsha256:proof\n", encoding)
    assert Credentials(token=token, tls=False).metadata == (("authorization", "Bearer gtk_abc"),)

    password = saved(tmp_path / "password", " süß \n", encoding)
    assert read_password("orders", str(password)) == " süß "
    assert PostgresSettings(dsn="postgresql://u@localhost/d", password_file=password).read_password() == " süß "

    saved(tmp_path / HOST_FILE, "web-0123456789abcdef\n", encoding)
    assert host_id(tmp_path) == "web-0123456789abcdef"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be", "utf-16-le", "utf-32"])
def test_utf_16_is_refused_with_its_cause(tmp_path, encoding):
    path = saved(tmp_path / HOST_FILE, "a = 'hunter2'\n", encoding)
    for read in (reading.read_toml, reading.read_secret, reading.read_first_line, reading.read_pem):
        with pytest.raises(FileError, match=r"UTF-16.*; save it as .*UTF-8") as caught:
            read(path)
        assert "hunter2" not in str(caught.value)
    with pytest.raises(ValueError, match="UTF-16"):
        host_id(tmp_path)


def test_token_in_quotes_is_refused(tmp_path):
    with pytest.raises(ValueError, match="has quotes"):
        Credentials(token='"gtk_abc"', tls=False)
    assert "has quotes" in Credentials(token=saved(tmp_path / "token", "'gtk_abc' \n"), tls=False).token_problem


def test_pem_files_may_have_a_mark_and_crlf(tmp_path):
    now = dt.datetime.now(dt.UTC)
    signer = issuing.ensure_authority(tmp_path, "ca", "c", now)
    issuing.write(tmp_path, "n1", issuing.make_node(signer, cluster_id="c", node_id="n1", now=now, days=1))
    plain = (tmp_path / "n1.pem").read_bytes()
    files = [tmp_path / name for name in ("n1.pem", "n1.key", "ca.pem")]
    certificate, key, authority = (saved(each, each.read_text(), "utf-8-sig") for each in files)

    assert tls.run_test_handshake(tls.load(tls.TlsFiles(certificate, key, authority)))[0].matches_node(
        cluster_id="c", node_id="n1"
    )
    assert tls.trusts_any_ca_of(authority, authority)
    assert load_certificates(ApiTls(certificate, key)).chain.split() == plain.split()
    assert isinstance(Certificate(certificate, key).get_ssl_context(), ssl.SSLContext)
    assert Credentials(token="", tls=Tls(authority, certificate, key)).uses_tls
    options = services.TlsOptions(authority=str(authority), certificate=str(certificate), key=str(key))
    assert len(services.load_tls_context("hook", options).get_ca_certs()) == 1
    assert issuing.renew(tmp_path, "n1", now=now, days=2) > now + dt.timedelta(days=1)


def test_pem_keeps_comments_in_any_encoding(tmp_path):
    (tmp_path / "a.pem").write_bytes(b"\xef\xbb\xbfone\n# caf\xe9\n")
    assert reading.read_pem(tmp_path / "a.pem") == b"one\n# caf\xe9\n"


def test_mark_that_would_hide_a_certificate_is_refused(tmp_path):
    (tmp_path / "joined.pem").write_bytes(b"\xef\xbb\xbfone\n\n\xef\xbb\xbftwo\n")
    with pytest.raises(FileError, match="byte order mark in line 3"):
        reading.check_pem_file(tmp_path / "joined.pem")


def test_unreadable_renewal_leaves_the_previous_files_in_use(tmp_path):
    now = dt.datetime.now(dt.UTC)
    signer = issuing.ensure_authority(tmp_path, "ca", "c", now)
    issuing.write(tmp_path, "n1", issuing.make_node(signer, cluster_id="c", node_id="n1", now=now, days=1))
    certificate, key, authority = (tmp_path / name for name in ("n1.pem", "n1.key", "ca.pem"))
    token = saved(tmp_path / "token", "gtk_abc\n")
    peer = tls.Credentials(tls.TlsFiles(certificate, key, authority))
    console = Certificate(certificate, key)
    client = Credentials(token=token, tls=Tls(authority, certificate, key))
    before = (peer.contexts(), console.get_ssl_context(), client.metadata)

    for each in (key, token):
        saved(each, each.read_text(), "utf-16")

    assert not client.reload()
    assert (peer.contexts(), console.get_ssl_context(), client.metadata) == before


def test_only_a_client_takes_pem_from_a_pipe():
    with piped(b"-----BEGIN CERTIFICATE-----\n") as pipe:
        path = f"/dev/fd/{pipe.fileno()}"
        assert Credentials(token="", tls=Tls(path)).uses_tls
        with pytest.raises(FileError, match="is a pipe"):
            reading.check_pem_file(path)


def test_endless_file_is_refused_wherever_it_is_named():
    endless = "/dev/zero is larger than"
    assert endless in Credentials(token=ZERO, tls=False).token_problem
    with pytest.raises(ValueError, match=endless):
        Credentials(token="", tls=Tls(ZERO))
    with pytest.raises(OSError, match=endless):
        load_certificates(ApiTls(ZERO, ZERO))
    with pytest.raises(OSError, match=endless):
        tls.load(tls.TlsFiles(ZERO, ZERO, ZERO))
    with pytest.raises(OSError, match=endless):
        Certificate(ZERO, ZERO).get_ssl_context()
    with pytest.raises(HandlerSettingsError, match=endless):
        read_password("orders", str(ZERO))
    with pytest.raises(SettingsError, match="/dev/zero: is larger than 1 MiB; check"):
        load_settings(ZERO, {})


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        pytest.param("a" + ".a" * 20_000 + " = 1", "more than 32 levels", id="dotted key"),
        pytest.param("a = " + "[" * 20_000, "more than 32 levels", id="open lists"),
        pytest.param("a = " + "{a.a.a=" * 11 + "1" + "}" * 11, "more than 32 levels", id="tables"),
        pytest.param("a = 0x" + "f" * 9_000, "hundreds of digits", id="hexadecimal"),
        pytest.param("a = " + "9" * 9_000, "hundreds of digits", id="decimal"),
        pytest.param('a = "' + '\\"' * 100_000, "is not TOML", id="open string"),
        ("a =\N{NO-BREAK SPACE}1", "NO-BREAK SPACE"),
        ("a = \u201cb\u201d", "LEFT DOUBLE QUOTATION MARK"),
        (r'a = "C:\data"', "single quotes"),
        (r'a = "C:\Users"', "single quotes"),
        ("a = 1\rb = 2", "line ends"),
        ("a =", "correct that line"),
    ],
)
def test_refusal_names_file_problem_and_remedy(tmp_path, text, problem):
    with pytest.raises(FileError, match=problem) as caught:
        reading.read_toml(saved(tmp_path / "n1.toml", text))
    assert str(caught.value).startswith(f"{tmp_path}/n1.toml ")
    assert caught.value.remedy


def test_other_encoding_is_refused_with_its_line(tmp_path):
    with pytest.raises(FileError, match=r"line 2 is in another encoding, such as Windows-1252; save it as UTF-8"):
        reading.read_toml(saved(tmp_path / "n1.toml", "\na = 'é'", "cp1252"))


def test_foreign_toml_gives_a_short_report(tmp_path):
    with pytest.raises(SettingsError, match="has 5,000 keys that are not settings") as caught:
        load_settings(saved(tmp_path / "other.toml", "".join(f"k{at} = 1\n" for at in range(5_000))), {})
    assert len(caught.value.problems) < 2 * UNKNOWN_KEYS_SHOWN_MAX


def test_deep_json_in_a_variable_is_refused():
    with pytest.raises(SettingsError, match="more than 32 levels"):
        load_settings(None, {"GARBAGETRUCK_HANDLERS": '{"a":' * 400 + "1" + "}" * 400})


def test_pipe_without_a_writer_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "WRITER_WAIT_MS", 1)
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(FileError, match="pipe is a pipe that no program writes to; start"):
        reading.read_secret(tmp_path / "pipe")


def test_slow_writer_is_awaited(monkeypatch):
    monkeypatch.setattr(reading, "WRITER_WAIT_MS", 1)
    ours, theirs = os.pipe()
    writer = threading.Timer(0.1, lambda: (os.write(theirs, b"late\n"), os.close(theirs)))
    writer.start()
    with os.fdopen(ours, "rb"):
        assert reading.read_secret(f"/dev/fd/{ours}") == "late"
    writer.join()


def test_token_from_a_pipe_can_be_read_again():
    with piped(b"gtk_abc\n") as pipe:
        for _ in range(2):
            credentials = Credentials(token=Path(f"/dev/fd/{pipe.fileno()}"), tls=False)
            assert credentials.metadata == (("authorization", "Bearer gtk_abc"),)


def test_named_pipe_may_give_new_content(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "WRITER_WAIT_MS", 10_000)
    os.mkfifo(pipe := tmp_path / "pipe")
    # A pipe drops its content when its last reader closes it.
    with os.fdopen(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)):
        for token in ("first", "second"):
            pipe.write_text(token)
            assert reading.read_first_line(pipe) == token
