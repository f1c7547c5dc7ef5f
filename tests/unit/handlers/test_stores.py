"""How handlers describe their stores. The cluster records that for ever, so these texts never change."""

import pytest

from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.grpc import make_grpc_handler_factory
from garbagetruck.cluster.handlers.http import make_http_handler_factory
from garbagetruck.cluster.handlers.interface import Store
from garbagetruck.cluster.handlers.kubernetes import make_kubernetes_handler_factory
from garbagetruck.cluster.handlers.s3 import create_handler
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from garbagetruck.cluster.secret import Secret
from tests.integration.cleanup.calls import call_of

UID = "5f0c2a6e-1b7d-4c39-9e84-3d2f6a1c8b70"
DSN = "postgresql://me:hush@b.example,a.example/orders?sslmode=require&search_path=app,public&role=cleaner"
ROW = {
    "parameters": {"id": "integer"},
    "observe": "SELECT xmin FROM t WHERE id = :id",
    "steps": [{"sql": "DELETE FROM t WHERE id = :id AND state <> 'a  b'"}],
}
OPTIONS = {
    "s3": {
        "endpoint_url": "https://s3.example",
        "fence": "version",
        "buckets": {"two": ["*"], "one": ["tmp/"]},
        "ambient_credentials": True,
    },
    "sql": {"dsn": Secret(DSN), "statements": {"row": ROW}},
    "kubernetes": {
        "cluster": UID,
        "kinds": ["pods"],
        "namespaces": ["n"],
        "label": "a=b",
        "server": "https://kube.example",
        "service_account": "/account",
    },
    "http": {"base_url": "https://index.example/rows", "headers": {"Tenant": "a", "Key": Secret("hush")}},
    "grpc": {"address": "index.example:8443", "metadata": {"tenant": "a", "key": Secret("hush")}},
}
PINNED = {
    "s3": (
        Store("one", "s3.example/one", "s3:/h/one", '{"fence": "version", "region": "us-east-1"}'),
        Store("two", "s3.example/two", "s3:/h/two", '{"fence": "version", "region": "us-east-1"}'),
    ),
    "sql": (
        Store(
            "",
            "a.example:5432,b.example:5432/orders (app, public)",
            "sql:/h",
            '{"settings": {"role": "cleaner"}}',
        ),
        Store(
            "statements.row",
            "the statement row",
            "",
            '{"observe": "SELECT xmin FROM t WHERE id = $1 :id", "parameters": {"id": "integer"}, '
            '"steps": [["DELETE FROM t WHERE id = $1 AND state <> \'a  b\' :id", 0, 1]], "target": "row/:id"}',
        ),
    ),
    "kubernetes": (Store("", f"the cluster {UID}", f"kubernetes:/{UID}", '{"label": "a=b"}'),),
    "http": (Store("", "index.example/rows", "http:/h", '{"headers": {"tenant": "a"}}'),),
    "grpc": (Store("", "index.example:8443 as h", "grpc:/h", '{"metadata": {"tenant": "a"}}'),),
}
KUBECONFIG = {"server": "", "service_account": "", "kubeconfig": "/etc//kube", "context": "c"}


def handler_of(kind, **changes):
    factories = {
        "sql": make_sql_handler_factory,
        "kubernetes": make_kubernetes_handler_factory,
        "http": make_http_handler_factory,
        "grpc": make_grpc_handler_factory,
    }
    factory = create_handler if kind == "s3" else factories[kind](run_directly)
    return factory(HandlerSettings(name="h", kind=kind, options=OPTIONS[kind] | changes).options_with_secrets(), "h")


def row(**changes):
    return {"statements": {"row": ROW | changes}}


@pytest.mark.parametrize("kind", PINNED)
def test_i16_descriptions_are_pinned(kind):
    handler = handler_of(kind)
    assert handler.list_stores() == PINNED[kind]
    assert handler.list_stores() is handler.list_stores()


