"""Loads a node's settings from a file, environment variables and flags, and validates them.

A flag overrides a variable, a variable overrides the file, and the file overrides the default. The origin of each value
is recorded.

Invariants:

- Loading either returns complete settings, or raises `SettingsError` with every problem that it found.
- An unknown key in the file or among the flags is an error. The message suggests the most similar key.
- A handler's secret is read from a file or from the environment, and never appears in a message.
"""

import difflib
import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import MISSING, dataclass, field, fields, replace
from functools import cache, partial
from operator import attrgetter
from pathlib import Path
from typing import Any, get_args, get_type_hints, override

from garbagetruck.base import pods
from garbagetruck.base.files import path_exists, path_is_file
from garbagetruck.base.object_stores import OBJECT_STORES
from garbagetruck.base.reading import FileError, read_secret, read_toml
from garbagetruck.base.variables import VariableError, describe_surroundings, read_variable
from garbagetruck.cluster.config.checks import Problem, SettingsError, find_conflicts, find_settings_warnings
from garbagetruck.cluster.config.scratch_root import SCRATCH_HANDLER, is_scratch_root
from garbagetruck.cluster.config.settings import NodeSettings, setting_key
from garbagetruck.cluster.config.tables import HANDLERS, parse_handler
from garbagetruck.cluster.config.values import NAME_LENGTH_MAX, InvalidValueError, ValueKind, prefix_error_location
from garbagetruck.cluster.handlers.settings import (
    SECRET_IS_INLINE,
    WRITE_SECRET_ELSEWHERE,
    HandlerSettings,
    HandlerSettingsError,
)
from garbagetruck.cluster.secret import Secret
lazy from garbagetruck.cluster.handlers.sql.address import may_have_secret

VARIABLE_PREFIX = "GARBAGETRUCK_"
STORAGE_PREFIX = "GARBAGETRUCK_STORAGE_"
CLIENT_VARIABLES = ("GARBAGETRUCK_TIMEOUT", "GARBAGETRUCK_TLS_", "GARBAGETRUCK_INSECURE_PLAINTEXT")
"""The prefixes of the client's environment variables, which must not be reported as misspelled node settings."""
PROTECTING_KEYS = ("cluster.initial_grace_min", "storage.dsn", "storage.folder", "storage.cleanups_pause_after")
"""The settings whose absence costs data, but stops no node. A misspelling of their variables is an error."""
UNKNOWN_KEYS_SHOWN_MAX = 20
SET_THE_VARIABLE = "set it, or name another"
SET_THE_VARIABLE_IN_POD = "add it to the container's `env`, with `valueFrom.secretKeyRef`, or name another"
"""The advice in the error for a secret whose environment variable is not set.

The check of whether a node could restart recognizes that error by this text, so no other error may use it.
"""
_SERVICE_LINK = re.compile(r"_(PORT(_\d+_\w+)?|SERVICE_(HOST|PORT\w*))$")
"""The endings of the variables that Kubernetes gives a pod for each Service, whose name may begin like ours."""
_ONLY_FOR_A_BACKUP = ("password_file", "archive_", "snapshot")
"""The beginnings of the storage's settings which show that the operator expects a backup."""
_CREDENTIAL = re.compile(
    r"(?i)(^|[_.-])(password|passwd|secret|token|credentials?|api_?key|secret_access_key|authorization|dsn)$"
)
"""Matches the keys of handler options that are secrets, which must not be written in the configuration itself."""
_CONDITIONS_BY_TABLE = re.compile(r"\.references\..+\.pending")
"""Matches an option of version 0.8 whose keys are names of tables, such as `file`. Its handler explains the refusal."""


