"""Merges a file, the environment and flags into checked settings.

A flag overrides a variable, a variable the file, and the file the default. The origin of each value is recorded.

Invariants:

- Loading returns complete settings, or raises `SettingsError` with every problem that it found.
- An unknown key in the file or among the flags is a problem. The message suggests the closest key.
- A secret is read from a file or from the environment, and never appears in a message.
"""

import difflib
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import MISSING, dataclass, field, fields, replace
from functools import cache, partial
from operator import attrgetter
from pathlib import Path
from typing import Any, get_args, get_type_hints

from typing_extensions import override

from garbagetruck.base.reading import FileError, read_secret, read_toml
from garbagetruck.cluster.config.checks import Problem, SettingsError, check_relations, warn_of
from garbagetruck.cluster.config.settings import NodeSettings, key_of
from garbagetruck.cluster.config.tables import HANDLERS, parse_handler
from garbagetruck.cluster.config.values import NAME_LENGTH_MAX, InvalidValueError, ValueKind, within
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.secret import Secret

VARIABLE_PREFIX = "GARBAGETRUCK_"
CLIENT_VARIABLES = ("GARBAGETRUCK_TIMEOUT", "GARBAGETRUCK_TLS_")
"""Prefixes of clients' variables that resemble settings."""
UNKNOWN_KEYS_SHOWN_MAX = 20
SET_THE_VARIABLE = "set it, or name another"
"""The remedy for a secret whose environment variable is missing, and for nothing else."""
_CREDENTIAL = re.compile(
    r"(?i)(^|[_.-])(password|passwd|secret|token|credentials?|api_?key|secret_access_key|authorization|dsn)$"
)
"""A handler's option with such a key is a secret, and must not be written in the configuration itself."""


@dataclass(frozen=True, slots=True)
class Leaf:
    """One setting, as its annotation describes it."""

    key: str
    """Dotted, as in a file: `raft.heartbeat`. The table of handlers is plain `handlers`."""
    path: tuple[str, ...]
    """The fields that lead to it in `NodeSettings`."""
    kind: ValueKind[Any]
    default: object
    """`MISSING` when it must be given."""

    @property
    def variable(self) -> str:
        return VARIABLE_PREFIX + self.key.replace(".", "_").upper()

    @property
    def flag(self) -> str:
        return "--" + self.key.replace(".", "-").replace("_", "-")


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a value came from: `source` is default, file, environment or flag."""

    source: str
    where: str = ""
    """The file, the variable or the flag."""

    @override
    def __str__(self) -> str:
        return f"{self.source} {self.where}".rstrip()


DEFAULT = Origin("default")


@dataclass(frozen=True, slots=True)
class LoadedSettings:
    """A checked tree, with the origin of each key."""

    settings: NodeSettings
    origins: Mapping[str, Origin]
    warnings: tuple[str, ...]
    files: tuple[Path, ...]
    """The files that can declare handlers. Empty if one of them is a pipe, which cannot be read again."""
    read_again: Callable[[], "LoadedSettings"] = field(compare=False, repr=False)
    """Loads the same file with the same variables and flags. Blocks. Raises `SettingsError`."""

    def shown(self) -> Iterator[tuple[str, str, Origin]]:
        """Every key with its value as a file would hold it (secrets hidden) and its origin, in the tree's order."""
        for leaf in leaves():
            value = attrgetter(".".join(leaf.path))(self.settings)
            yield leaf.key, "" if value is None else leaf.kind.show(value), self.origins[leaf.key]


@cache
def leaves() -> tuple[Leaf, ...]:
    """Every setting there is, in the order of the tree."""
    return tuple(_leaves_of(NodeSettings, ()))


