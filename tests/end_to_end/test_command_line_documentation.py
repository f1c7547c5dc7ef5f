"""Runs the manual's examples of the command line, and a tour of the other commands, on a cluster of three nodes."""

import json
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from garbagetruck.cli.commands.config import EXAMPLE
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster, steady_cluster
from tests.cluster_fixtures.pages import Reader, blocks
from tests.cluster_fixtures.prepared import prepare

PAGES = ("docs/reference/cli.md", "docs/reference/listings.md", "docs/guides/scripts.md")
BLOCKS = [each for page in (*PAGES, "tests/end_to_end/command_line_tour.md") for each in blocks(page)]
ADDRESS = re.compile(r"127\.0\.0\.1:\d+")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    folder = tmp_path_factory.mktemp("documented") / "cluster"
    with steady_cluster(folder, storage=folder / "storage") as local:
        prepare(local, dead_letters=("reports/7", "reports/8", "reports/9"), sessions=("indexer-1", "indexer-2"))
        Line(local)("namespace set --no-brake --yes")  # the examples' leases expire together
        yield local


@pytest.fixture(scope="module")
def reader(cluster, tmp_path_factory):
    """The members that the examples make up get ports that this test holds, since something dials them."""
    made = Reader.of(cluster, tmp_path_factory.mktemp("reader"))
    made.variables["GARBAGETRUCK_ENDPOINTS"] = cluster.nodes["n1"].api  # with several, a slow call is repeated
    with ExitStack() as stack:

        def closed_address():
            bound = stack.enter_context(socket.socket())
            bound.bind(("127.0.0.1", 0))
            return f"127.0.0.1:{bound.getsockname()[1]}"

        typed = " ".join(command for block in BLOCKS for command in block.commands)
        made.replace = {each: closed_address() for each in ADDRESS.findall(typed)} | made.replace
        edits = "".join(f" -e s/{each}/{closed_address()}/" for each in ADDRESS.findall(EXAMPLE))
        made.replace["config example >"] = f"config example | sed{edits} >"
        yield made


@pytest.mark.long
@pytest.mark.parametrize("block", BLOCKS, ids=lambda each: each.heading)
def test_examples_exit_with_documented_codes(block, reader):
    reader.run(*block.commands)


# -- The JSON of docs/reference/json.md --------------------------------------------------------------------------------

SHAPE = re.compile(r"<!-- shape: ([a-z ]+) -->\n```json\n(.*?)```", re.DOTALL)
SHAPES = {name: json.loads(text) for name, text in SHAPE.findall((ROOT / "docs/reference/json.md").read_text())}
assert SHAPES


def keys(value: Any) -> Any:
    """An object's keys, and theirs; what varies (labels, parameters, notices) or absent has none."""
    if isinstance(value, dict):
        return {
            key: keys(each)
            for key, each in value.items()
            if key not in {"labels", "parameters", "held_back", "finds_nothing", "overdue", "warning_advice"}
        }
    if isinstance(value, list) and value:
        return keys(value[0])
    return None


@pytest.mark.long
@pytest.mark.parametrize("name", SHAPES)
def test_json_output_has_documented_fields(name: str, cluster: LocalCluster) -> None:
    run = Line(cluster)
    lease_id = run.name("lease acquire shapes --ttl 1h --cleanup file:path=shapes")
    session_id = run.name("session list --holder indexer-2")
    subject = {
        "lease get": [lease_id],
        "session get": [session_id],
        "resource get": ["shapes"],
        "cleanup get": ["reports/9"],
        "namespace get": ["default"],
        "status": [],
    }[name]
    shown = json.loads(run.healthy("-o", "json")) if name == "status" else run.json(name, *subject)
    shown.pop("leases" if name == "resource get" else "", None)
    documented = {key: value for key, value in SHAPES[name].items() if (name, key) != ("resource get", "leases")}
    assert keys(shown) == keys(documented)