@dataclass(frozen=True, slots=True)
class Leaf:
    """The description of one setting (a leaf in the tree of `NodeSettings`), derived from its field's annotation."""

    key: str
    """The setting's dotted key, such as `raft.heartbeat`. The key of the handlers' table is just `handlers`."""
    path: tuple[str, ...]
    """The attribute names that lead from `NodeSettings` to this setting."""
    kind: ValueKind[Any]
    default: object
    """The default value, or `MISSING` if the setting is required."""

    @property
    def variable(self) -> str:
        return VARIABLE_PREFIX + self.key.replace(".", "_").upper()

    @property
    def flag(self) -> str:
        return "--" + self.key.replace(".", "-").replace("_", "-")


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a setting's value came from. `source` is "default", "file", "environment" or "flag"."""

    source: str
    where: str = ""
    """The path of the file, or the name of the environment variable or flag."""

    @override
    def __str__(self) -> str:
        return f"{self.source} {self.where}".rstrip()


DEFAULT = Origin("default")


@dataclass(frozen=True, slots=True)
class LoadedSettings:
    """A node's validated settings, together with the origin of each value and any warnings."""

    settings: NodeSettings
    origins: Mapping[str, Origin]
    warnings: tuple[str, ...]
    files: tuple[Path, ...]
    """The configuration files to watch for changed handlers. Empty if one is a pipe, which cannot be read again."""
    read_again: Callable[[], LoadedSettings] = field(compare=False, repr=False)
    """A blocking function that reloads the settings from the same sources, or raises `SettingsError`."""

    def format_values(self) -> Iterator[tuple[str, str, Origin]]:
        """Yield (key, value as TOML, origin) for every setting, in the order of declaration. Secrets are hidden."""
        for leaf in list_settings():
            value = attrgetter(".".join(leaf.path))(self.settings)
            yield leaf.key, "" if value is None else leaf.kind.show(value), self.origins[leaf.key]


@cache
def list_settings() -> tuple[Leaf, ...]:
    """Return the descriptions of all settings, in the order in which they are declared."""
    return tuple(_walk_settings(NodeSettings, ()))


def load_settings(
    file: Path | None,
    environment: Mapping[str, str],
    flags: Mapping[str, str] | None = None,
    *,
    table: Mapping[str, object] | None = None,
) -> LoadedSettings:
    """Merge the file, the environment and the flags into validated settings.

    `flags` maps dotted keys to the text that was given for them. If `table` is given, it is used instead of reading the
    file. Raise `SettingsError` with all problems that were found.
    """
    known = {leaf.key: leaf for leaf in list_settings()}
    raw: dict[str, tuple[object, Origin]] = {}
    if file is not None:
        for key, value in _flatten_to_dotted_keys(_read_file(file) if table is None else table, known):
            raw[key] = (value, Origin("file", str(file)))
    raw |= _read_variables(known.values(), environment)
    for key, text in (flags or {}).items():
        raw[key] = (text, Origin("flag", known[key].flag if key in known else key))

    problems = [*_check_unknown_keys(raw, known), *_check_misspelled_variables(environment, raw, known)]
    sections: defaultdict[str, dict[str, object]] = defaultdict(dict)
    for key, leaf in known.items():
        if key not in raw:
            if leaf.default is MISSING:
                remedy = f"set it in the file, or in the variable {leaf.variable}"
                problems.append(Problem(key, "must be given and has no default", remedy))
        elif leaf.kind is not HANDLERS:
            section, name = leaf.path
            value, origin = raw[key]
            with _catch_invalid_value_as_problem(problems, key, origin):
                sections[section][name] = _make_path_absolute(leaf.kind.parse(value), origin)
    handler_problems: list[Problem] = []
    further = sections["cleanup"].get("handlers_file")
    assert further is None or isinstance(further, Path), "cleanup.handlers_file must have been parsed as a path"
    tables = _collect_handler_tables(*raw.get("handlers", ({}, DEFAULT)), further, handler_problems)
    tables = _leave_scratch_without_trash(tables, sections["access"].get("grants"))
    handlers = _parse_handlers(tables, environment, handler_problems)
    if not problems:
        _choose_storage_kind(sections["storage"], problems)
        problems += _check_grants_have_mode(sections["access"])
    if problems:
        raise SettingsError((*problems, *handler_problems), handlers)

    classes = get_type_hints(NodeSettings)
    settings = NodeSettings(handlers=handlers, **{name: classes[name](**values) for name, values in sections.items()})
    problems = [*find_conflicts(settings, environment), *handler_problems]  # bad handlers do not affect these checks
    if problems:
        raise SettingsError(tuple(problems), settings.handlers)
    origins = {key: raw[key][1] if key in raw else DEFAULT for key in known}
    kinds = {each.kind for each in handlers.values()}
    store_kinds = [each.kind for each in OBJECT_STORES if each.kind in kinds]
    warnings = (
        *_find_variable_warnings(environment, known, store_kinds),
        *_find_secret_warnings([table for table, _ in tables.values()], environment),
        *find_settings_warnings(settings, environment),
    )
    files = tuple(each for each in (file, further) if each is not None)
    has_pipe = any(path_exists(each) and not path_is_file(each) for each in files)
    followed = () if has_pipe else files
    return LoadedSettings(settings, origins, warnings, followed, partial(load_settings, file, environment, flags))


