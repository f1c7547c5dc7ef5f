"""What docs/operations/handlers.md and the examples' READMEs show is what the handlers take."""

import json
import re
import tomllib
from pathlib import Path

import msgspec
import pytest

from garbagetruck.cli.arguments.cleanups import read_cleanups
from garbagetruck.cluster.cleanup.registry import YIELDING_KINDS, HandlerFactory, build_registry
from garbagetruck.cluster.cleanup.workers.handler import WorkerOptions
from garbagetruck.cluster.config.tables import LIMITS, parse_handler
from garbagetruck.cluster.handlers.azure.options import AzureOptions
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import FileOptions
from garbagetruck.cluster.handlers.grpc import GrpcOptions
from garbagetruck.cluster.handlers.http import HttpOptions
from garbagetruck.cluster.handlers.kubernetes.options import KubernetesOptions
from garbagetruck.cluster.handlers.s3.options import S3Options
from garbagetruck.cluster.handlers.sql.options import SqlOptions, StatementOptions
from tests.integration.cleanup.manual import MANUAL, ROOT, blocks
from tests.unit.cleanup.fakes import ProbeHandler

PAGES = (
    *(page for page in MANUAL if page.name != "plug-ins.md"),  # its configuration stands with its example
    ROOT / "docs/guides/confirm.md",
    ROOT / "docs/manual/uploads.md",
    ROOT / "docs" / "examples" / "handlers" / "README.md",
    ROOT / "docs" / "examples" / "services" / "README.md",
)
OPTIONS = {
    "reference/handlers/azure.md": [AzureOptions],
    "reference/handlers/file.md": [FileOptions],
    "reference/handlers/grpc.md": [GrpcOptions],
    "reference/handlers/http.md": [HttpOptions],
    "reference/handlers/kubernetes.md": [KubernetesOptions],
    "reference/handlers/s3.md": [S3Options],
    "reference/handlers/sql.md": [SqlOptions, StatementOptions],
    "guides/workers.md": [WorkerOptions],
}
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
def test_documented_configs_and_cleanups_are_valid(page: Path) -> None:
    shown = blocks(page, "toml")
    assert shown
    given = re.findall(r"--cleanup '?([^'\s]+)", page.read_text(encoding="utf-8")) if page in MANUAL else []
    cleanups = [cleanup for each in given for cleanup in read_cleanups(each)]
    for block in shown:
        tables = with_secrets("", tomllib.loads(block)["handlers"])
        assert isinstance(tables, dict)
        settings = [parse_handler(name, table) for name, table in tables.items()]
        registry = build_registry(settings, run_blocking=run_directly, find_factory=find_stand_in)
        for cleanup in [each for each in cleanups if each.handler in tables]:
            assert registry.canonical_target(cleanup.handler, cleanup.parameters)
            cleanups.remove(cleanup)
    assert not cleanups


def test_i21_no_page_or_example_recommends_the_fence_that_destroys_versions() -> None:
    folders = ("docs", "examples", "deploy")
    files = [ROOT / "README.md", *(each for name in folders for each in (ROOT / name).rglob("*"))]
    texts = [each for each in files if each.suffix in {".md", ".toml", ".yaml", ".yml", ".py", ".js"}]
    own = [each for each in texts if "node_modules" not in each.parts]
    assert ROOT / "examples/photos/handlers.toml" in own
    assert [each for each in own if re.search(r"""fence\W{1,6}version["']""", each.read_text("utf-8"))] == []


def table_rows(page: str, first_column: str) -> dict[str, str]:
    """The second column of each row, by name, of the page's tables that begin with this column."""
    tables = re.findall(rf"(?m)^\| {first_column} \|.*\n((?:\|.*\n)+)", (ROOT / "docs" / page).read_text("utf-8"))
    return dict(re.findall(r"(?m)^\| `(\w+)` \| ([^|]*) \|", "".join(tables)))


@pytest.mark.parametrize("page", OPTIONS)
def test_option_tables_match_the_code(page: str) -> None:
    shown = table_rows(page, "option")
    fields = [field for record in OPTIONS[page] for field in msgspec.structs.fields(record)]
    assert shown.keys() == {field.name for field in fields}
    for field in fields:
        if field.required:
            assert shown[field.name] == "required", field.name
        elif isinstance(field.default, int | str) and field.default != "":
            assert shown[field.name] == f"`{json.dumps(field.default)}`".replace('"', ""), field.name
        else:
            assert "`" not in shown[field.name], f"{field.name} has no literal default"


def test_limits_table_matches_the_code() -> None:
    shown = table_rows("operations/handlers.md", "limit")
    assert shown.keys() == LIMITS.keys()
    assert [name for name, limit in LIMITS.items() if limit.bounds not in {"", shown[name]}] == []