@pytest.mark.parametrize(
    ("kind", "changes", "place"),
    [
        ("s3", {"endpoint_url": "", "region": "eu-west-1"}, "s3.eu-west-1.amazonaws.com/one"),
        ("s3", {"endpoint_url": "https://s3.amazonaws.com"}, "s3.us-east-1.amazonaws.com/one"),
        ("s3", {"endpoint_url": "https://s3.dualstack.us-east-1.amazonaws.com"}, "s3.us-east-1.amazonaws.com/one"),
        ("s3", {"endpoint_url": "http://127.0.0.1:9000"}, "localhost:9000/one"),
        ("s3", {"endpoint_url": "https://[2001:DB8:0::7]:9000"}, "[2001:db8::7]:9000/one"),
        ("sql", {"dsn": "postgresql://me@/orders?host=/run/PG/"}, "/run/PG:5432/orders"),
        ("kubernetes", {"verify_cluster": False, "server": "https://Kube.example:443/c/1/"}, "kube.example/c/1"),
        ("kubernetes", {"verify_cluster": False, **KUBECONFIG}, "the context c of /etc/kube"),
        ("http", {"base_url": Secret("https://index.example/hush")}, "index.example/(a secret path, 1eba81a843ca)"),
    ],
)
def test_i16_places_are_pinned(kind, changes, place):
    assert handler_of(kind, **changes).list_stores()[0].place == place


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("s3", {"endpoint_url": "https://S3.example.:443/", "region": "us-east-1", "store": "h"}),
        ("s3", {"endpoint_url": "http://s3.example", "insecure_plaintext": True, "path_style": False}),
        ("s3", {"buckets": {"one": ["*"], "two": ["a/"]}, "objects_max": 5, "answer_timeout": "1s", "uploads": False}),
        ("sql", {"dsn": DSN.replace("me:hush@b.example,a.example", "you@A.example:5432,b.example")}),
        ("sql", {"dsn": DSN.replace("require", "verify-full").replace("app,", '"app",%20') + "&lock_timeout=5"}),
        ("sql", {"connections_max": 1, "database": "h", **row(unless_every="1h", target="row/:id")}),
        ("sql", row(observe="SELECT xmin -- why\n  FROM t /* so */ WHERE id=:id;")),
        ("kubernetes", {"kinds": ["jobs.batch"], "namespaces": ["m"], **KUBECONFIG}),
        ("http", {"base_url": "https://Index.example:443/rows/", "method": "DELETE", "compares_tokens": True}),
        ("http", {"headers": {"tenant": "a", "Other": Secret("new")}, "tls": {"server_name": "index.example"}}),
        ("grpc", {"address": "INDEX.example:8443", "metadata": {"tenant": "a"}, "insecure_plaintext": True}),
    ],
)
def test_i16_harmless_changes_move_nothing(kind, changes):
    assert handler_of(kind, **changes).list_stores() == PINNED[kind]


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("s3", {"endpoint_url": "https://s3.example:9000"}),
        ("s3", {"fence": "none"}),
        ("s3", {"store": "other"}),
        ("sql", {"dsn": DSN.replace("orders", "staging")}),
        ("sql", {"dsn": DSN.replace("app,public", "public,app")}),
        ("sql", {"dsn": DSN + "&options=endpoint%3Dother"}),
        ("sql", row(keep_if="SELECT FROM t WHERE id = :id")),
        ("sql", row(steps=[{"sql": "DELETE FROM t WHERE id = :id AND state <> 'a b'"}])),
        ("kubernetes", {"label": "a=c"}),
        ("http", {"base_url": "https://index.example/Rows"}),
        ("http", {"headers": {"Tenant": "b"}}),
        ("http", {"method": "POST"}),
        ("grpc", {"metadata": {"tenant": "b"}}),
        ("grpc", {"tls": {"server_name": "other.example"}}),
    ],
)
def test_i16_other_changes_show(kind, changes):
    assert handler_of(kind, **changes).list_stores() != PINNED[kind]


async def test_error_hides_a_secret_path():
    async def resolve(*_):
        raise OSError("no such name")

    options = HandlerSettings(name="h", kind="http", options={"base_url": Secret("https://index.example/hush")})
    handler = make_http_handler_factory(run_directly, resolve=resolve)(options.options_with_secrets(), "h")
    await handler.start()
    result = await handler.clean(call_of(handler, {"path": "a"}))
    await handler.stop()
    assert "index.example" in result.error
    assert "hush" not in result.error


@pytest.mark.parametrize(
    ("kind", "changes", "option"),
    [
        ("http", {"signing_secret": Secret("")}, "signing_secret"),
        ("http", {"answer_header": Secret("")}, "answer_header"),
        ("http", {"tls": {"authority": Secret("")}}, "tls.authority"),
        ("grpc", {"tls": {"authority": Secret("")}}, "tls.authority"),
        ("s3", {"tls_authority": Secret("")}, "tls_authority"),
        ("sql", row(keep_if=Secret("")), "statements.row.keep_if"),
        ("sql", row(unless=Secret("")), "statements.row.unless"),
        ("sql", row(observe=Secret(""), unfenced=True), "statements.row.observe"),
    ],
)
def test_empty_secret_turns_no_protection_off(kind, changes, option):
    with pytest.raises(HandlerSettingsError, match="is empty") as raised:
        handler_of(kind, **changes)
    assert raised.value.option == option
