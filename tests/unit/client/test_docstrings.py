"""The public API explains itself, both in `help()` and in an editor, which reads the source without running it."""

import ast
import inspect
import re
from itertools import pairwise
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck import AsyncTemporary, Session, SyncSession, SyncTruck, Temporary, Truck, client, testing
from garbagetruck.client import shared, sync
from garbagetruck.client.temporary import functions

CALL_GROUPS = ("sessions", "resources", "cleanups", "namespaces", "snapshots", "access")
BLOCK_METHODS = ("keep", "keep_as", "hand_over", "end_ticket")
MAIN_ENTRY_POINTS = [
    garbagetruck.connect,
    garbagetruck.connect_sync,
    garbagetruck.temp_dir,
    garbagetruck.temp_file,
    garbagetruck.use,
    garbagetruck.erase,
    Truck.erase,
    SyncTruck.erase,
    *(getattr(kind, name) for kind in (Temporary, AsyncTemporary) for name in BLOCK_METHODS),
    Truck.acquire,
    Truck.renew,
    Truck.release,
    Truck.session,
    Truck.work,
    Truck.watch,
    Session.acquire,
    Session.lease,
    Session.release,
    SyncTruck.renew,
    SyncTruck.release,
    testing.Cluster,
    testing.Cluster.advance,
    testing.Cluster.advance_async,
    testing.Cluster.crash,
    testing.Cluster.handle,
]


def public_objects():
    """Return what the three packages export, and the classes that users reach only through those exports."""
    exported = [getattr(module, name) for module in (garbagetruck, client, testing) for name in module.__all__]
    groups = [getattr(truck, name) for truck in (Truck, SyncTruck) for name in CALL_GROUPS]
    return {*exported, *groups, sync.SyncListing, sync.SyncLost, sync.SyncSessionContext}


def public_methods(kind):
    """Yield the name and value of each public method and property that the class has from this project."""
    for base in kind.__mro__:
        if base.__module__.startswith("garbagetruck"):
            for name, member in vars(base).items():
                if not name.startswith("_") and (inspect.isroutine(member) or isinstance(member, property)):
                    yield f"{base.__name__}.{name}", member


def undocumented_parameters(docstring, parameters):
    return [name for name in parameters if name != "self" and not re.search(rf"(?m)^ +\**{name}:", docstring)]


def syntax_of(module, class_name=None):
    tree = ast.parse(Path(module.__file__).read_text(encoding="utf-8"))
    if class_name is None:
        return tree
    return next(each for each in tree.body if isinstance(each, ast.ClassDef) and each.name == class_name)


def definitions_in(scope):
    return {each.name: each for each in scope.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)}


def declarations_in(scope):
    """Return the functions under `if TYPE_CHECKING`, which editors see instead of the real ones."""
    (branch,) = (each for each in scope.body if isinstance(each, ast.If) and ast.unparse(each.test) == "TYPE_CHECKING")
    return definitions_in(branch)


def parameters_of(function):
    return ast.unparse(function.args).removeprefix("self, ")


def test_every_public_function_and_method_has_a_docstring():
    missing = set()
    for each in public_objects():
        if inspect.isroutine(each) and not each.__doc__:
            missing.add(each.__name__)
        if inspect.isclass(each):
            missing |= {name for name, member in public_methods(each) if not member.__doc__}
    assert sorted(missing) == []


@pytest.mark.parametrize("function", MAIN_ENTRY_POINTS, ids=lambda function: function.__qualname__)
def test_main_entry_point_documents_every_parameter(function):
    assert undocumented_parameters(inspect.getdoc(function), inspect.signature(function).parameters) == []


@pytest.mark.parametrize("name", ["temp_dir", "temp_file", "use"])
def test_declaration_of_a_module_function_equals_the_real_method(name):
    declared = declarations_in(syntax_of(shared))[name]
    real = definitions_in(syntax_of(functions, "TemporaryCalls"))[name]
    assert parameters_of(declared) == parameters_of(real)
    assert ast.get_docstring(declared) == ast.get_docstring(real)


@pytest.mark.parametrize(("kind", "asynchronous"), [(SyncTruck, Truck), (SyncSession, Session)])
def test_declaration_of_a_synchronous_method_has_the_real_parameters(kind, asynchronous):
    for name, declared in declarations_in(syntax_of(sync, kind.__name__)).items():
        method = getattr(asynchronous, name)
        real = definitions_in(syntax_of(inspect.getmodule(method), method.__qualname__.partition(".")[0]))[name]
        assert parameters_of(declared) == parameters_of(real)
        assert undocumented_parameters(ast.get_docstring(declared), inspect.signature(method).parameters) == []


@pytest.mark.parametrize("name", BLOCK_METHODS)
def test_block_method_has_the_same_text_under_async_with(name):
    synchronous = inspect.getdoc(getattr(Temporary, name))
    asynchronous = inspect.getdoc(getattr(AsyncTemporary, name))
    assert asynchronous.partition("Example:")[0] == synchronous.partition("Example:")[0]


def test_every_derived_synchronous_method_has_a_summary():
    missing = []
    for kind in syntax_of(sync).body:
        if isinstance(kind, ast.ClassDef):
            for statement, following in pairwise([*kind.body, None]):
                if isinstance(statement, ast.Assign) and not isinstance(following, ast.Expr):
                    missing.append(f"{kind.name}.{statement.targets[0].id}")
    assert missing == []
