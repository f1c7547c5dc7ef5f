"""What an `sql` handler takes from the operator, and from clients."""

from collections.abc import Mapping
from pathlib import Path

import pytest

from garbagetruck.cluster.cleanup.registry import HandlerRegistry, build_registry
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from garbagetruck.cluster.handlers.sql import options as sql_options
from garbagetruck.cluster.handlers.sql.address import read_password
from garbagetruck.cluster.handlers.sql.options import read_sql_options
from garbagetruck.cluster.handlers.sql.parameters import TEXT_BYTES_MAX

DSN = "postgresql://cleaner@db.internal/orders?sslmode=verify-full"
FENCED = {"sql": "DELETE FROM uploads WHERE id = :id AND fencing_token < :fencing_token"}
UPLOAD: Mapping[str, object] = {"parameters": {"id": "integer"}, "steps": [FENCED]}


def registry_of(dsn: str = DSN, **options: object) -> HandlerRegistry:
    given = {"dsn": dsn, "statements": {"upload": UPLOAD}, **options}
    return build_registry([HandlerSettings(name="orders", kind="sql", options=given)], run_blocking=run_directly)


def with_upload(**changes: object) -> HandlerRegistry:
    return registry_of(statements={"upload": {**UPLOAD, **changes}})


def target(registry: HandlerRegistry, **parameters: str) -> str:
    return registry.resolve_cleanup("orders", parameters).target


# -- targets ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("given", ["42", "042", "0000000000000000042"])
def test_i1_key_spellings_give_one_target(given: str) -> None:
    assert target(registry_of(), id=given) == "sql:/orders/upload/42"


@pytest.mark.parametrize(
    ("kind", "given", "expected"),
    [
        ("integer", "-7", "-7"),
        ("integer", "-0", "0"),
        ("uuid", "A0EEBC999C0B4EF8BB6D6BB9BD380A11", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"),
        ("boolean", "true", "true"),
        ("date", "2030-02-28", "2030-02-28"),
        ("text", "a/b ü", "a%2Fb%20%C3%BC"),
        ("text", "..", "%2E%2E"),
        ("text", ".", "%2E"),
        ("text", "'; DROP TABLE uploads; --", "%27%3B%20DROP%20TABLE%20uploads%3B%20--"),
    ],
)
def test_parameter_becomes_one_canonical_segment(kind: str, given: str, expected: str) -> None:
    assert target(with_upload(parameters={"id": kind}), id=given) == f"sql:/orders/upload/{expected}"


def test_target_template_is_configurable() -> None:
    registry = registry_of(
        database="shop",
        statements={
            "upload": {**UPLOAD, "target": "uploads/:id"},
            "upload-and-parts": {**UPLOAD, "target": "uploads/:id"},
            "tenant": {
                "parameters": {"tenant": "text", "reason": "text"},
                "target": "tenants/:tenant",
                "steps": [{"sql": "DELETE FROM t WHERE tenant = :tenant AND r <> :reason AND token < :fencing_token"}],
            },
        },
    )
    assert target(registry, statement="upload", id="7") == "sql:/shop/uploads/7"
    assert target(registry, statement="upload-and-parts", id="7") == "sql:/shop/uploads/7"
    assert target(registry, statement="tenant", tenant="x", reason="y") == "sql:/shop/tenants/x"


def test_sole_statement_may_be_omitted() -> None:
    registry = registry_of()
    assert target(registry, id="7") == target(registry, id="7", statement="upload")
    several = registry_of(statements={"a": UPLOAD, "b": UPLOAD})
    with pytest.raises(InvalidParametersError, match="statement: is missing; name one of a, b"):
        several.resolve_cleanup("orders", {"id": "7"})


# -- clients ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "parameters", "problem"),
    [
        ("integer", {}, "id: is missing"),
        ("integer", {"id": "7", "table": "users"}, "table: is not a parameter of upload"),
        ("integer", {"id": "7", "fencing_token": "1"}, "fencing_token: is not a parameter"),
        ("integer", {"id": "7", "statement": "users"}, "statement: is not registered"),
        ("integer", {"id": "7", "statement": "DELETE FROM users"}, "statement: is not registered"),
        ("integer", {"id": "7 OR 1=1"}, "id: is not a 64-bit integer"),
        ("integer", {"id": "9223372036854775808"}, "id: is not a 64-bit integer"),
        ("integer", {"id": "٧"}, "id: is not a 64-bit integer"),
        ("integer", {"id": "7\n"}, "id: is not a 64-bit integer"),
        ("integer", {"id": "+7"}, "id: is not a 64-bit integer"),
        ("integer", {"id": "9" * 5_000}, "id: is not a 64-bit integer"),
        ("uuid", {"id": "42"}, "id: is not a UUID"),
        ("boolean", {"id": "TRUE"}, "id: is neither"),
        ("date", {"id": "2030-02-30"}, "id: is not a date"),
        ("date", {"id": "20300228"}, "id: is not a date"),
        ("text", {"id": ""}, "id: is empty"),
        ("text", {"id": "a\0b"}, "id: contains a control"),
        ("text", {"id": "a\udc80"}, "id: contains a control"),
        ("text", {"id": "ü" * TEXT_BYTES_MAX}, "id: is too long"),
    ],
)
def test_mismatched_parameters_are_refused(kind: str, parameters: dict[str, str], problem: str) -> None:
    with pytest.raises(InvalidParametersError, match=problem) as caught:
        with_upload(parameters={"id": kind}).resolve_cleanup("orders", parameters)
    assert caught.value.remedy