def load_settings(
    file: Path | None,
    environment: Mapping[str, str],
    flags: Mapping[str, str] | None = None,
    *,
    table: Mapping[str, object] | None = None,
) -> LoadedSettings:
    """Merge the sources and check them.

    `flags` maps dotted keys to the text given. `table` stands for the file's content. Raises `SettingsError` with all
    that is wrong.
    """
    known = {leaf.key: leaf for leaf in leaves()}
    raw: dict[str, tuple[object, Origin]] = {}
    if file is not None:
        for key, value in _flatten(_read_file(file) if table is None else table, known):
            raw[key] = (value, Origin("file", str(file)))
    for leaf in known.values():
        if leaf.variable in environment:
            raw[leaf.key] = (environment[leaf.variable], Origin("environment", leaf.variable))
    for key, text in (flags or {}).items():
        raw[key] = (text, Origin("flag", known[key].flag if key in known else key))

    problems = _unknown_keys(raw, known)
    sections: defaultdict[str, dict[str, object]] = defaultdict(dict)
    for key, leaf in known.items():
        if key not in raw:
            if leaf.default is MISSING:
                remedy = f"set it in the file, or {leaf.variable}"
                problems.append(Problem(key, "must be given and has no default", remedy))
        elif leaf.kind is not HANDLERS:
            (section, name), (value, origin) = leaf.path, raw[key]
            with _collecting(problems, key, origin):
                sections[section][name] = _absolute(leaf.kind.parse(value), origin)
    of_handlers: list[Problem] = []
    further = sections["cleanup"].get("handlers_file")
    assert further is None or isinstance(further, Path), "it was parsed as one"
    tables = _handler_tables(*raw.get("handlers", ({}, DEFAULT)), further, of_handlers)
    handlers = _parse_handlers(tables, environment, of_handlers)
    if problems:
        raise SettingsError((*problems, *of_handlers), handlers)

    classes = get_type_hints(NodeSettings)
    settings = NodeSettings(handlers=handlers, **{name: classes[name](**values) for name, values in sections.items()})
    problems = [*check_relations(settings), *of_handlers]  # handlers depend on no other setting
    if problems:
        raise SettingsError(tuple(problems), settings.handlers)
    origins = {key: raw[key][1] if key in raw else DEFAULT for key in known}
    has_s3 = any(each.kind == "s3" for each in handlers.values())
    warnings = (*_warn_of_variables(environment, known, has_s3=has_s3), *warn_of(settings))
    files = tuple(each for each in (file, further) if each is not None)
    followed = () if any(each.exists() and not each.is_file() for each in files) else files
    return LoadedSettings(settings, origins, warnings, followed, partial(load_settings, file, environment, flags))


def read_handlers_file(file: Path, *, has_file_handler: bool) -> Mapping[str, Any]:
    """The tables in a file of further handlers, by name. Raises `SettingsError`."""
    content = _read_file(file)
    tables = content.get("handlers", {})
    if set(content) - {"handlers"} or not isinstance(tables, dict):
        raise SettingsError((Problem(str(file), "must hold [handlers.NAME] tables and nothing else"),))
    own = tables.get("file", {}) if has_file_handler else {}
    if not isinstance(own, dict) or "roots" in own or own.get("kind", "file") != "file":
        problem = "[handlers.file] is the handler of the cluster's files, so here it takes only limits and options"
        remedy = "give further roots to a handler of another name, or with `up --file-root`"
        raise SettingsError((Problem(str(file), problem, remedy),))
    return tables


def with_further_handlers(tables: Mapping[str, Any], further: Mapping[str, Any]) -> dict[str, Any]:
    """A further table replaces one of the same name, but adds to `file`. One with a `default_root` comes first."""
    first = {name: each for name, each in further.items() if isinstance(each, Mapping) and each.get("default_root")}
    joined = {**first, **tables, **further}
    if isinstance(tables.get("file"), Mapping):
        joined["file"] = {**tables["file"], **further.get("file", {})}
    return joined


def _leaves_of(section: type, path: tuple[str, ...]) -> Iterator[Leaf]:
    for each in fields(section):
        inner = (*path, each.name)
        if isinstance(each.type, type):
            yield from _leaves_of(each.type, inner)
        else:
            default = each.default if each.default_factory is MISSING else each.default_factory()
            yield Leaf(key_of(*inner), inner, get_args(each.type)[1], default)


def _read_file(file: Path) -> dict[str, object]:
    try:
        return read_toml(file)
    except FileError as error:
        remedy = error.remedy + (", or write one: garbagetruck config example" if error.is_missing else "")
        raise SettingsError((Problem(str(file), error.problem, remedy),)) from error


def _flatten(table: Mapping[str, object], known: Mapping[str, Leaf], prefix: str = "") -> Iterator[tuple[str, object]]:
    for name, value in table.items():
        key = f"{prefix}{name}"
        if key not in known and isinstance(value, Mapping) and (value or key in _sections()):
            yield from _flatten(value, known, f"{key}.")
        else:
            yield key, value


@cache
def _sections() -> set[str]:
    return {leaf.key.partition(".")[0] for leaf in leaves()}


def _unknown_keys(raw: Mapping[str, tuple[object, Origin]], known: Mapping[str, Leaf]) -> list[Problem]:
    unknown = [(key, origin) for key, (_, origin) in raw.items() if key not in known]
    problems = [_unknown(key, origin, known) for key, origin in unknown[:UNKNOWN_KEYS_SHOWN_MAX]]
    if more := unknown[UNKNOWN_KEYS_SHOWN_MAX:]:
        problem = f"has {len(unknown):,} keys that are not settings"
        problems.append(Problem(more[0][1].where, problem, "check that it is the right file"))
    return problems


def _unknown(key: str, origin: Origin, known: Mapping[str, Leaf]) -> Problem:
    last = key.rpartition(".")[2]
    # Prefer the same name in another section to a name that only looks similar.
    near = [each for each in known if each.rpartition(".")[2] == last][:1]
    near = near or difflib.get_close_matches(key[:NAME_LENGTH_MAX], known, n=1, cutoff=0.6)
    remedy = f"did you mean {near[0]}?" if near else "remove it; `garbagetruck docs configuration` lists every key"
    return Problem(key, f"is not a setting ({origin})", remedy)


