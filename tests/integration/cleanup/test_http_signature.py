"""What an `http` handler signs is what arrives, and what docs/reference/handlers/http.md tells services to verify."""

import hashlib
import hmac
import inspect
import re
import time
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from garbagetruck.cluster.handlers.http import SIGNED_HEADERS
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.examples_of_services import example
from tests.integration.cleanup.http_service import NOW_S, SECRET, Service, http_handler

PAGE = Path(__file__).resolve().parents[3] / "docs/reference/handlers/http.md"
KEY = SECRET.encode()
ROW = {"path": "rows/ü 42&x=(1)"}

Verify = Callable[[bytes, float, str, str, Mapping[str, str], bytes], bool]


@pytest.fixture
async def service() -> AsyncIterator[Service]:
    async with Service().served() as served:
        yield served


@pytest.fixture
def verify() -> Verify:
    """The function that the page shows, and nothing else."""
    (block,) = re.findall(r"```python\n((?:(?!```).)*def verify(?:(?!```).)*)```", PAGE.read_text("utf-8"), re.DOTALL)
    names: dict[str, Any] = {"hashlib": hashlib, "hmac": hmac, "re": re, "time": time, "Mapping": Mapping}
    exec(block, names)
    shown: Verify = names["verify"]
    return shown


def seen(service: Service, at: int = -1) -> tuple[str, str, Mapping[str, str], bytes]:
    request: web.Request = service.requests[at]
    return request.method, request.raw_path, request.headers, service.bodies[at]


@pytest.mark.parametrize("method", ["DELETE", "POST"])
@pytest.mark.parametrize("base", ["", "/", "/base/", "/a%20b/c:d"])
async def test_documented_verifier_accepts_request(service: Service, verify: Verify, method: str, base: str) -> None:
    async with http_handler(service.url + base, method=method, signing_secret=SECRET) as handler:
        await handler.clean(call_of(handler, ROW, token=1234, resource="uploads/ü 42"))
    assert verify(KEY, NOW_S, *seen(service))


@pytest.mark.parametrize("name", SIGNED_HEADERS)
async def test_changed_or_missing_header_fails_verification(service: Service, verify: Verify, name: str) -> None:
    async with http_handler(service.url, signing_secret=SECRET) as handler:
        await handler.clean(call_of(handler, ROW))
    method, path, headers, body = seen(service)
    assert not verify(KEY, NOW_S, method, path, {**headers, name: headers[name] + "0"}, body)
    assert not verify(KEY, NOW_S, method, path, {key: each for key, each in headers.items() if key != name}, body)


async def test_signature_binds_method_path_body_and_secret(service: Service, verify: Verify) -> None:
    async with http_handler(service.url, method="POST", signing_secret=SECRET) as handler:
        await handler.clean(call_of(handler, ROW))
    method, path, headers, body = seen(service)
    assert verify(KEY, NOW_S, method, path, headers, body)
    assert not verify(KEY, NOW_S, "DELETE", path, headers, body)
    assert not verify(KEY, NOW_S, method, path + "/x", headers, body)
    assert not verify(KEY, NOW_S, method, path, headers, body + b" ")
    assert not verify(b"another secret, as long", NOW_S, method, path, headers, body)
    assert not verify(KEY, NOW_S, method, path, {**headers, "GarbageTruck-Signature": "ü"}, body)


async def test_timestamp_outside_window_is_refused(service: Service, verify: Verify) -> None:
    async with http_handler(service.url, signing_secret=SECRET) as handler:
        await handler.clean(call_of(handler, ROW))
    assert verify(KEY, NOW_S + 290, *seen(service))
    assert not verify(KEY, NOW_S + 310, *seen(service))
    assert not verify(KEY, NOW_S - 310, *seen(service))


async def test_without_a_secret_nothing_is_signed(service: Service, verify: Verify) -> None:
    async with http_handler(service.url) as handler:
        await handler.clean(call_of(handler, ROW))
    assert "GarbageTruck-Signature" not in service.requests[0].headers
    assert not verify(KEY, NOW_S, *seen(service))


def test_docs_and_example_show_same_verifier() -> None:
    with example("http_service") as module:
        source = inspect.getsource(module.verify)
    assert source in PAGE.read_text("utf-8")
