"""Each folder of the machine's rules is used only through the entry points on its first page."""

import ast
from collections import Counter
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest

from garbagetruck.cluster.machine.reads import Queries
from tests.architecture.checkout import PRODUCT_FOLDERS, ROOT, handwritten_modules, syntax_of

MACHINE = Path("cluster/machine")
VOCABULARY = (MACHINE / "records", MACHINE / "state")
FOLDERS = sorted(
    path.parent
    for path in handwritten_modules()
    if path.name == "__init__.py"
    and path.parent.parent.is_relative_to(MACHINE)
    and not any(map(path.is_relative_to, VOCABULARY))
)
each_folder = pytest.mark.parametrize("folder", FOLDERS, ids=lambda folder: folder.name)


def package_of(folder):
    return ".".join(("garbagetruck", *folder.parts))


@cache
def dotted_names_in(path):
    """What a module imports by `from`, and the attributes that it reads of those imports."""
    nodes = list(ast.walk(syntax_of(path)))
    imported = {
        each.asname or each.name: f"{node.module}.{each.name}"
        for node in nodes
        if isinstance(node, ast.ImportFrom) and node.module.startswith(package_of(MACHINE))
        for each in node.names
    }
    attributes = {
        f"{imported[node.value.id]}.{node.attr}"
        for node in nodes
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") in imported
    }
    return {*imported.values(), *attributes}


def names_used_from_outside(folder):
    """Mutants are left out, because they replace what lies behind an entry point."""
    prefix = f"{package_of(folder)}."
    users = (
        path
        for path in handwritten_modules()
        if path.parts[0] in PRODUCT_FOLDERS and not path.is_relative_to(folder) and path.parts[1] != "mutants"
    )
    found = (name for path in users for name in dotted_names_in(path) if name.startswith(prefix))
    inner_folders = {each.name for each in FOLDERS if each.parent == folder}
    return {name.removeprefix(prefix).partition(".")[0] for name in found} - inner_folders


def test_the_folders_are_found():
    assert {"leasing", "holders", "brakes", "cleaning"} <= {each.name for each in FOLDERS}


@each_folder
def test_others_use_exactly_the_entry_points(folder):
    assert names_used_from_outside(folder) == set(import_module(package_of(folder)).__all__)


@each_folder
def test_first_page_names_every_file(folder):
    page = import_module(package_of(folder)).__doc__
    files = [each.stem for each in (ROOT / folder).glob("[a-z]*.py")]
    assert [each for each in files if f"`{each}`" not in page and f"{each}.py`" not in page] == []


def test_no_query_hides_another():
    names = Counter(name for each in Queries.__bases__ for name in vars(each) if not name.startswith("__"))
    assert len(names) > 100
    assert [name for name, count in names.items() if count > 1] == []


def test_architecture_names_every_part_of_the_machine():
    page = (ROOT / "ARCHITECTURE.md").read_text()
    parts = {path.parts[2] for path in handwritten_modules() if path.is_relative_to(MACHINE)} - {"__init__.py"}
    assert [each for each in sorted(parts) if f"`{each}`" not in page] == []
