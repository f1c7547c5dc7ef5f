"""Which changes of a handler's options could send a recorded cleanup elsewhere."""

from pathlib import Path

import pytest

from garbagetruck.cluster.cleanup.changes import HARMLESS, Change, change_between, digest_of
from garbagetruck.cluster.handlers.file import FileOptions
from garbagetruck.cluster.handlers.grpc import GrpcOptions
from garbagetruck.cluster.handlers.http import HttpOptions
from garbagetruck.cluster.handlers.s3.options import S3Options
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.handlers.sql.options import SqlOptions
from garbagetruck.cluster.secret import Secret

FILE = Path("/run/secrets/one")
DSN = "postgresql://cleaner:one@db/orders?sslmode=require"
UPLOAD = {"steps": [{"sql": "DELETE FROM uploads WHERE id = :id"}]}
BEFORE = {
    "file": {"roots": {"a": "/srv/a", "b": "/srv/b"}},
    "grpc": {"address": "index:1", "metadata": {"key": Secret("one"), "tenant": "a"}},
    "http": {"base_url": "https://index", "headers": {"Authorization": Secret("one"), "X-Tenant": "a"}},
    "s3": {"buckets": {"one": ["*"]}, "fence": "version", "credentials": {"secret_access_key": Secret("one")}},
    "sql": {"dsn": Secret(DSN, FILE), "statements": {"upload": UPLOAD}},
    "kubernetes": {"cluster": "one", "context": "a", "namespaces": ["a"], "label": "a=b"},
    "worker": {},
    "mine": {"key": Secret("one", FILE), "timeout": 1},
}


def settings(kind, **changes):
    return HandlerSettings(name="it", kind=kind, options=BEFORE[kind] | changes)


def change(kind, changes):
    return change_between(settings(kind), settings(kind, **changes), built_in=kind != "mine")


@pytest.mark.parametrize(
    ("kind", "changes", "option"),
    [
        ("file", {"roots": {"a": "/srv/a", "b": "/mnt/b"}}, "roots.b"),
        ("file", {"roots": {"a": "/srv/a"}}, "roots.b"),
        ("file", {"roots": {"b": "/srv/b", "a": "/srv/a"}}, "roots"),
        ("file", {"roots": ["/srv/c", "/srv/a", "/srv/b"]}, "roots"),
        ("grpc", {"address": "index:2"}, "address"),
        ("grpc", {"metadata": {"tenant": "b"}}, "metadata.tenant"),
        ("http", {"base_url": "https://index/v2"}, "base_url"),
        ("http", {"method": "POST"}, "method"),
        ("http", {"tls": {"server_name": "other"}}, "tls.server_name"),
        ("http", {"headers": {"X-Tenant": "b"}}, "headers.X-Tenant"),
        ("s3", {"endpoint_url": "https://other"}, "endpoint_url"),
        ("s3", {"store": "other"}, "store"),
        ("s3", {"fence": "none"}, "fence"),
        ("sql", {"dsn": Secret(DSN.replace("@db", "@other"), FILE)}, "dsn"),
        ("sql", {"dsn": Secret(DSN.replace("orders", "staging"), FILE)}, "dsn"),
        ("sql", {"dsn": Secret(f"{DSN}&search_path=other", FILE)}, "dsn"),
        ("sql", {"row_security": True}, "row_security"),
        ("sql", {"statements": {"upload": {"steps": [{"sql": "DELETE FROM users"}]}}}, "statements.upload"),
        ("kubernetes", {"cluster": "two"}, "cluster"),
        ("kubernetes", {"label": "a=c"}, "label"),
        ("kubernetes", {"verify_cluster": False, "context": "b"}, "context"),
        ("worker", {"per_host": True}, "per_host"),
        ("mine", {"timeout": 2}, "timeout"),
        ("mine", {"key": Secret("one", Path("/other"))}, "key"),
    ],
)
def test_changed_location_option_is_a_move(kind, changes, option):
    assert change(kind, changes).moved == option


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("file", {"roots": ["/srv/a/", "/srv/c", "/srv/b"], "directories": True}),
        ("grpc", {"metadata": {"key": Secret("two", FILE), "tenant": "a"}, "health": False}),
        ("http", {"headers": {"X-Tenant": "a"}, "tls": {"authority": "/ca.pem"}, "signing_secret": Secret("two")}),
        ("s3", {"credentials": {"secret_access_key": Secret("two")}, "answer_timeout": "1s"}),
        ("sql", {"dsn": Secret("postgresql://v2:two@db/orders?sslmode=verify-full"), "lock_timeout": "1s"}),
        ("kubernetes", {"context": "b"}),
        ("worker", {"absent_max": "1d"}),
        ("mine", {"key": Secret("two", FILE)}),
    ],
)
def test_harmless_option_change_is_no_move(kind, changes):
    assert change(kind, changes) == Change()


@pytest.mark.parametrize(
    ("kind", "option", "value"),
    [
        ("kubernetes", "namespaces", ["b"]),
        ("s3", "buckets", {"two": ["*"]}),
        ("sql", "statements", {"upload": UPLOAD, "draft": UPLOAD}),
    ],
)
def test_changed_entries_need_target_comparison(kind, option, value):
    assert change(kind, {option: value}) == Change(to_compare=option)


def test_another_kind_is_a_move():
    assert change_between(settings("http"), settings("grpc"), built_in=True).moved == "kind"


def test_shadowing_plug_in_has_no_harmless_options():
    assert change_between(settings("worker"), settings("worker", absent_max="1d"), built_in=False).moved


def test_harmless_options_exist():
    records = {"file": FileOptions, "grpc": GrpcOptions, "http": HttpOptions, "s3": S3Options, "sql": SqlOptions}
    for kind, record in records.items():
        assert {each.partition(".")[0] for each in HARMLESS[kind]} <= set(record.__struct_fields__)


def test_digest_covers_locations_not_credentials():
    def digest(**changes):
        return digest_of([(settings("sql", **changes), True)])

    assert digest() == digest(dsn=Secret(DSN.replace("one", "two"))) != digest(dsn=Secret(DSN.replace("db", "other")))


def test_trash_change_affects_only_digest():
    without, with_trash = settings("file"), settings("file", trash="7d")
    assert change_between(without, with_trash, built_in=True) == Change()
    assert digest_of([(without, True)]) != digest_of([(with_trash, True)])