# -- operators --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"steps": []}, r"statements\.upload\.steps: has 0 entries"),
        ({"steps": [{"sql": "DELETE FROM a WHERE x = :id"}]}, r"steps\[0\]: has no fence"),
        ({"steps": [FENCED, {"sql": "DELETE FROM a WHERE x = :id"}]}, r"steps\[1\]: has no fence"),
        ({"steps": [{"sql": "DELETE FROM a WHERE x = :key"}]}, "uses :key, which is not a known"),
        ({"steps": [{"sql": "DELETE FROM a; DELETE FROM b"}]}, "more than one statement"),
        ({"steps": [{"sql": "COMMIT"}]}, "begins with COMMIT"),
        ({"steps": [{"sql": "DROP TABLE a"}]}, "begins with DROP"),
        ({"steps": [{"sql": "CALL f(:id)"}]}, "begins with CALL"),
        ({"steps": [{**FENCED, "rows_min": 2}]}, "invalid row bounds"),
        ({"steps": [{**FENCED, "rows_max": -1}]}, "invalid row bounds"),
        ({"steps": [{**FENCED, "rows": 1}]}, "unknown field `rows`"),
        ({"observe": "DELETE FROM a WHERE x = :id"}, "observe: begins with DELETE"),
        ({"observe": "SELECT 1 WHERE 1 < :fencing_token"}, "only steps can use this"),
        ({"parameters": {"id": "float"}}, "Invalid enum value"),
        ({"parameters": {"Id": "text"}}, "is not a plain name"),
        ({"parameters": {"resource": "text"}}, "is a reserved name"),
        ({"parameters": {"statement": "text"}}, "is a reserved name"),
        ({"parameters": {f"p{number}": "text" for number in range(20)}}, "are too many"),
        ({"target": "uploads/:key"}, "names :key, which is not declared"),
        ({"target": "uploads/../:id"}, "not plain"),
        ({"target": "/uploads/:id"}, "not plain"),
        ({"target": "uploads/x:id"}, "not plain"),
    ],
)
def test_bad_statement_is_refused_with_remedy(changes: dict[str, object], expected: str) -> None:
    with pytest.raises(HandlerSettingsError, match=expected) as caught:
        with_upload(**changes)
    assert caught.value.remedy
    assert caught.value.option.startswith("statements")


