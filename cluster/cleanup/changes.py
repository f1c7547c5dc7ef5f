"""Decides whether a change of a handler's options could send a recorded cleanup elsewhere. Pure.

A target does not say everything about its place: `http:/index/rows/7` stays the same when `base_url` changes, and the
cleanup would delete row 7 of another service. So every option counts as a part of the place, unless it is listed here
as harmless. Of a plug-in's options nothing is known, so only the content of a secret's file may change.

Must not know: which resources exist, how handlers are replaced.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import PurePath

from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.secret import Secret, reveal
from garbagetruck.storage.postgres.address import Address

_OF_SERVICES = ("tls.authority", "tls.certificate", "tls.key", "compares_tokens", "allow_addresses")
_OF_VERIFIED_CLUSTERS = ("verify_cluster", "server", "service_account", "kubeconfig", "context")
HARMLESS: Mapping[str, tuple[str, ...]] = {
    "file": ("directories", "remove_empty_folders", "trash"),
    "grpc": (*_OF_SERVICES, "insecure_plaintext", "health"),
    "http": (*_OF_SERVICES, "signing_secret", "answer_header"),
    "s3": (
        *("credentials", "ambient_credentials", "tls_authority", "insecure_plaintext", "path_style"),
        *("uploads", "probe_object", "objects_max", "connect_timeout", "answer_timeout"),
    ),
    "sql": ("password_file", "connections_max", "connect_timeout", "lock_timeout", "statement_timeout"),
    "worker": ("absent_max", "may_keep"),
}
"""By built-in kind, the options that say nothing about what is deleted, or where."""
SHOWN_IN_TARGETS: Mapping[str, tuple[str, ...]] = {
    "kubernetes": ("kinds", "namespaces"),
    "s3": ("buckets",),
    "sql": ("statements",),
}
"""Options whose entries may come and go, as long as each recorded cleanup keeps its target. These kinds derive targets
before they have started."""


@dataclass(frozen=True, slots=True)
class Change:
    """What a handler's new options mean for the cleanups that name it."""

    moved: str = ""
    """An option that may send any of them elsewhere."""
    to_compare: str = ""
    """An option that changes the targets of some of them, or of none."""


def change_between(old: HandlerSettings, new: HandlerSettings, *, built_in: bool) -> Change:
    """Compare two valid settings of one name."""
    if old.kind != new.kind:
        return Change(moved="kind")
    was, now = _place(old, built_in=built_in), _place(new, built_in=built_in)
    for option in (*was, *now):
        if was.get(option) != now.get(option) and not (built_in and _may_come_or_go(old.kind, option, was, now)):
            return Change(moved=option)
    listed = SHOWN_IN_TARGETS.get(old.kind, ()) if built_in else ()
    return Change(to_compare=next((each for each in listed if old.options.get(each) != new.options.get(each)), ""))


def digest_of(handlers: Iterable[tuple[HandlerSettings, bool]]) -> str:
    """Equal on nodes whose handlers have the same names, places and trash. Each comes with whether it is built in."""
    places = [
        (each.name, each.kind, sorted((_place(each, built_in=built_in) | _trash(each)).items()))
        for each, built_in in handlers
    ]
    return hashlib.sha256(ascii(sorted(places)).encode()).hexdigest()[:12]  # a `Secret` does not show its value


def _trash(settings: HandlerSettings) -> dict[str, object]:
    """It may change at any time, but a node that lacks it would delete for good as soon as it leads."""
    period = settings.options.get("trash")
    return {"trash": period} if settings.kind == "file" and period else {}


def _may_come_or_go(kind: str, option: str, was: Mapping[str, object], now: Mapping[str, object]) -> bool:
    if kind == "sql" and option.startswith("statements."):
        return option not in was or option not in now
    return kind == "file" and option.startswith("roots.") and option not in was


def _place(settings: HandlerSettings, *, built_in: bool) -> dict[str, object]:
    """The options that say where cleanups go, by their dotted keys."""
    kind, options = settings.kind, settings.options
    if not built_in:
        return {key: _by_source(value) for key, value in options.items()}
    left_out = (*HARMLESS.get(kind, ()), *SHOWN_IN_TARGETS.get(kind, ()))
    place = dict(_flattened({key: value for key, value in options.items() if key not in left_out}))
    for key in left_out:
        place.pop(key, None)
    if kind == "file":
        place = {key: value for key, value in place.items() if not key.startswith("roots")} | _roots(options)
    elif kind == "kubernetes" and options.get("verify_cluster", True):  # the server itself proves `cluster`
        place = {key: value for key, value in place.items() if key not in _OF_VERIFIED_CLUSTERS}
    elif kind == "sql":
        place |= _database(options) | _statements(options)
    elif kind in ("http", "grpc"):  # a secret among the headers is a credential; a plain one may choose a tenant
        is_sent = ("headers.", "metadata.")
        place = {key: each for key, each in place.items() if not (key.startswith(is_sent) and isinstance(each, Secret))}
    return place


def _flattened(table: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _flattened(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _by_source(value: object) -> object:
    """The value with its tables in one order, and without the content of secrets' files."""
    match value:
        case Secret(file=file) if file is not None:
            return Secret("", file)
        case Mapping():
            return {key: _by_source(value[key]) for key in sorted(value)}
        case list():
            return [_by_source(each) for each in value]
        case _:
            return value


def _roots(options: Mapping[str, object]) -> dict[str, object]:
    """The first root counts twice, because a relative path starts there."""
    given = reveal(options.get("roots"))
    if isinstance(given, list):
        given = {PurePath(path).name: path for path in given}
    paths = {f"roots.{name}": PurePath(path) for name, path in given.items()} if isinstance(given, dict) else {}
    return {**paths, "roots": next(iter(paths.values()), None)}


def _database(options: Mapping[str, object]) -> dict[str, object]:
    """Account, password and TLS may change. The server's settings may not, since `search_path` is among them."""
    with suppress(ValueError):
        address = Address(str(reveal(options.get("dsn"))))
        return {"dsn": (address.hosts, address.database, address.at_start, address.settings)}
    return {}


def _statements(options: Mapping[str, object]) -> dict[str, object]:
    given = options.get("statements")
    return {
        f"statements.{name}": _by_source({key: value for key, value in statement.items() if key != "unless_every"})
        for name, statement in (given.items() if isinstance(given, Mapping) else ())
    }
