"""The `worker` handler, which validates its options and derives the targets of cleanups that external workers run.

A cleanup's only parameters are `path` and `host`. Any other parameter could change what is deleted without changing the
target that the resource owns.

This module does not deal with tracking the connected workers.
"""

from collections.abc import Mapping, Sequence
from typing import ClassVar, override

import msgspec

from garbagetruck.base.hosts import HOST_FORM
from garbagetruck.cluster.handlers import CONTROL, RESERVED_PREFIX, reject_unknown_parameters
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Handler, InvalidParametersError, Store
from garbagetruck.cluster.handlers.settings import HandlerSettingsError, read_duration_ms, read_options
from garbagetruck.cluster.machine.records import WORKER_SCHEME, worker_prefix

PATH_BYTES_MAX = 2_048
ABSENT_MS_MIN = 1_000
ABSENT_MS_MAX = 365 * 24 * 3_600_000
DEAD_LETTER = "dead_letter"
DISCARD = "discard"


class WorkerOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options of a `worker` handler. docs/guides/workers.md describes them."""

    per_host: bool = False
    absent_max: str = "7d"
    when_absent: str = DEAD_LETTER
    may_keep: bool = False


class WorkerHandler(Handler):
    """The handler for cleanups that external workers carry out.

    This class only derives each cleanup's target. The executor passes the attempts to workers through an `Assignment`.
    The constructor raises `HandlerSettingsError` for invalid options.
    """

    scheme: ClassVar[str] = WORKER_SCHEME

    def __init__(self, options: Mapping[str, object], name: str) -> None:
        read = read_options(name, options, WorkerOptions)
        _check_when_absent(name, read)
        self.per_host = read.per_host
        self.absent_ms_max = read_duration_ms(name, "absent_max", read.absent_max, ABSENT_MS_MIN, ABSENT_MS_MAX)
        self.discards_when_absent = read.when_absent == DISCARD
        self._may_keep = read.may_keep
        self._name = name
        self._stores = (Store("", "a worker on each host" if read.per_host else "any worker"),)

    @override
    def list_stores(self) -> Sequence[Store]:
        return self._stores

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        if not self.per_host:
            reject_unknown_parameters(
                parameters, ("path",), "give `path` alone; `host` needs a handler with `per_host = true`"
            )
            return worker_prefix(self._name) + _get_validated_path(parameters)
        reject_unknown_parameters(parameters, ("path", "host"), "give `path` and `host`")
        host = parameters.get("host", "")
        path = _get_validated_path(parameters)
        if not HOST_FORM.fullmatch(host):
            problem = "is not the id of a host" if host else "is missing"
            raise InvalidParametersError("host", problem, "give the id that the worker has stored in its root")
        if f"/{RESERVED_PREFIX}" in f"/{path}":
            raise InvalidParametersError("path", f"has a name that begins with {RESERVED_PREFIX}", "use another name")
        return worker_prefix(self._name, host) + path

    @override
    def may_keep(self, parameters: Mapping[str, str]) -> bool:
        return self._may_keep

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        raise AssertionError("this handler's cleanups must run on a worker, not on a node")


def _check_when_absent(name: str, options: WorkerOptions) -> None:
    if options.when_absent not in (DEAD_LETTER, DISCARD):
        remedy = f'write "{DISCARD}", or "{DEAD_LETTER}", which is the default'
        raise HandlerSettingsError(name, "when_absent", f"is {options.when_absent!r}", remedy)
    if options.when_absent == DISCARD and not options.per_host:
        problem = f'"{DISCARD}" needs `per_host = true`, because a shared store outlives its workers'
        remedy = "remove `when_absent`, or set `per_host` if each worker cleans its own host"
        raise HandlerSettingsError(name, "when_absent", problem, remedy)


def _get_validated_path(parameters: Mapping[str, str]) -> str:
    """Return the `path` parameter, or raise `InvalidParametersError` if it is unsafe.

    Workers pass the path to commands unchanged, so it must not look like an option or escape from a folder.
    """
    path = parameters.get("path", "")
    if not path:
        raise InvalidParametersError("path", "is missing or empty", "name what to delete, as in carts/42")
    if path[0] in "/-":
        raise InvalidParametersError("path", f"begins with `{path[0]}`", "give a relative name, as in carts/42")
    if found := CONTROL.search(path):
        raise InvalidParametersError("path", f"contains {found[0]!a}", "use text without control characters")
    if len(path.encode()) > PATH_BYTES_MAX:
        raise InvalidParametersError("path", "is too long", f"use at most {PATH_BYTES_MAX} bytes")
    if any(segment in ("", ".", "..") for segment in path.split("/")):
        raise InvalidParametersError(
            "path", "has an empty segment, `.` or `..`", "write the path without such segments, as in carts/42"
        )
    return path