def test_i5_accepts_token_observe_or_unfenced() -> None:
    bare = {"sql": "DELETE FROM uploads WHERE id = :id"}
    with_upload(steps=[FENCED])
    with_upload(steps=[bare], observe="SELECT xmin FROM uploads WHERE id = :id")
    with_upload(steps=[bare], unfenced=True)


@pytest.mark.parametrize(
    "dsn",
    [
        "",
        "orders",
        "mysql://u:hush@localhost/orders",
        "postgresql://u:hush@localhost",
        "postgresql://localhost/orders",
        "postgresql://u:hush@/orders",
        "postgresql://u:hush@db.internal/orders",
        "postgresql://u:hush@localhost,db.internal/orders",
        "postgresql://u:hush@db.internal/orders?sslmode=prefer",
        "postgresql://u:hush@db.internal/orders?sslmode=allow",
        "postgresql://u:hush@[::1/orders",
        "postgresql://u:hush@localhost/orders?sslmode",
    ],
)
def test_incomplete_dsn_is_refused_without_echo(dsn: str) -> None:
    with pytest.raises(HandlerSettingsError, match=r"handlers\.orders\.dsn") as caught:
        registry_of(dsn)
    assert "hush" not in str(caught.value)


@pytest.mark.parametrize(
    "dsn",
    [
        "postgresql://u@localhost/orders",
        "postgresql://u@127.0.0.1:5433/orders",
        "postgres://u@[::1]/orders",
        "postgresql://u@%2Frun%2Fpostgresql/orders",
        "postgresql:///orders?host=/run/postgresql&user=u",
        "postgresql://u@a,b/orders?sslmode=require",
        "postgresql://u@db.internal/orders?sslmode=disable",
    ],
)
def test_complete_dsn_is_accepted(dsn: str) -> None:
    registry_of(dsn)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"connections_max": 0}, "connections_max: is out of bounds"),
        ({"lock_timeout": "1"}, "lock_timeout: .* is not a duration"),
        ({"lock_timeout": "20s"}, "lock_timeout: is longer than statement_timeout"),
        ({"statement_timeout": "1h"}, "statement_timeout: is out of bounds"),
        ({"statements": {}}, "statements: there are 0"),
        ({"statements": {"a/b": UPLOAD}}, "statements.a/b: is not a plain name"),
        ({"database": "a/b"}, "database: is not a plain name"),
        ({"dsn": "postgresql://u:hush@localhost/orders", "password_file": "/p"}, "the dsn has a password"),
    ],
)
def test_out_of_range_option_is_refused(options: dict[str, object], expected: str) -> None:
    with pytest.raises(HandlerSettingsError, match=expected) as caught:
        registry_of(**options)  # type: ignore[arg-type]
    assert "hush" not in str(caught.value)


def test_password_is_read_from_file_and_hidden(tmp_path: Path) -> None:
    kept = tmp_path / "password"
    with pytest.raises(HandlerSettingsError, match="cannot be read"):
        read_password("orders", str(kept))
    kept.write_text("hush\n")
    assert read_password("orders", str(kept)) == "hush"
    for content in (b"", b"x" * 5_000, b"\xff"):
        kept.write_bytes(content)
        with pytest.raises(HandlerSettingsError, match="password_file"):
            read_password("orders", str(kept))
    options = read_sql_options("orders", {"dsn": "postgresql://u:hush@localhost/orders", "statements": {}})
    assert "hush" not in repr(options)


def test_missing_extra_error_has_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("garbagetruck.cluster.handlers.find_spec", lambda _name: None)
    with pytest.raises(HandlerSettingsError, match=r"pip install '\.\[postgres\]"):
        make_sql_handler_factory(run_directly)({"dsn": DSN, "statements": {"upload": UPLOAD}}, "orders")


def test_rows_max_defaults_to_one() -> None:
    assert sql_options.StepOptions(sql="").rows_max == 1
