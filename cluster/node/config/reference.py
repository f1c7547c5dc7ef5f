"""Generates the example file and docs/configuration.md from the settings, so that they cannot disagree with the code.

The example file loads without changes.
"""

import ast
import inspect
import textwrap
from collections.abc import Iterator
from dataclasses import MISSING, fields
from functools import cache
from itertools import groupby, pairwise

from garbagetruck.cluster.node.config.loading import Leaf, leaves
from garbagetruck.cluster.node.config.settings import NodeSettings

_SECTIONS = {each.name: each.type for each in fields(NodeSettings) if isinstance(each.type, type)}
_EXAMPLES = {"cluster.id": "production", "node.id": "n1", "node.data_dir": "/var/lib/garbagetruck"}
"""Values for the settings that have no default."""
_PLACEHOLDERS = {"address": "ADDRESS", "path": "PATH", "size": "SIZE"}

_EXAMPLE_MEMBER = """\
[[cluster.members]]
id = "n{0}"
api = "127.0.0.1:710{0}"
http = "127.0.0.1:720{0}"
raft = "127.0.0.1:730{0}"
peer = "127.0.0.1:750{0}"
"""

_EXAMPLE_HANDLERS = """\
[handlers.file]
roots = ["/srv/files"]
"""

_PREAMBLE = """\
# Configuration

<!-- Made by tools/generate_reference.py from cluster/node/config/settings.py; a test keeps it fresh. -->

A node reads a TOML file (`serve --config FILE`), then the environment, then flags. A flag beats a variable, a variable
beats the file, the file beats the default; `garbagetruck config show --origin` shows where each value came from, and
`garbagetruck config check` says everything that is wrong at once. An unknown key is refused.

A running node takes changes of the [handlers](handlers.md#changing-handlers) in its files. Every other key needs a
restart, and the node logs `settings_not_taken` when one differs.

`config check` connects to the storage, to what the handlers clean, and to the other members, and changes nothing. A
member that does not answer is a note and no error, since a cluster is checked before it runs.

The variable of a key is its name in capitals behind `GARBAGETRUCK_`, with `_` for `.`: `raft.heartbeat` is
`GARBAGETRUCK_RAFT_HEARTBEAT`. Its flag is `--raft-heartbeat`. Members and handlers are written as JSON there. Durations
carry their unit: `1500ms`, `30s`, `5m`, `2h`, `7d`. A relative path in a file starts at that file's folder.

Keep secrets out of the configuration: wherever a handler's option needs one, write `{ file = "/run/secrets/NAME" }`
or `{ env = "NAME" }`. They are shown nowhere.

What all nodes decide by (namespaces' limits, the brake, retries, bounds of a TTL) is not configured here: it is part of
the replicated state, and changed with `garbagetruck namespace set`.
`cluster.initial_grace_min` only gives a new cluster its first value.
"""


def render_example() -> str:
    """A complete configuration file with every default, ready to be edited."""
    parts = ["# A node of a GarbageTruck cluster. docs/configuration.md describes each key.", ""]
    section = ""
    for leaf in leaves():
        head, _, last = leaf.key.rpartition(".")
        if head != section and head:
            section = head
            parts += [f"[{section}]"]
        parts += textwrap.wrap(_meaning(leaf), 118, initial_indent="# ", subsequent_indent="# ")
        if leaf.key == "cluster.members":
            parts += ["", *map(_EXAMPLE_MEMBER.format, (1, 2, 3))]
        elif leaf.key == "handlers":
            parts += [_EXAMPLE_HANDLERS]
        elif leaf.default is MISSING:
            parts += [f'{last} = "{_EXAMPLES[leaf.key]}"', ""]
        elif leaf.default is None:
            parts += [f'# {last} = "{_PLACEHOLDERS[leaf.kind.takes]}"', ""]
        else:
            parts += [f"# {last} = {leaf.kind.show(leaf.default)}", ""]
    return "\n".join(parts)


def render_reference() -> str:
    """docs/configuration.md."""
    return "\n".join([_PREAMBLE, *_sections(), "## Example", "", "```toml", render_example().rstrip(), "```", ""])


def _sections() -> Iterator[str]:
    for name, its_leaves in groupby(leaves(), lambda leaf: leaf.path[0]):
        yield f"## `{name}`\n"
        if name in _SECTIONS:
            yield f"{_SECTIONS[name].__doc__}\n"
        yield "| key | takes | default | bounds | meaning |\n|---|---|---|---|---|"
        for leaf in its_leaves:
            yield f"| `{leaf.key}` | {leaf.kind.takes} | {_default(leaf)} | {leaf.kind.bounds} | {_meaning(leaf)} |"
        yield ""


def _meaning(leaf: Leaf) -> str:
    return " ".join(_field_docstrings(_SECTIONS.get(leaf.path[0], NodeSettings))[leaf.path[-1]].split())


@cache
def _field_docstrings(section: type) -> dict[str, str]:
    """Python does not keep the docstrings of fields, so they are read from the source."""
    (definition,) = ast.parse(inspect.getsource(section)).body
    return {
        ast.unparse(field.target): ast.literal_eval(following.value)
        for field, following in pairwise(ast.iter_child_nodes(definition))
        if isinstance(field, ast.AnnAssign) and isinstance(following, ast.Expr)
    }


def _default(leaf: Leaf) -> str:
    if leaf.default is MISSING:
        return "required"
    return "not set" if leaf.default is None else f"`{leaf.kind.show(leaf.default).strip(chr(34))}`"