def load_one_handler(
    file: Path, name: str, environment: Mapping[str, str], options: Collection[str]
) -> HandlerSettings:
    """Load a handler from a node's configuration or a file of handlers, with only these options and their secrets.

    Nothing else in the file is validated. Raise `SettingsError` if the handler is missing or invalid.
    """
    origin = Origin("file", str(file))
    known = {leaf.key: leaf for leaf in list_settings()}
    raw = dict(_flatten_to_dotted_keys(_read_file(file), known))
    problems: list[Problem] = []
    further = None
    if (key := "cleanup.handlers_file") in raw:
        with _catch_invalid_value_as_problem(problems, key, origin):
            further = _make_path_absolute(known[key].kind.parse(raw[key]), origin)
    assert further is None or isinstance(further, Path), "cleanup.handlers_file must have been parsed as a path"
    tables = _collect_handler_tables(raw.get("handlers", {}), origin, further, problems)
    if name in tables:
        table, origin = tables[name]
        with _catch_invalid_value_as_problem(problems, "handlers", origin):
            handler = parse_handler(name, table)
            wanted = {key: value for key, value in handler.options.items() if key in options}
            return _load_handler_secrets(replace(handler, options=wanted), environment)
    missing = Problem(f"handlers.{name}", f"is not in {file}", f"its handlers are: {', '.join(tables) or 'none'}")
    raise SettingsError(tuple(problems) or (missing,))


def read_handlers_file(file: Path, *, has_file_handler: bool) -> Mapping[str, Any]:
    """Read a file of additional handlers, and return its tables by name. Raise `SettingsError` if it is invalid."""
    content = _read_file(file)
    tables = content.get("handlers", {})
    if set(content) - {"handlers"} or not isinstance(tables, dict):
        raise SettingsError((Problem(str(file), "must hold [handlers.NAME] tables and nothing else"),))
    own = tables.get("file", {}) if has_file_handler else {}
    if not isinstance(own, dict) or "roots" in own or own.get("kind", "file") != "file":
        problem = "[handlers.file] is already defined, so this file cannot change its `roots` or `kind`"
        remedy = "define a handler with another name for further roots, or add them with `up --file-root`"
        raise SettingsError((Problem(str(file), problem, remedy),))
    return tables


