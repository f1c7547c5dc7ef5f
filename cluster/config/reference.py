"""Generates docs/reference/configuration.md from the settings, so that it cannot disagree with the code."""

import ast
import inspect
import re
from collections.abc import Iterator
from dataclasses import MISSING, fields
from functools import cache
from itertools import groupby, pairwise

from garbagetruck.base import reading
from garbagetruck.cluster.config.loading import Leaf, list_settings
from garbagetruck.cluster.config.settings import NodeSettings

_SECTIONS = {each.name: each.type for each in fields(NodeSettings) if isinstance(each.type, type)}

_PREAMBLE = """\
# Configuration

<!-- Made by tools/generate_reference.py from cluster/config; a test keeps it fresh. -->

A node reads its settings from a TOML file. Generate an example file, edit it, and check it:

```console
$ garbagetruck config example > n1.toml
$ garbagetruck config check --config n1.toml
$ garbagetruck config show --config n1.toml --origin   # every value, and where it came from
```

Only `cluster.id`, `cluster.members`, `node.id` and `node.data_dir` are required. `config check` lists every problem at
once. It also tries to connect to the storage, to the stores in which handlers delete, and to the other nodes. It
changes nothing there.

A node refuses to start if a setting asks in vain for a backup or for grants, as `storage.password_file` does without
`storage.dsn`. Any other setting that has no effect gets a warning from `config check`, in the node's log, and in
`status`. The node still starts, the cluster counts as healthy, and no exit code changes:

```text
Warning: storage.folder: has no effect, because storage.kind is postgres, so the backup goes to storage.dsn; remove it
```

So does a handler's option, and a grant that names a handler or a namespace which does not exist. Only a running node
knows the namespaces.

You can also give a setting as an environment variable or a flag. For example, `heartbeat = "50ms"` under `[raft]` can
be written as `GARBAGETRUCK_RAFT_HEARTBEAT=50ms` or `--raft-heartbeat 50ms`. A flag overrides a variable, and a variable
overrides the file.

- Durations have a unit: `1500ms`, `30s`, `5m`, `2h`, `7d`, `2w`.
- In a variable or a flag, write lists and tables as JSON.
- A variable with [quotes or spaces](python.md#connecting) around its value is refused. Those around a handler's secret
  count as a part of it, with a warning.
- A relative path starts at the folder of the configuration file. In a handler's options, paths must be absolute.
- Give a handler's secret as `{ file = "/run/secrets/NAME" }` or `{ env = "NAME" }`. It never appears in output or logs.
- A running node reloads handlers, grants and certificates when their files change. If you change any other setting, the
  node logs `settings_not_taken`, and uses the old value until you restart it.
- Quotas, graces, brakes and retries are not set here, but for each [namespace](../operations/namespaces.md).
"""

_FILES = f"""\
## Files and limits

Save text files as UTF-8. They may have a byte order mark, and Unix or Windows line ends. UTF-16, which `>` writes in
Windows PowerShell 5, is refused, and so is Windows-1252.

| file | limit |
|---|---|
| configuration, handlers, grants | {reading.TOML_BYTES_MAX >> 20} MiB |
| certificates, keys, a kubeconfig | {reading.PEM_BYTES_MAX >> 20} MiB |
| tokens, passwords, other secrets | {reading.SECRET_BYTES_MAX >> 10} KiB |
| tables and lists in TOML or JSON | nested up to {reading.DEPTH_MAX} deep |
| the input of `resource import` | 1,000,000 entries of up to 1 MiB each, and 2 GiB in all |

If there is no writable temporary folder, an import takes up to 256 MiB of input.

You can pass a pipe in place of a file, as in `--token-file <(pass show truck)`. A named pipe is refused if no program
opens it for writing within {reading.WRITER_WAIT_MS} ms. Only `resource import` waits longer. A node's certificates and keys
must be files.
"""


def render_reference() -> str:
    """Return the text of docs/reference/configuration.md."""
    return "\n".join([_PREAMBLE, *_render_sections(), _FILES])


def _render_sections() -> Iterator[str]:
    """Yield the Markdown lines for each section of the configuration: a heading, and a table of its settings."""
    for name, section_leaves in groupby(list_settings(), lambda leaf: leaf.path[0]):
        yield f"## `{name}`\n"
        if name in _SECTIONS:
            yield f"{_to_markdown(_SECTIONS[name].__doc__ or '')}\n"
        yield "| key | takes | default | meaning |\n|---|---|---|---|"
        for leaf in section_leaves:
            takes = ": ".join(filter(None, [leaf.kind.takes, leaf.kind.bounds]))
            yield f"| `{leaf.key}` | {takes} | {_format_default(leaf)} | {_describe_setting(leaf)} |"
        yield ""


def _describe_setting(leaf: Leaf) -> str:
    """Return a setting's description for the reference, which is the docstring of its field."""
    return _to_markdown(_field_docstrings(_SECTIONS.get(leaf.path[0], NodeSettings))[leaf.path[-1]])


def _to_markdown(docstring: str) -> str:
    """Convert a docstring to one line of Markdown, in which paths such as docs/x/y.md become links."""
    return re.sub(r"docs/(\w+/([\w-]+)\.md)", r"[\2](../\1)", " ".join(docstring.split()))


@cache
def _field_docstrings(section: type) -> dict[str, str]:
    """Return the docstring of each field in a section. They are parsed from the source, as Python discards them."""
    (definition,) = ast.parse(inspect.getsource(section)).body
    return {
        ast.unparse(field.target): ast.literal_eval(following.value)
        for field, following in pairwise(ast.iter_child_nodes(definition))
        if isinstance(field, ast.AnnAssign) and isinstance(following, ast.Expr)
    }


def _format_default(leaf: Leaf) -> str:
    if leaf.default is MISSING:
        return "required"
    if leaf.default is None:
        return "not set"
    unquoted = leaf.kind.show(leaf.default).strip('"')
    return f"`{unquoted}`"
