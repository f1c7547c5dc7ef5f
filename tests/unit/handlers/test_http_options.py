"""What an `http` handler takes from the operator, and from clients."""

from pathlib import Path

import pytest

from garbagetruck.cluster.cleanup.adapters import check_handlers
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.http import make_http_handler_factory, read_http_options
from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from tests.support.configuration import MINIMAL

BASE = "https://index.internal:8443/cleanups"


@pytest.mark.parametrize(
    "base_url",
    [
        "",
        "index.internal",
        "ftp://index.internal/",
        "file:///etc/passwd",
        "http://",
        "http:///path",
        "http://user@index.internal/",
        "http://user:secret@index.internal/",
        "http://index.internal/?a=b",
        "http://index.internal/?",
        "http://index.internal/#there",
        "http://index.internal/a/../b",
        "http://index.internal:0/",
        "http://index.internal:99999/",
        "http://index.internal/a b",
        "http://index.internal/a\r\nX-Header: b",
        "http://[::1/",
    ],
)
def test_bad_base_url_is_refused(base_url: str) -> None:
    with pytest.raises(HandlerSettingsError) as caught:
        read_http_options("index", {"base_url": base_url})
    assert caught.value.option == "base_url"
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    "base_url", [BASE, "http://localhost:9000", "https://[2606:4700::11]:9000/a/b/", "https://x/a%20b"]
)
def test_valid_base_url_is_accepted(base_url: str) -> None:
    assert read_http_options("index", {"base_url": base_url}).base_url == base_url


@pytest.mark.parametrize("base_url", ["http://index.internal", "HTTP://192.88.98.7:9000", "http://[2606:4700::11]/a"])
def test_i21_plaintext_to_another_machine_needs_consent(base_url: str) -> None:
    with pytest.raises(HandlerSettingsError, match=r"base_url: .* without TLS.*insecure_plaintext = true"):
        read_http_options("index", {"base_url": base_url})
    assert read_http_options("index", {"base_url": base_url, "insecure_plaintext": True}).base_url == base_url


@pytest.mark.parametrize(
    ("headers", "problem"),
    [
        ({"X Y": "z"}, "not a valid header name"),
        ({"X\r\nY": "z"}, "not a valid header name"),
        ({"X": "a\r\nY: b"}, "cannot be sent"),
        ({"X": ""}, "cannot be sent"),
        ({"X": "ü"}, "cannot be sent"),
        ({"idempotency-key": "1"}, "set by the handler itself"),
        ({"Host": "evil"}, "set by the handler itself"),
        ({"GarbageTruck-Fencing-Token": "1"}, "set by the handler itself"),
        ({"X": "a", "x": "b"}, "named twice"),
        ({"X": {}}, "Expected `str`"),
        ({"X": {"env": "A", "file": "/b"}}, "Expected `str`"),
        ({"X": {"vault": "a"}}, "Expected `str`"),
        ({"X": 5}, "Expected"),
        ({f"X-{number}": "a" for number in range(40)}, "too many"),
    ],
)
def test_headers_that_cannot_be_sent_are_refused(headers: dict[str, object], problem: str) -> None:
    with pytest.raises(HandlerSettingsError, match=problem):
        read_http_options("index", {"base_url": BASE, "headers": headers})


def test_invalid_answer_header_is_refused() -> None:
    with pytest.raises(HandlerSettingsError, match="answer_header"):
        read_http_options("index", {"base_url": BASE, "answer_header": "X Index"})


def test_another_method_is_refused() -> None:
    with pytest.raises(HandlerSettingsError, match="method"):
        read_http_options("index", {"base_url": BASE, "method": "GET"})


@pytest.mark.parametrize("value", ["", "hush\x01", "hush\nhush", "hush" * 3_000], ids=len)
@pytest.mark.parametrize("source", ["file", "env"])
def test_bad_credential_error_hides_value(tmp_path: Path, source, value) -> None:
    (bad := tmp_path / "bad").write_text(value)
    table = f'kind = "http"\nbase_url = "{BASE}"\nheaders.Authorization.{source} = "{bad}"'
    (tmp_path / "node.toml").write_text(f"{MINIMAL}[handlers.index]\n{table}")
    (problem,) = check_handlers(load_settings(tmp_path / "node.toml", {str(bad): value}).settings.handlers)
    assert str(problem).startswith("handlers.index.headers.Authorization: its value cannot be sent")
    assert "hush" not in str(problem)


# -- parameters -------------------------------------------------------------------------------------------------


def target(**parameters: str) -> str:
    return make_http_handler_factory(run_directly)({"base_url": BASE}, "index").canonical_target(parameters)


def test_target_uses_handler_name_not_url() -> None:
    assert target(path="rows/42") == "http:/index/rows/42"
    assert target(path="ünï/a b") == "http:/index/ünï/a b"


@pytest.mark.parametrize(
    "path",
    [
        "",
        "/rows",
        "//evil.example/x",
        "rows//42",
        "rows//",
        "/",
        "..",
        "rows/../admin",
        "./rows",
        "rows?force=1",
        "rows#x",
        "rows%2f42",
        "%2e%2e/admin",
        "rows\\42",
        "rows\r\nX: y",
        "rows\0",
        "rows\ud800",
        "a" * 2_049,
        "/".join("a" * 65),
    ],
)
def test_bad_path_is_refused_with_remedy(path: str) -> None:
    with pytest.raises(InvalidParametersError) as caught:
        target(path=path)
    assert caught.value.parameter == "path"
    assert caught.value.remedy


def test_clients_choose_no_address() -> None:
    for parameters in ({"path": "x", "url": "http://evil"}, {"path": "x", "method": "GET"}, {"url": "http://evil"}):
        with pytest.raises(InvalidParametersError, match="give `path` alone"):
            target(**parameters)
    assert target(path="http:evil") == "http:/index/http:evil", "text of a path, not an address"