@contextmanager
def _collecting(problems: list[Problem], key: str, origin: Origin) -> Iterator[None]:
    """Add an `InvalidValueError` to `problems`, and continue after the block."""
    try:
        yield
    except InvalidValueError as error:
        problems.append(Problem(key + error.at, f"{error.problem} ({origin})", error.remedy))


def _absolute(value: object, origin: Origin) -> object:
    """A relative path starts at the configuration file's folder, or else at the working folder."""
    if not isinstance(value, Path):
        return value
    base = Path(origin.where).parent if origin.source == "file" else Path()
    return Path(os.path.abspath(base / value))  # noqa: PTH100 - resolve() reads the disk, follows links


def _handler_tables(
    raw: object, origin: Origin, file: Path | None, problems: list[Problem]
) -> dict[str, tuple[object, Origin]]:
    """Each handler's table with its origin, also of those in `file`."""
    tables: Mapping[str, object] = {}
    further: Mapping[str, object] = {}
    with _collecting(problems, "handlers", origin):
        tables = HANDLERS.parse(raw)
    if file is not None:
        try:
            with _collecting(problems, "handlers", Origin("file", str(file))):
                further = HANDLERS.parse(read_handlers_file(file, has_file_handler="file" in tables))
        except SettingsError as error:
            problems += error.problems
    joined = with_further_handlers(tables, further)
    return {name: (table, Origin("file", str(file)) if name in further else origin) for name, table in joined.items()}


def _parse_handlers(
    tables: Mapping[str, tuple[object, Origin]], environment: Mapping[str, str], problems: list[Problem]
) -> dict[str, HandlerSettings]:
    """Return the handlers that can be parsed. Add a problem for each of the others."""
    handlers = {}
    for name, (table, origin) in tables.items():
        with _collecting(problems, "handlers", origin):
            handlers[name] = _with_secrets(parse_handler(name, table), environment)
    return handlers


def _with_secrets(handler: HandlerSettings, environment: Mapping[str, str]) -> HandlerSettings:
    """The handler with its secrets, and a way to read them again. Raises `InvalidValueError`."""

    def read() -> dict[str, object]:
        return {key: _resolve(key, value, environment, f".{key}") for key, value in handler.options.items()}

    def read_again() -> dict[str, object]:
        try:
            return read()
        except InvalidValueError as error:
            raise HandlerSettingsError(handler.name, error.at[1:], error.problem, error.remedy) from error

    with within(f".{handler.name}"):
        return replace(handler, options=read(), read_again=read_again)


def _resolve(key: str, value: object, environment: Mapping[str, str], at: str) -> object:
    """Replace `{ file = "…" }` and `{ env = "…" }` with the secret, at any depth. The other key may be empty."""
    remedy = 'write { file = "/run/secrets/NAME" } or { env = "NAME" }'
    match value:
        case {"file": str(path), **rest} if not rest or (path and rest == {"env": ""}):
            if "\0" in path:
                raise InvalidValueError(f"{path!r} is not a path", remedy, at=at)
            return _secret_of_file(Path(path), at)
        case {"env": str(variable), **rest} if rest in ({}, {"file": ""}):
            if variable not in environment:
                raise InvalidValueError(f"the variable {variable} is not set", SET_THE_VARIABLE, at=at)
            return Secret(environment[variable])
        case Mapping():
            return {name: _resolve(str(name), each, environment, f"{at}.{name}") for name, each in value.items()}
        case list():
            return [_resolve(key, each, environment, f"{at}[{index}]") for index, each in enumerate(value)]
        case str() if _CREDENTIAL.search(key):
            raise InvalidValueError("a secret is written in the configuration itself", remedy, at=at)
        case _:
            return value


def _secret_of_file(path: Path, at: str) -> Secret:
    try:
        return Secret(read_secret(path), path)
    except FileError as error:
        raise InvalidValueError(error.what, error.remedy, at=at) from error


def _warn_of_variables(environment: Mapping[str, str], known: Mapping[str, Leaf], *, has_s3: bool) -> Iterator[str]:
    """A variable that resembles a setting is only a warning, because platforms inject variables of their own."""
    variables = [leaf.variable for leaf in known.values()]
    for variable in sorted(environment):
        if has_s3 and variable.lower() in ("http_proxy", "https_proxy") and environment[variable]:
            yield f"the variable {variable} is ignored by `s3` handlers, which connect directly to their store"
        if not variable.startswith(VARIABLE_PREFIX) or variable.startswith(CLIENT_VARIABLES) or variable in variables:
            continue
        near = difflib.get_close_matches(variable, variables, n=1, cutoff=0.85)
        if near:
            yield f"the variable {variable} is not a setting; did you mean {near[0]}?"