def merge_handler_tables(tables: Mapping[str, Any], further: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the additional handler tables `further` into `tables`, and return the result.

    An additional table replaces a table of the same name, except that the two `file` tables are merged. Additional
    tables that have a `default_root` are placed first.
    """
    first = {name: each for name, each in further.items() if isinstance(each, Mapping) and each.get("default_root")}
    joined = {**first, **tables, **further}
    if isinstance(tables.get("file"), Mapping):
        joined["file"] = {**tables["file"], **further.get("file", {})}
    return joined


def _walk_settings(section: type, path: tuple[str, ...]) -> Iterator[Leaf]:
    for each in fields(section):
        inner = (*path, each.name)
        if isinstance(each.type, type):
            yield from _walk_settings(each.type, inner)
        else:
            default = each.default if each.default_factory is MISSING else each.default_factory()
            yield Leaf(setting_key(*inner), inner, get_args(each.type)[1], default)


def _read_file(file: Path) -> dict[str, object]:
    try:
        return read_toml(file)
    except FileError as error:
        remedy = error.remedy
        if error.is_missing:
            remedy += ", or write one: garbagetruck config example"
        raise SettingsError((Problem(str(file), error.problem, remedy),)) from error


def _read_variables(leaves: Iterable[Leaf], environment: Mapping[str, str]) -> dict[str, tuple[object, Origin]]:
    """Return (text, origin) by key, for each setting whose variable is set. Raise `SettingsError` if one is refused."""
    found: dict[str, tuple[object, Origin]] = {}
    problems: list[Problem] = []
    for leaf in leaves:
        if leaf.variable in environment:
            try:
                found[leaf.key] = (read_variable(leaf.variable, environment), Origin("environment", leaf.variable))
            except VariableError as error:
                problems.append(Problem(leaf.key, error.problem, error.remedy))
    if problems:
        raise SettingsError(tuple(problems))
    return found


def _flatten_to_dotted_keys(
    table: Mapping[str, object], known: Mapping[str, Leaf], prefix: str = ""
) -> Iterator[tuple[str, object]]:
    """Yield (dotted key, value) for the entries of a nested TOML table. A known setting's value is not flattened."""
    for name, value in table.items():
        key = f"{prefix}{name}"
        if key not in known and isinstance(value, Mapping) and (value or key in _section_names()):
            yield from _flatten_to_dotted_keys(value, known, f"{key}.")
        else:
            yield key, value


@cache
def _section_names() -> set[str]:
    return {leaf.key.partition(".")[0] for leaf in list_settings()}


def _check_unknown_keys(raw: Mapping[str, tuple[object, Origin]], known: Mapping[str, Leaf]) -> list[Problem]:
    unknown = [(key, origin) for key, (_, origin) in raw.items() if key not in known]
    problems = [_unknown_key_problem(key, origin, known) for key, origin in unknown[:UNKNOWN_KEYS_SHOWN_MAX]]
    if more := unknown[UNKNOWN_KEYS_SHOWN_MAX:]:
        problem = f"has {len(unknown):,} keys that are not settings"
        problems.append(Problem(more[0][1].where, problem, "check that it is the right file"))
    return problems


def _check_misspelled_variables(
    environment: Mapping[str, str], given: Collection[str], known: Mapping[str, Leaf]
) -> Iterator[Problem]:
    """Yield a problem for each variable that seems to be meant for one of `PROTECTING_KEYS`, which is not given."""
    keys = {leaf.variable: key for key, leaf in known.items()}
    has_storage = not {"storage.kind", "storage.dsn", "storage.folder"}.isdisjoint(given)
    for variable, meant in _find_unknown_variables(environment, known):
        problem = f"it is not set, and the variable {variable} is not a setting"
        if meant and keys[meant] in PROTECTING_KEYS and keys[meant] not in given:
            yield Problem(keys[meant], problem, f"did you mean {meant}?")
        elif variable.startswith(STORAGE_PREFIX) and not has_storage:
            yield Problem("storage", problem, f"for a backup, set {STORAGE_PREFIX}DSN or {STORAGE_PREFIX}FOLDER")


def _find_unknown_variables(
    environment: Mapping[str, str], known: Mapping[str, Leaf]
) -> Iterator[tuple[str, str | None]]:
    """Yield each variable that looks like a node's setting but is none, with the most similar one that is."""
    variables = [leaf.variable for leaf in known.values()]
    for variable in sorted(environment):
        is_for_others = variable.startswith(CLIENT_VARIABLES) or _SERVICE_LINK.search(variable)
        if variable.startswith(VARIABLE_PREFIX) and variable not in variables and not is_for_others:
            suggestions = difflib.get_close_matches(variable, variables, n=1, cutoff=0.85)
            yield variable, suggestions[0] if suggestions else None


def _choose_storage_kind(given: dict[str, object], problems: list[Problem]) -> None:
    """Add `kind` to the given settings of the storage, if it is missing. Append a problem if they leave it open."""
    if "kind" in given:
        return
    if "dsn" in given and "folder" in given:
        problems.append(Problem("storage", "it has both a dsn and a folder", "remove one of them"))
    elif "dsn" in given:
        given["kind"] = "postgres"
    elif "folder" in given:
        given["kind"] = "directory"
    elif keys := ", ".join(setting_key("storage", name) for name in given if name.startswith(_ONLY_FOR_A_BACKUP)):
        remedy = 'set storage.dsn or storage.folder; to run without a backup, set storage.kind = "memory"'
        problems.append(Problem(keys, "no backup would be kept, because no storage is configured", remedy))


def _check_grants_have_mode(given: Mapping[str, object]) -> Iterator[Problem]:
    if "grants" in given and "mode" not in given:
        remedy = 'set access.mode = "enforce", or "observe" to try the grants first'
        yield Problem("access.grants", "it would restrict nobody, because access.mode is not set", remedy)


def _unknown_key_problem(key: str, origin: Origin, known: Mapping[str, Leaf]) -> Problem:
    """Return the problem for a key that is not a setting, with the most similar known key as a suggestion."""
    last = key.rpartition(".")[2]
    # A key with the same name in another section is a better suggestion than a key that only looks similar.
    suggestions = [each for each in known if each.rpartition(".")[2] == last][:1]
    suggestions = suggestions or difflib.get_close_matches(key[:NAME_LENGTH_MAX], known, n=1, cutoff=0.6)
    remedy = (
        f"did you mean {suggestions[0]}?"
        if suggestions
        else "remove it; `garbagetruck docs configuration` lists every key"
    )
    return Problem(key, f"is not a setting ({origin})", remedy)


@contextmanager
def _catch_invalid_value_as_problem(problems: list[Problem], key: str, origin: Origin) -> Iterator[None]:
    """Catch an `InvalidValueError` from the block, and append it to `problems` instead of raising it."""
    try:
        yield
    except InvalidValueError as error:
        problems.append(Problem(key + error.at, f"{error.problem} ({origin})", error.remedy))


def _make_path_absolute(value: object, origin: Origin) -> object:
    """Make a path value absolute, and return any other value unchanged.

    A path from the configuration file is relative to that file's folder. Any other is relative to the working
    directory.
    """
    if not isinstance(value, Path):
        return value
    base = Path(origin.where).parent if origin.source == "file" else Path()
    return Path(os.path.abspath(base / value))  # noqa: PTH100 - resolve() reads the disk, follows links


def _collect_handler_tables(
    raw: object, origin: Origin, file: Path | None, problems: list[Problem]
) -> dict[str, tuple[object, Origin]]:
    """Return (table, origin) by handler name, for the handlers in the configuration and in the additional `file`."""
    tables: Mapping[str, object] = {}
    further: Mapping[str, object] = {}
    with _catch_invalid_value_as_problem(problems, "handlers", origin):
        tables = HANDLERS.parse(raw)
    if file is not None:
        try:
            with _catch_invalid_value_as_problem(problems, "handlers", Origin("file", str(file))):
                further = HANDLERS.parse(read_handlers_file(file, has_file_handler="file" in tables))
        except SettingsError as error:
            problems += error.problems
    joined = merge_handler_tables(tables, further)
    return {name: (table, Origin("file", str(file)) if name in further else origin) for name, table in joined.items()}


def _leave_scratch_without_trash(
    tables: dict[str, tuple[object, Origin]], grants: object
) -> dict[str, tuple[object, Origin]]:
    """Return the handlers' tables, with no trash as the default for the root of `init --scratch`."""
    table, origin = tables.get(SCRATCH_HANDLER, (None, DEFAULT))
    if isinstance(table, Mapping) and isinstance(grants, Path) and is_scratch_root(table, grants):
        return tables | {SCRATCH_HANDLER: ({"trash": "0s", **table}, origin)}
    return tables


def _parse_handlers(
    tables: Mapping[str, tuple[object, Origin]], environment: Mapping[str, str], problems: list[Problem]
) -> dict[str, HandlerSettings]:
    """Parse the handlers' tables, and return the valid handlers.

    Append a problem to `problems` for each invalid one.
    """
    handlers = {}
    for name, (table, origin) in tables.items():
        with _catch_invalid_value_as_problem(problems, "handlers", origin):
            handlers[name] = _load_handler_secrets(parse_handler(name, table), environment)
    return handlers


def _load_handler_secrets(handler: HandlerSettings, environment: Mapping[str, str]) -> HandlerSettings:
    """Return the handler with its secrets loaded, and with a `read_again` callback that reloads them.

    Raise `InvalidValueError` if a secret cannot be read.
    """

    def resolve_option(key: str, value: object) -> object:
        if (handler.kind, key) == ("sql", "dsn") and isinstance(value, str) and not may_have_secret(value):
            return Secret(value)  # it is hidden all the same, since a password may be in a place that nobody expects
        return _resolve_secrets(key, value, environment, f".{key}")

    def resolve_options() -> dict[str, object]:
        return {key: resolve_option(key, value) for key, value in handler.options.items()}

    def reload_secrets() -> dict[str, object]:
        try:
            return resolve_options()
        except InvalidValueError as error:
            raise HandlerSettingsError(handler.name, error.at[1:], error.problem, error.remedy) from error

    with prefix_error_location(f".{handler.name}"):
        return replace(handler, options=resolve_options(), read_again=reload_secrets)


def _resolve_secrets(key: str, value: object, environment: Mapping[str, str], at: str) -> object:
    """Replace each `{ file = "…" }` or `{ env = "…" }` in `value`, at any depth, with the secret that it refers to.

    A reference may have both keys if one of them is empty. Raise `InvalidValueError` if a secret is written inline.
    """
    remedy = WRITE_SECRET_ELSEWHERE
    match value:
        case _ if _CONDITIONS_BY_TABLE.fullmatch(at):
            return value
        case {"file": str(path), **rest} if not rest or (path and rest == {"env": ""}):
            if "\0" in path:
                raise InvalidValueError(f"{path!r} is not a path", remedy, at=at)
            return _read_secret_file(Path(path), at)
        case {"env": str(variable), **rest} if rest in ({}, {"file": ""}):
            if variable not in environment:
                remedy = pods.choose_remedy(SET_THE_VARIABLE, in_pod=SET_THE_VARIABLE_IN_POD)
                raise InvalidValueError(f"the variable {variable} is not set", remedy, at=at)
            return Secret(environment[variable])
        case Mapping():
            return {
                name: _resolve_secrets(str(name), each, environment, f"{at}.{name}") for name, each in value.items()
            }
        case list():
            return [_resolve_secrets(key, each, environment, f"{at}[{index}]") for index, each in enumerate(value)]
        case "google" if key == "ambient_credentials":  # this says whose credentials to use, and is none itself
            return value
        case str() if _CREDENTIAL.search(key):
            raise InvalidValueError(SECRET_IS_INLINE, remedy, at=at)
        case _:
            return value


def _read_secret_file(path: Path, at: str) -> Secret:
    try:
        return Secret(read_secret(path), path)
    except FileError as error:
        raise InvalidValueError(error.what, error.remedy, at=at) from error


def _find_variable_warnings(
    environment: Mapping[str, str], known: Mapping[str, Leaf], store_kinds: Sequence[str]
) -> Iterator[str]:
    """Yield warnings for environment variables that look like misspelled settings, or are proxies that handlers ignore.

    An unknown variable is not an error, because platforms inject variables of their own.
    """
    for variable in sorted(environment):
        if variable.lower() in ("http_proxy", "https_proxy") and environment[variable]:
            for kind in store_kinds:
                yield f"the variable {variable} is ignored by `{kind}` handlers, which connect directly to their store"
    for variable, meant in _find_unknown_variables(environment, known):
        if meant:
            yield f"the variable {variable} is not a setting; did you mean {meant}?"


def _find_secret_warnings(value: object, environment: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each `{ env = "…" }` in `value` whose secret has quotes or whitespace around it.

    Such a secret is used as it is, because a password may have any characters.
    """
    match value:
        case {"env": str(variable)}:
            if problem := describe_surroundings(variable, environment.get(variable, "")):
                yield f"{problem}; correct the variable unless you mean that"
        case Mapping():
            yield from _find_secret_warnings(list(value.values()), environment)
        case list():
            for each in value:
                yield from _find_secret_warnings(each, environment)
        case _:
            pass
