"""Describes how each exported name is called, and finds the calls of a release that no longer work.

`python -m tests.released.signatures FOLDER` writes a release's record. Run it as `records.py` says, in that release's
code. It needs only `surface.py` beside it.
"""

import enum
import inspect
import json
import lzma
import re
import sys
from importlib import import_module
from importlib.util import find_spec
from inspect import Parameter
from pathlib import Path

from tests.released.surface import OFFERED

MODULES = (*OFFERED, ".client.session", ".client.temporary", ".cli.main")
SNAPSHOTS = ("garbagetruck.client.snapshots", "Snapshots")
"""The class of `truck.snapshots`, which none of those modules exports."""
BY_POSITION = {Parameter.POSITIONAL_ONLY.name, Parameter.POSITIONAL_OR_KEYWORD.name}
BY_KEYWORD = {Parameter.KEYWORD_ONLY.name, Parameter.POSITIONAL_OR_KEYWORD.name}
VARIADIC = {Parameter.VAR_POSITIONAL.name, Parameter.VAR_KEYWORD.name}
PROTOCOLS = "aenter aexit aiter anext await bool contains enter exit fspath getitem iter len next"
SPECIAL_METHODS = {f"__{each}__" for each in PROTOCOLS.split()}


def signatures():
    """The description of each exported name, and of each public member of an exported class."""
    paths = [path for each in MODULES if _exists(path := f"garbagetruck{each}")]
    exports = [(path, name) for path in paths for name in _exports(import_module(path))]
    found = {}
    for path, name in (*exports, SNAPSHOTS):
        value = getattr(import_module(path), name)
        found[f"{path}:{name}"] = describe(value)
        if inspect.isclass(value):
            found |= {f"{path}:{name}.{member}": each for member, each in _members(value)}
    return found


def _exists(path):
    try:
        return find_spec(path) is not None
    except ModuleNotFoundError:  # an early release lacks its parent, too
        return False


def _exports(module):
    own = (name for name, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__)
    return getattr(module, "__all__", None) or [each for each in own if each[0] != "_"]


def _members(kind):
    """Those of foreign base classes are left out, because they differ between versions of Python."""
    ours = [each for each in kind.__mro__ if each.__module__.startswith("garbagetruck")]
    names = {name for each in ours for name in (*vars(each), *inspect.get_annotations(each))}
    for name in sorted(names):
        if name in SPECIAL_METHODS:  # Python calls them, and passes no keywords
            yield name, {}
        elif name[0] != "_" or name == "__call__":
            yield name, describe(getattr(kind, name, None), is_bound=_takes_self(kind, name))


def _takes_self(kind, name):
    return not isinstance(inspect.getattr_static(kind, name, None), staticmethod | classmethod)


def describe(value, *, is_bound=False):
    """A class is described by its constructor."""
    if isinstance(value, enum.Enum):
        return {"value": repr(value.value)}
    if inspect.isclass(value):
        bases = [each.__name__ for each in value.__mro__[1:] if issubclass(each, BaseException)]
        return {"bases": bases, "parameters": _constructor(value)}
    if not callable(value):
        return {}
    return {"is_async": inspect.iscoroutinefunction(value), "parameters": _parameters(value)[is_bound:]}


def _constructor(kind):
    if issubclass(kind, enum.Enum):
        return []
    try:
        return _parameters(kind)
    except ValueError:  # it has the constructor of a built-in class
        return _parameters(lambda *arguments: None)


def _parameters(function):
    return [[each.name, each.kind.name, _default(each)] for each in inspect.signature(function).parameters.values()]


def _default(parameter):
    """None if the parameter is required."""
    if parameter.default is Parameter.empty:
        return None
    return re.sub(r" at 0x\w+", "", repr(parameter.default))


def breaks(then, now):
    """Why code that was written for the description `then` could fail with `now`."""
    if now is None:
        return ["it is gone"]
    found = [f"its {key} has changed" for key in ("value", "is_async") if key in then and then[key] != now.get(key)]
    found += [f"it is no {each}" for each in then.get("bases", ()) if each not in now.get("bases", ())]
    if "parameters" in then and "parameters" not in now:
        found.append("it cannot be called")
    elif "parameters" in then:
        found += _broken_parameters(then["parameters"], now["parameters"])
    return found


def _broken_parameters(then, now):
    positions = [each for each in now if each[1] in BY_POSITION]
    keywords = {each[0]: each for each in now if each[1] in BY_KEYWORD}
    always_given = set()
    for position, (name, kind, default) in enumerate(then):
        if kind in VARIADIC:
            if kind not in [each[1] for each in now]:
                yield f"{name} is gone"
            continue
        successor = keywords.get(name)
        if kind in BY_KEYWORD and successor is None:
            yield f"{name} is no keyword"
            continue
        if kind in BY_POSITION:
            in_its_place = positions[position] if position < len(positions) else None
            is_displaced = kind in BY_KEYWORD and in_its_place != successor
            if in_its_place is None or is_displaced:
                yield f"{name} is not at position {position}"
                continue
            successor = in_its_place
        if default is None:
            always_given.add(successor[0])
        elif successor[2] not in {default, None}:
            yield f"the default of {name} was {default}, and is {successor[2]}"
    for name, kind, default in now:
        if default is None and kind not in VARIADIC and name not in always_given:
            yield f"{name} is required"


if __name__ == "__main__":
    Path(sys.argv[1], "signatures.json.xz").write_bytes(lzma.compress(json.dumps(signatures()).encode()))
