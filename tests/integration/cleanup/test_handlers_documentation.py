"""What docs/handlers.md and the examples' READMEs show is what the handlers take."""

import re
import tomllib
from pathlib import Path

import pytest

from garbagetruck.cli.calling import read_cleanups
from garbagetruck.cluster.cleanup.handlers.file import FileOptions
from garbagetruck.cluster.cleanup.handlers.grpc import GrpcOptions
from garbagetruck.cluster.cleanup.handlers.http import HttpOptions
from garbagetruck.cluster.cleanup.handlers.kubernetes.options import KubernetesOptions
from garbagetruck.cluster.cleanup.handlers.s3.options import S3Options
from garbagetruck.cluster.cleanup.handlers.sql.options import SqlOptions, StatementOptions
from garbagetruck.cluster.cleanup.registry import YIELDING_KINDS, HandlerFactory, build_registry
from garbagetruck.cluster.cleanup.running import run_directly
from garbagetruck.cluster.node.config.tables import LIMITS, parse_handler
from tests.integration.cleanup.manual import MANUAL, ROOT, blocks
from tests.unit.cleanup.fakes import ProbeHandler

PAGES = (
    *(page for page in MANUAL if page.name != "plug-ins.md"),  # its configuration stands with its example
    ROOT / "docs" / "examples" / "handlers" / "README.md",
    ROOT / "docs" / "examples" / "services" / "README.md",
)
PARAMETERS = {"path", "root", "bucket", "key", "prefix", "upload_id", "kind", "namespace", "name", "uid"}
FENCES = {"version", "gcs", "etag", "none"}
KEPT = {"dsn": "postgresql://cleaner@localhost/orders"}
"""What is kept in a variable or a file where its form matters; anything else is just a word."""


def with_secrets(key: str, value: object) -> object:
    """As the configuration's loader hands options to handlers."""
    match value:
        case {"env": str(), **rest} | {"file": str(), **rest} if not rest:
            return KEPT.get(key, "hush")
        case dict():
            return {name: with_secrets(name, each) for name, each in value.items()}
        case _:
            return value


def find_stand_in(kind: str) -> HandlerFactory | None:
    return None if kind in YIELDING_KINDS else lambda _options, name: ProbeHandler(name)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_configuration_and_cleanup_shown_is_taken(page: Path) -> None:
    shown = blocks(page, "toml")
    assert shown
    given = re.findall(r"--cleanup '?([^'\s]+)", page.read_text(encoding="utf-8")) if page in MANUAL else []
    cleanups = [cleanup for each in given for cleanup in read_cleanups(each)]
    for block in shown:
        tables = with_secrets("", tomllib.loads(block)["handlers"])
        assert isinstance(tables, dict)
        settings = [parse_handler(name, table) for name, table in tables.items()]
        registry = build_registry(settings, run_blocking=run_directly, environ={}, find_factory=find_stand_in)
        for cleanup in [each for each in cleanups if each.handler in tables]:
            assert registry.canonical_target(cleanup.handler, cleanup.parameters)
            cleanups.remove(cleanup)
    assert not cleanups


def test_every_option_is_described() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in MANUAL)
    text = re.sub(r"(?s)## Types.*?\n## ", "", text)
    described = set(re.findall(r"^\| `(\w+)` \|", text, re.MULTILINE))
    records = (FileOptions, HttpOptions, GrpcOptions, SqlOptions, StatementOptions, S3Options, KubernetesOptions)
    options = {name for record in records for name in record.__struct_fields__}
    assert options | set(LIMITS) <= described
    assert described - options - set(LIMITS) == PARAMETERS | FENCES, "the parameters, and nothing that does not exist"
