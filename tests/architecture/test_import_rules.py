"""What may be imported where. The contracts of `importlinter.toml` forbid; here is what they cannot express."""

import ast
import sys
from functools import cache
from graphlib import CycleError, TopologicalSorter
from importlib.metadata import packages_distributions
from pathlib import Path

import grimp
import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.architecture.checkout import PRODUCT_FOLDERS, handwritten_modules, project_table, statements, syntax_of

MACHINE_MAY_IMPORT = frozenset(
    {
        # Pure parts of the standard library: no clock, no randomness, no I/O, no threads.
        "abc",
        "array",
        "base64",
        "binascii",
        "bisect",
        "collections",
        "dataclasses",
        "enum",
        "functools",
        "hashlib",
        "heapq",
        "itertools",
        "math",
        "operator",
        "re",
        "string",
        "struct",
        "unicodedata",
        "types",
        "typing",
        # The codec and the digest: functions of their arguments.
        "isal",
        "msgspec",
        "xxhash",
        # Ourselves.
        "garbagetruck",
    }
)


@cache
def import_graph() -> grimp.ImportGraph:
    return grimp.build_graph("garbagetruck", include_external_packages=True, cache_dir=None)


def imported_names(path: Path) -> set[str]:
    """Top-level names that a file imports, wherever in the file it does."""
    names = set()
    for node in statements(syntax_of(path)):
        match node:
            case ast.Import(names=aliases):
                names |= {alias.name.split(".")[0] for alias in aliases}
            case ast.ImportFrom(module=str(module), level=0):
                names.add(module.split(".")[0])
            case _:
                pass
    return names


def test_machine_imports_only_pure_modules() -> None:
    impure = {
        str(path): sorted(imported_names(path) - MACHINE_MAY_IMPORT)
        for path in handwritten_modules()
        if path.is_relative_to("cluster/machine") and imported_names(path) - MACHINE_MAY_IMPORT
    }
    assert impure == {}


def test_machine_imports_only_pure_project_code() -> None:
    graph = import_graph()
    inside = {"garbagetruck.cluster.machine", *graph.find_descendants("garbagetruck.cluster.machine")}
    pure = {
        f"garbagetruck.base.{each}"
        for each in (
            "durations",
            "kinds",
            "namespace_settings",
            "plurals",
            "roots",
            "targets",
            "units",
            "waits",
            "wording",
        )
    }
    outside = {
        (importer, imported)
        for importer in inside
        for imported in graph.find_modules_directly_imported_by(importer)
        if imported.split(".")[0] == "garbagetruck" and imported not in inside | pure
    }
    assert outside == set()


def test_imports_have_no_cycle():
    """Imports inside functions and for type checkers count, too."""
    graph = import_graph()
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        pytest.fail(f"these imports form a cycle: {' -> '.join(reversed(error.args[1]))}")


def test_nothing_is_imported_without_its_prefix() -> None:
    banned = {*PRODUCT_FOLDERS, "proto"}
    found = {str(path): sorted(imported_names(path) & banned) for path in handwritten_modules()}
    assert {path: names for path, names in found.items() if names} == {}


def test_only_machine_and_gate_ask_for_features():
    """The contract `levels` forbids the import. A machine offers its features without one."""
    found = [
        f"{path}:{node.lineno}"
        for path in handwritten_modules()
        if path.parts[0] in PRODUCT_FOLDERS and not path.is_relative_to("cluster/machine")
        for node in ast.walk(syntax_of(path))
        if isinstance(node, ast.Attribute) and node.attr == "features"
    ]
    assert found == []


def test_no_module_imports_a_test_module() -> None:
    def dotted_names(node: ast.AST) -> list[str]:
        match node:
            case ast.Import(names=aliases):
                return [alias.name for alias in aliases]
            case ast.ImportFrom(module=str(module), names=aliases):
                return [f"{module}.{alias.name}" for alias in aliases]
            case _:
                return []

    found = [
        f"{path}:{node.lineno} {name}"
        for path in handwritten_modules()
        for node in statements(syntax_of(path))
        for name in dotted_names(node)
        if name.startswith("tests.") and ".test_" in name
    ]
    assert found == [], "move what tests share to tests/support, or to a module beside them that has no tests"


def test_every_imported_package_is_declared() -> None:
    project = project_table()["project"]
    lines = [*project["dependencies"], *(line for extra in project["optional-dependencies"].values() for line in extra)]
    declared = {canonicalize_name(Requirement(line).name) for line in lines}
    providers = packages_distributions()
    undeclared = {}
    for path in handwritten_modules():
        if path.parts[0] not in PRODUCT_FOLDERS:
            continue
        foreign = imported_names(path) - sys.stdlib_module_names - {"garbagetruck"}
        for name in foreign:
            if not declared & {canonicalize_name(provider) for provider in providers.get(name, [name])}:
                undeclared[f"{path}: {name}"] = providers.get(name)
    only_under_pytest = ["testing/conformance/rules.py: pytest", "testing/fixtures.py: pytest"]
    assert sorted(undeclared) == only_under_pytest
