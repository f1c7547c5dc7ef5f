"""What the manual of the last release offers still exists, unless the changelog names it.

`python tests/released/test_surface.py` prints the record for the code that runs it. Run it as `records.py` says. Only
the last release has this record. `tests/architecture/test_proto.py` checks the API.
"""

import inspect
import json
import re
from annotationlib import Format
from importlib import import_module
from pathlib import Path

import typer.main

import garbagetruck
from garbagetruck.cli.app import app
from tests.cluster_fixtures.releases import NEWEST, ROOT

MODULES = (
    "garbagetruck",
    "garbagetruck.client",
    "garbagetruck.client.errors",
    "garbagetruck.cluster.handlers.interface",
    "garbagetruck.testing",
    "garbagetruck.testing.conformance",
)
SERVICES = ("access", "cleanups", "namespaces", "resources", "sessions", "snapshots")


def test_released_names_exist_or_are_in_the_changelog():
    released = json.loads(Path(__file__).with_name(NEWEST).joinpath("surface.json").read_text())
    # The steps for older versions name much that still exists.
    news, heading, _ = (ROOT / "CHANGELOG.md").read_text().partition("\n### Upgrading from a version before")
    assert heading
    today, excused = surface(), set(re.findall(r"[\w-]+", news)) | set(re.findall(r"[\w.]*\w", news))
    # An owner that has gone is itself one of the names of another.
    gone = {owner: set(names.split()) - today[owner] - excused for owner, names in released.items() if owner in today}
    assert {owner: names for owner, names in gone.items() if names} == {}, "give the upgrade step in CHANGELOG.md"


def surface():
    """The names that each owner has: a command's flags, a module's exports, a function's parameters, and so on."""
    return {
        **dict(commands(typer.main.get_command(app), "$ garbagetruck")),
        "settings": set(re.findall(r"(?m)^\| `([a-z_.]+)` \|", page("configuration"))),
        "metrics": set(re.findall(r"`(garbagetruck_[a-z0-9_]+)`", page("metrics"))),
        **dict(json_fields()),
        **dict(python_names()),
    }


def page(name):
    """Other tests check that these pages agree with the code."""
    return (ROOT / f"docs/reference/{name}.md").read_text()


def commands(command, line):
    below = list(getattr(command, "commands", ()))
    flags = {flag for each in command.params for flag in (*each.opts, *each.secondary_opts) if flag.startswith("-")}
    yield line, {*below, *flags}
    for name in below:
        yield from commands(command.commands[name], f"{line} {name}")


def json_fields():
    examples = re.findall(r"(?s)<!-- shape: (.+?) -->\n```json\n(.+?)```", page("json"))
    yield "JSON", {line.split()[0] for line, _ in examples}
    for line, example in examples:
        yield f"JSON of {line}", set(re.findall(r'"(\w+)":', example))


def python_names():
    for path in MODULES:
        module = import_module(path)
        names = {name for name in public(getattr(module, "__all__", dir(module))) if is_ours(getattr(module, name))}
        yield path, names
        for name in names:
            if inspect.isclass(value := getattr(module, name)):
                yield from members(f"{path}.{name}", value)
                value = value.__init__
            yield from parameters(f"{path}.{name}", value)
    for truck in (garbagetruck.connect(), garbagetruck.connect_sync()):  # neither is opened
        for name in SERVICES:
            yield from members(f"garbagetruck.{type(truck).__name__}.{name}", type(getattr(truck, name)))


def members(path, kind):
    names = public(dir(kind)).difference(*(dir(base) for base in kind.__mro__ if not is_ours(base)))
    yield path, names
    for name in names:
        yield from parameters(f"{path}.{name}", getattr(kind, name))


def parameters(path, value):
    if inspect.isfunction(value) or inspect.ismethod(value):
        signature = inspect.signature(value, annotation_format=Format.FORWARDREF)
        yield f"{path}()", public(signature.parameters) - {"self"}


def is_ours(value):
    """A constant has no module, and counts."""
    return not inspect.ismodule(value) and getattr(value, "__module__", "garbagetruck").startswith("garbagetruck")


def public(names):
    return {name for name in names if not name.startswith("_")}


def documented(offered):
    """Without the Python names that no code in the manual shows. It leaves parameters and errors to `help`."""
    pages = [each for each in ROOT.glob("docs/**/*.md") if "decisions" not in each.parts]
    snippets = [found for each in pages for found in re.findall(r"(?s)```python.+?```|`[^`\n]+`", each.read_text())]
    code = "\n".join([*snippets, *(each.read_text() for each in ROOT.glob("docs/**/*.py"))])
    shown = {*re.findall(r"\w+", code), *garbagetruck.__all__}
    for owner, names in offered.items():
        first, *parts = owner.removesuffix("()").split(".")
        if first != "garbagetruck" or not parts:
            yield owner, names
        elif owner == "garbagetruck.client.errors":
            yield owner, {name for name in names if name[0].isupper() and not name.isupper()}
        elif not shown.issuperset(parts) or (parts[0] == "client" and set(parts) & set(garbagetruck.__all__)):
            continue
        elif not owner.endswith("()"):
            yield owner, names & shown
        elif parts[-1].islower() or re.search(rf"\b{parts[-1]}\(", code):
            yield owner, names


if __name__ == "__main__":
    record = {owner: " ".join(sorted(names)) for owner, names in documented(surface()) if names}
    print(json.dumps(record, indent=1, sort_keys=True))
