"""Only `cluster/node/compose.py` builds a node's parts, so the simulator runs the node that a process runs."""

import ast
import dataclasses
import inspect
import re
from pathlib import Path

from garbagetruck.cluster.node import compose
from garbagetruck.cluster.node.world import Clocks, Threads, World
from tests.architecture.checkout import ROOT, handwritten_modules, syntax_of

ROOT_MODULE = Path("cluster/node/compose.py")

SHARED = {
    "Access",
    "ApiLimits",
    "BackgroundProposal",
    "DataFolder",
    "ExecutorSettings",
    "Folder",
    "Identity",
    "MemberAddresses",
    "Mode",
    "NodeStatus",
    "RaftMember",
    "Snapshots",
}
"""Values and tools that other code builds, too. Every other class that the root calls is a part."""

OWN_STATE = {"Backend.batches", "Backend.last_heard"}
"""Fields of a part that are its own state, and no collaborators."""


def called_by_the_root():
    """Each call of a part's class, with that class."""
    for node in ast.walk(syntax_of(ROOT_MODULE)):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id not in SHARED:
            called = vars(compose).get(node.func.id)
            if inspect.isclass(called):
                yield node, called


PARTS = {f"{part.__module__}.{part.__name__}" for _, part in called_by_the_root()}


def parts_built_in(syntax):
    """The parts that a module imports and then calls, binds with `partial` or subclasses."""
    imported, used = {}, []
    for node in ast.walk(syntax):
        match node:
            case ast.ImportFrom(module=module, names=names):
                imported |= {each.asname or each.name: f"{module}.{each.name}" for each in names}
            case ast.Import(names=names):
                imported |= {each.asname: each.name for each in names if each.asname}
            case ast.Call(func=ast.Name(id="partial") | ast.Attribute(attr="partial"), args=[bound, *_]):
                used.append(bound)
            case ast.Call(func=called):
                used.append(called)
            case ast.ClassDef(bases=bases):
                used += bases
    written = (ast.unparse(each).partition(".") for each in used)
    return PARTS & {imported.get(head, head) + dot + rest for head, dot, rest in written}


def test_only_composition_root_builds_parts():
    sources = [path for path in handwritten_modules() if path.parts[0] != "tests" and path != ROOT_MODULE]
    is_named = re.compile("|".join(rf"{each.rpartition('.')[2]}\b" for each in PARTS)).search
    sources = [path for path in sources if is_named((ROOT / path).read_text())]
    found = {str(path): parts for path in sources if (parts := parts_built_in(syntax_of(path)))}
    assert found == {}, "build a `Node`, and pass what differs in its `World`"


def test_the_check_sees_each_way_to_build_a_part():
    source = """
import garbagetruck.cluster.members.membership as members
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.replication import commit_queue
from garbagetruck.cluster.replication.applier import Applier as Other
from garbagetruck.cluster.backup.archiving.archiver import Archiver
from garbagetruck.cluster.replication.leadership import Leadership
Other(), commit_queue.CommitQueue(), members.MembershipDriver(), partial(Archiver), Machine()
class Own(Leadership): ...
"""
    found = {each.rpartition(".")[2] for each in parts_built_in(ast.parse(source))}
    assert found == {"Applier", "Archiver", "CommitQueue", "Leadership", "MembershipDriver"}


def test_the_root_passes_every_argument_of_every_part():
    """A default would hide a forgotten collaborator."""
    omitted = set()
    for call, part in called_by_the_root():
        parameters = list(inspect.signature(part).parameters.values())[len(call.args) :]
        optional = {each.name for each in parameters if each.default is not each.empty}
        omitted |= {f"{part.__name__}.{name}" for name in optional - {each.arg for each in call.keywords}}
    assert omitted - OWN_STATE == set()


def test_no_field_of_the_world_has_a_default():
    """A new field must be supplied by the process and by the simulator."""
    fields = [field for record in (World, Clocks, Threads) for field in dataclasses.fields(record)]
    assert [each.name for each in fields if {each.default, each.default_factory} != {dataclasses.MISSING}] == []
