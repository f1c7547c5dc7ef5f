"""Validates the arguments of operations, and defines their limits.

The node that receives an operation validates it, so that an invalid operation never enters the log. `apply` validates
it again, because the log may have been written by a different version. The limits therefore affect how old entries
replay, and may change only with a new feature level. Refusals use the field names of the public API.
"""

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from msgspec.structs import asdict

from garbagetruck.base.namespace_settings import (
    APPENDED_SETTINGS,
    BRAKE_HOLDERS_MAX,
    GRACE_MS_MAX,
    SECTIONS,
    SETTINGS,
    Setting,
    Unit,
)
from garbagetruck.base.targets import TARGET_BYTES_MAX, TARGET_SEGMENTS_MAX
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine.records.bounds import HISTORY_MIB_DEFAULT, Bounds
from garbagetruck.cluster.machine.records.cleanups import CleanupSpec
from garbagetruck.cluster.machine.records.keys import TOKEN_LIMIT, Labels
from garbagetruck.cluster.machine.records.members import MemberRecord
from garbagetruck.cluster.machine.records.namespaces import DEFAULT_NAMESPACE
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    AddMember,
    ApproveSurvey,
    BoundStories,
    CancelErasure,
    ClientOperation,
    CloseBreaker,
    CloseSession,
    EndPlace,
    EraseResource,
    ForgetResource,
    KeepTarget,
    Mutation,
    NoteCopy,
    NoteRefusal,
    NoteStreamClosed,
    NoteTables,
    OnCluster,
    OnResource,
    OpenSession,
    OperatorVerdict,
    OrphanDropped,
    OverruleRival,
    PauseCleanups,
    PlaceHold,
    RecordPlace,
    ReleaseHolder,
    ReleaseLeases,
    RemoveHold,
    RemoveMember,
    RenamePlace,
    RenewLeases,
    RenewSessions,
    ResumeCleanups,
    SetFleetBrake,
    SetLimits,
    SetNamespace,
    SettleCleanup,
    TrustTables,
)
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.records.target_index import TargetIndex

NAMESPACE_BYTES_MAX = 63
RESOURCE_BYTES_MAX = 1_024
HOLDER_BYTES_MAX = 256
ID_BYTES_MAX = 64
REQUEST_ID_BYTES_MAX = 192
REASON_BYTES_MAX = 1_024
LABELS_MAX = 32
LABEL_KEY_BYTES_MAX = 64
LABEL_VALUE_BYTES_MAX = 256
HANDLER_BYTES_MAX = 64
PARAMETERS_MAX = 32
PARAMETER_KEY_BYTES_MAX = 64
PARAMETER_VALUE_BYTES_MAX = 4_096
CLEANUPS_MAX = 8
CLEANUPS_BYTES_MAX = 65_536
"""The maximum total size of the parameters and targets in a list of cleanups.

With this limit, a resource with several cleanups cannot be larger than the largest resource with one cleanup.
"""
LIMITS_MIN_MAX = {
    "namespaces_max": (1, 10_000),
    "leases_per_resource_max": (1, 10_000),
    "holds_per_resource_max": (1, 1_000),
    "history_mib_max": (HISTORY_MIB_DEFAULT, 4_096),
    "keeps_mib_max": (0, 16_384),
}
"""The minimum and maximum of each cluster-wide limit that `SetLimits` can set.

The per-resource maximums are low because every change to a resource rewrites its lists of leases and holds.
"""
ITEMS_PER_OPERATION_MAX = 1_000
COUNT_MAX = 100_000_000
ERROR_BYTES_MAX = 1_024
STORIES_MS_MIN = 60_000
STORIES_MS_MAX = 3_650 * DAY_MS
HOLD_MS_MAX = 3_650 * DAY_MS
TABLES_BYTES_MAX = 65_536
"""The maximum size of the text that identifies the tables of a place."""
NAMESPACE_FORM = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?")
NAMESPACE_FORM_MESSAGE = "must consist of `[a-z0-9-]`, and begin and end with a letter or a digit"
MEMBER_ID_BYTES_MAX = 64
WHOLE_CLUSTER = (PauseCleanups, ResumeCleanups, OnCluster)
"""The operations that accept an empty namespace, which means the whole cluster."""
ADDRESS_BYTES_MAX = 261
"""The maximum length of `host:port`: 253 bytes for the host, a colon, five digits, and two brackets for IPv6."""
PORT_MAX = 65_535


# The forbidden characters are listed explicitly, because `str.isprintable` depends on Python's Unicode version, which
# may differ between nodes.
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_MEMBER_ID = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]*[A-Za-z0-9])?")
_ADDRESS = re.compile(r"(?:\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9](?:[A-Za-z0-9.-]*[A-Za-z0-9])?):([0-9]{1,5})")
_CANONICAL_TARGET = re.compile(r"[a-z0-9+.-]{1,32}:(?:/(?!\.{1,2}(?:/|\Z))[^/]+)+")
_is_canonical = lru_cache(maxsize=256)(_CANONICAL_TARGET.fullmatch)


class _InvalidArgument(Exception):
    """An internal exception that carries the refusal for an invalid argument up to `check_operation`."""

    def __init__(self, field: str, message: str, **values: int) -> None:
        super().__init__(message)
        metadata = tuple((name, str(value)) for name, value in values.items())
        self.refusal = Refused(Reason.INVALID_ARGUMENT, f"{field}: {message}", field, metadata=metadata)


def check_operation(operation: ClientOperation, bounds: Bounds) -> Refused | None:
    """Return a refusal if the operation has an invalid argument, or else None.

    This does not read the replicated state.
    """
    try:
        _CHECKS.get(type(operation), _check_mutation)(operation, bounds)
        if operation.namespace != DEFAULT_NAMESPACE:  # The default namespace is the most common, and is always valid.
            whole_cluster = not operation.namespace and isinstance(operation, WHOLE_CLUSTER)
            _check_namespace_name(operation.namespace, empty=whole_cluster)
    except _InvalidArgument as error:
        return error.refusal
    return None


def check_place_operation(operation: RecordPlace | NoteTables | OrphanDropped) -> Refused | None:
    """Return a refusal if a node's own operation on a place has an invalid argument, or else None.

    The arguments come from a configuration file or a database, so they can be as wrong as those of a client.
    """
    try:
        match operation:
            case RecordPlace():
                _check_target(operation.target)
                _check_text("handler", operation.handler, HANDLER_BYTES_MAX)
                _check_text("name", operation.name, RESOURCE_BYTES_MAX)
                _check_text("location", operation.location, TARGET_BYTES_MAX)
            case NoteTables():
                _check_text("tables", operation.tables, TABLES_BYTES_MAX)
            case OrphanDropped():
                _check_text("resource", operation.resource, RESOURCE_BYTES_MAX)
                _check_cleanup(operation.cleanup)
    except _InvalidArgument as error:
        return error.refusal
    return None


def _check_renewal(operation: RenewLeases, bounds: Bounds) -> None:
    _check_ids("lease_ids", operation.lease_ids)
    if operation.ttl_ms:
        _check_ttl(operation.ttl_ms, bounds)


def _check_release(operation: ReleaseLeases, _: Bounds) -> None:
    _check_actor_and_reason(operation)
    _check_ids("lease_ids", operation.lease_ids)


def _check_keep(operation: KeepTarget, _: Bounds) -> None:
    _check_text("holder", operation.holder, HOLDER_BYTES_MAX, empty=True)
    _check_text("place", operation.name, TARGET_BYTES_MAX)
    _check_key_value_pairs("labels", operation.labels, LABELS_MAX, LABEL_KEY_BYTES_MAX, LABEL_VALUE_BYTES_MAX)
    if operation.cleanup is not None:
        _check_cleanup(operation.cleanup)
    _check_range("generation", operation.generation, 0, TOKEN_LIMIT)


def _check_copy(operation: NoteCopy, _: Bounds) -> None:
    _check_ids("lease_id", (operation.lease_id,))


def _check_holder_release(operation: ReleaseHolder, _: Bounds) -> None:
    _check_actor_and_reason(operation)
    _check_text("holder", operation.holder, HOLDER_BYTES_MAX)
    _check_range("limit", operation.limit, 1, COUNT_MAX)


def _check_open_session(operation: OpenSession, bounds: Bounds) -> None:
    _check_text("holder", operation.holder, HOLDER_BYTES_MAX)
    _check_text("session_id", operation.session_id, ID_BYTES_MAX)
    _check_text("request_id", operation.request_id, REQUEST_ID_BYTES_MAX, empty=True)
    _check_ttl(operation.ttl_ms, bounds)


def _check_heartbeat(operation: RenewSessions, _: Bounds) -> None:
    _check_ids("session_ids", operation.session_ids)
    if operation.stream_id:
        _check_ids("stream_id", (operation.stream_id,))


def _check_stream_closed(operation: NoteStreamClosed, _: Bounds) -> None:
    _check_ids("session_id", (operation.session_id,))
    _check_ids("stream_id", (operation.stream_id,))


def _check_close_session(operation: CloseSession, _: Bounds) -> None:
    _check_text("actor", operation.actor, HOLDER_BYTES_MAX, empty=True)
    _check_text("session_id", operation.session_id, ID_BYTES_MAX)


def _check_actor_and_reason(operation: ReleaseLeases | ReleaseHolder) -> None:
    """Validate the actor and the reason of a release that is made on the holder's behalf."""
    if operation.on_behalf:
        _check_text("actor", operation.actor, HOLDER_BYTES_MAX, empty=True)
        _check_text("reason", operation.reason, REASON_BYTES_MAX, empty=True)


def _check_note_refusal(operation: NoteRefusal, _: Bounds) -> None:
    _check_text("grant", operation.grant, HOLDER_BYTES_MAX, empty=True)
    _check_text("holder", operation.holder, HOLDER_BYTES_MAX, empty=True)
    for field, ids in (("lease_ids", operation.lease_ids), ("session_ids", operation.session_ids)):
        if ids:
            _check_ids(field, ids)
    count = max(len(operation.resources), len(operation.lost))
    if count > ITEMS_PER_OPERATION_MAX:
        raise _InvalidArgument("resources", f"has {count} entries; at most {ITEMS_PER_OPERATION_MAX} are allowed")
    for prefix in operation.prefixes:
        _check_text("prefixes", prefix, HOLDER_BYTES_MAX, empty=True)


def _check_mutation(operation: Mutation, _: Bounds) -> None:
    """Validate an administrative operation, such as placing a hold or changing a namespace."""
    _check_text("request_id", operation.request_id, REQUEST_ID_BYTES_MAX, empty=True)
    _check_text("actor", operation.actor, HOLDER_BYTES_MAX, empty=True)
    if isinstance(operation, OnResource):
        _check_text("resource", operation.resource, RESOURCE_BYTES_MAX)
    if isinstance(operation, PlaceHold):
        _check_range("duration_ms", operation.duration_ms, 0, HOLD_MS_MAX)
    if isinstance(operation, TrustTables | RenamePlace | EndPlace | OverruleRival | ApproveSurvey):
        _check_text("target", operation.target, TARGET_BYTES_MAX)
    if isinstance(operation, RenamePlace):
        _check_text("handler", operation.handler, HANDLER_BYTES_MAX)
        _check_text("name", operation.name, RESOURCE_BYTES_MAX)
    if isinstance(operation, EraseResource | CancelErasure):
        _check_erasure(operation)
    _check_mutation_arguments(operation)
    if isinstance(operation, PlaceHold | ForgetResource | PauseCleanups | ResumeCleanups | CloseBreaker):
        _check_text("reason", operation.reason, REASON_BYTES_MAX, empty=True)


def _check_mutation_arguments(operation: Mutation) -> None:
    """Validate the arguments that are specific to each type of administrative operation."""
    match operation:
        case PlaceHold() | RemoveHold():
            _check_text("hold_id", operation.hold_id, ID_BYTES_MAX)
        case ForgetResource():
            _check_range("generation", operation.generation, 0, TOKEN_LIMIT)
        case SettleCleanup():
            _check_verdict(operation)
        case SetNamespace():
            _check_settings(operation)
        case AddMember():
            _check_member(operation.member)
        case RemoveMember():
            _check_text("member_id", operation.member_id, MEMBER_ID_BYTES_MAX)
        case CloseBreaker():
            _check_text("handler", operation.handler, HANDLER_BYTES_MAX)
        case SetFleetBrake():
            _check_fleet_brake_settings(operation)
        case BoundStories():
            _check_range("age_ms", operation.age_ms, STORIES_MS_MIN, STORIES_MS_MAX)
        case SetLimits():
            for name, value in operation.given_limits.items():
                _check_range(name, value, *LIMITS_MIN_MAX[name])
        case _:
            pass


def _check_verdict(operation: SettleCleanup) -> None:
    """Validate an operator's decision on a cleanup, such as a retry or a discard."""
    _check_range("generation", operation.generation, 0, TOKEN_LIMIT)
    _check_range("revision", operation.revision, 0, TOKEN_LIMIT)
    # An operator who marks a cleanup as done or abandoned takes responsibility for its target, and so must give a name
    # and a reason. `cleanup now` requires only a reason.
    optional = operation.verdict in (OperatorVerdict.RETRY, OperatorVerdict.DISCARD)
    _check_text("actor", operation.actor, HOLDER_BYTES_MAX, empty=optional or operation.verdict is OperatorVerdict.NOW)
    _check_text("reason", operation.reason, REASON_BYTES_MAX, empty=optional)
    if operation.target is not None:
        _check_target(operation.target)
        if operation.verdict is not OperatorVerdict.RETRY:
            raise _InvalidArgument("retarget", "is allowed only with a retry")


def _check_erasure(operation: EraseResource | CancelErasure) -> None:
    _check_text("thing", operation.thing, TARGET_BYTES_MAX)
    _check_text("reason", operation.reason, REASON_BYTES_MAX, empty=isinstance(operation, CancelErasure))
    if isinstance(operation, EraseResource):
        _check_range("generation", operation.generation, 0, TOKEN_LIMIT)
        _check_cleanups(operation.cleanups)


def _check_member(member: MemberRecord) -> None:
    _check_text("member.id", member.id, MEMBER_ID_BYTES_MAX)
    if _MEMBER_ID.fullmatch(member.id) is None:
        raise _InvalidArgument(
            "member.id", "must consist of letters, digits, `.`, `_` and `-`, and begin and end with a letter or a digit"
        )
    addresses: dict[str, str] = {}
    for part in ("api", "http", "raft", "peer"):
        field = f"member.{part}"
        address = getattr(member, part)
        _check_text(field, address, ADDRESS_BYTES_MAX)
        found = _ADDRESS.fullmatch(address)
        if found is None or not 0 < int(found[1]) <= PORT_MAX:
            raise _InvalidArgument(field, f"is {address!r}; it must be host:port with a port from 1 to {PORT_MAX}")
        other = addresses.setdefault(address, part)
        if other != part:
            raise _InvalidArgument(field, f"is {address}, the same as member.{other}; give each its own port")
    _check_text("member.disk_id", member.disk_id, ID_BYTES_MAX, empty=True)


def _check_acquire(operation: AcquireLease, bounds: Bounds) -> None:
    _check_text("resource", operation.resource, RESOURCE_BYTES_MAX)
    _check_text("holder", operation.holder, HOLDER_BYTES_MAX, empty=bool(operation.session_id))
    _check_text("lease_id", operation.lease_id, ID_BYTES_MAX)
    _check_text("request_id", operation.request_id, REQUEST_ID_BYTES_MAX, empty=True)
    if operation.session_id:
        _check_text("session_id", operation.session_id, ID_BYTES_MAX)
        if operation.ttl_ms:
            raise _InvalidArgument("ttl_ms", "a lease in a session lives as long as the session; leave ttl_ms out (0)")
    else:
        _check_ttl(operation.ttl_ms, bounds)
    if operation.grace_ms:
        _check_range("grace_ms", operation.grace_ms, 0, GRACE_MS_MAX)
    if operation.labels:
        _check_key_value_pairs("labels", operation.labels, LABELS_MAX, LABEL_KEY_BYTES_MAX, LABEL_VALUE_BYTES_MAX)
    if operation.later:
        if operation.cleanup is None:
            raise _InvalidArgument("cleanups", "has later cleanup steps, but the first step is missing")
        _check_cleanups((operation.cleanup, *operation.later))
    elif operation.cleanup is not None:
        _check_cleanup(operation.cleanup)
    if operation.generation:
        _check_range("generation", operation.generation, 0, TOKEN_LIMIT)
    if operation.lost_generation:
        _check_range("lost_generation", operation.lost_generation, 0, TOKEN_LIMIT)
    if operation.unkeep:
        _check_unkeep(operation)
    if operation.only_protects:
        _check_protection(operation)


def _check_unkeep(operation: AcquireLease) -> None:
    if operation.cleanup is None:
        raise _InvalidArgument("unkeep", "requires a cleanup; specify the cleanup whose target was kept")
    if operation.generation:
        raise _InvalidArgument("unkeep", "is given together with generation; give one of the two")


def _check_protection(operation: AcquireLease) -> None:
    """Validate an acquire whose lease only protects its target."""
    if operation.cleanup is None or operation.later:
        raise _InvalidArgument("only_protects", "requires exactly one cleanup, which names the target to protect")
    if operation.unkeep or operation.is_drawn:
        raise _InvalidArgument("only_protects", "is for a file that is only read, not for one that is new or unkept")


_CHECKS: dict[type, Callable[[Any, Bounds], None]] = {
    AcquireLease: _check_acquire,
    RenewLeases: _check_renewal,
    ReleaseLeases: _check_release,
    KeepTarget: _check_keep,
    NoteCopy: _check_copy,
    ReleaseHolder: _check_holder_release,
    OpenSession: _check_open_session,
    RenewSessions: _check_heartbeat,
    NoteStreamClosed: _check_stream_closed,
    CloseSession: _check_close_session,
    NoteRefusal: _check_note_refusal,
}
"""The validation function for each operation that holders send. All other operations use `_check_mutation`."""


def _check_cleanups(cleanups: tuple[CleanupSpec, ...]) -> None:
    """Validate the number of the cleanups, each one, their total size, and that their targets do not overlap."""
    if len(cleanups) > CLEANUPS_MAX:
        raise _InvalidArgument("cleanups", f"has {len(cleanups)} entries; at most {CLEANUPS_MAX} are allowed")
    earlier = TargetIndex()
    size = 0
    for position, each in enumerate(cleanups):
        field = f"cleanups[{position}]"
        try:
            _check_cleanup(each)
        except _InvalidArgument as error:
            raise _InvalidArgument(error.refusal.field.replace("cleanup", field, 1), str(error)) from None
        if earlier.owner(each.target) is not None or earlier.overlap(each.target) is not None:
            raise _InvalidArgument(
                field, f"its target {each.target!r} overlaps that of an earlier cleanup; list each target only once"
            )
        earlier.take(each.target, position)
        parameters_text = "".join(key + value for key, value in each.parameters)
        size += len((each.target + parameters_text).encode())
    if size > CLEANUPS_BYTES_MAX:
        raise _InvalidArgument(
            "cleanups", f"has {size} bytes of parameters and targets; at most {CLEANUPS_BYTES_MAX} are allowed"
        )


def _check_cleanup(cleanup: CleanupSpec) -> None:
    _check_text("cleanup.handler", cleanup.handler, HANDLER_BYTES_MAX)
    _check_key_value_pairs(
        "cleanup.parameters", cleanup.parameters, PARAMETERS_MAX, PARAMETER_KEY_BYTES_MAX, PARAMETER_VALUE_BYTES_MAX
    )
    _check_target(cleanup.target)


def _check_target(target: str) -> None:
    """Validate that a target is within the size limits, and has the canonical form `scheme:/segment/segment`."""
    _check_text("cleanup.target", target, TARGET_BYTES_MAX)
    if target.count("/") > TARGET_SEGMENTS_MAX:
        raise _InvalidArgument("cleanup.target", f"has more than {TARGET_SEGMENTS_MAX} segments")
    folder, _, last = target.rpartition("/")  # Many targets share a folder, so the folder's check is cached.
    if last in {"", ".", ".."} or not _is_canonical(f"{folder}/x"):
        # Targets are compared segment by segment, so an empty, `.` or `..` segment could hide an overlap.
        raise _InvalidArgument(
            "cleanup.target",
            "is not canonical: it must have the form `scheme:/segment/segment`, "
            "and no segment may be empty, `.` or `..`",
        )


_SETTING_OF_NAME = {each.name: each for each in SETTINGS}
_SETTING_OF_APPENDED_FIELD = {each.stored_as: each for each in APPENDED_SETTINGS}


def _check_settings(operation: SetNamespace) -> None:
    """Validate each namespace setting on its own. `set_namespace` checks that they are consistent with each other.

    If several are invalid, every version must refuse the same one. So the order is not that of `SETTINGS`, which may
    change, but that of the operation's fields, with shares last.
    """
    values = _read_sections(operation)
    for field, value in asdict(operation).items():
        if field in _SETTING_OF_APPENDED_FIELD and value is not None:
            values[_SETTING_OF_APPENDED_FIELD[field]] = value
    for setting, value in values.items():
        if setting.bounds is not None:
            _check_range(setting.name, value, *setting.bounds)
    for setting, value in values.items():
        if setting.unit is Unit.SHARE:
            _check_share(setting.name, value)


def _read_sections(operation: SetNamespace) -> dict[Setting, Any]:
    """Return the values in the operation's sections that its `given` selects. Refuse a name that no section has."""
    values = {}
    for section in SECTIONS:
        for field, value in asdict(getattr(operation, section)).items():
            values[f"{section}.{field}"] = value
    given = set(values if operation.given is None else operation.given)
    if unknown := given - values.keys():
        raise _InvalidArgument("given", f"names an unknown setting: {min(unknown)!r}")
    return {_SETTING_OF_NAME[name]: value for name, value in values.items() if name in given}


def _check_fleet_brake_settings(operation: SetFleetBrake) -> None:
    given = set(operation.given)
    known = set(operation.settings.__struct_fields__)
    if not given <= known:
        raise _InvalidArgument("given", f"names an unknown setting: {min(given - known)!r}")
    if "holders_min" in given:
        _check_range("holders_min", operation.settings.holders_min, 1, BRAKE_HOLDERS_MAX)
    if "share" in given:
        _check_share("share", operation.settings.share)


@lru_cache(maxsize=1_024)
def _check_namespace_name(name: str, *, empty: bool) -> None:
    """Validate a namespace name. If `empty` is True, also accept "", which means the whole cluster."""
    _check_text("namespace", name, NAMESPACE_BYTES_MAX, empty=empty)
    if name and NAMESPACE_FORM.fullmatch(name) is None:
        raise _InvalidArgument("namespace", NAMESPACE_FORM_MESSAGE)


def _check_ttl(ttl_ms: int, bounds: Bounds) -> None:
    _check_range("ttl_ms", ttl_ms, bounds.ttl_ms_min, bounds.ttl_ms_max)


def _check_ids(field: str, ids: tuple[str, ...]) -> None:
    """Validate that a list of ids is neither empty nor too long, and that no id is empty or too long."""
    if not ids:
        raise _InvalidArgument(field, "is empty; specify at least one item")
    if len(ids) > ITEMS_PER_OPERATION_MAX:
        raise _InvalidArgument(
            field, f"has {len(ids)} items; at most {ITEMS_PER_OPERATION_MAX} are allowed in one request"
        )
    for item in ids:
        if not 0 < len(item) <= ID_BYTES_MAX:
            _check_text(field, item, ID_BYTES_MAX)


def _check_text(field: str, value: str, bytes_max: int, *, empty: bool = False) -> None:
    """Validate that a string is valid UTF-8 of at most `bytes_max` bytes, without control characters.

    The empty string is accepted only if `empty` is True.
    """
    if value.isascii() and 0 < len(value) <= bytes_max and value.isprintable():
        return
    if not value:
        if empty:
            return
        raise _InvalidArgument(field, "is empty; it needs a value")
    size = len(value.encode("utf-8", "surrogatepass"))
    if size > bytes_max:
        raise _InvalidArgument(field, f"is {size} bytes long; at most {bytes_max} bytes are allowed")
    if _SURROGATE.search(value):
        raise _InvalidArgument(field, "is not valid UTF-8")
    if _CONTROL.search(value):
        raise _InvalidArgument(field, "contains a control character; use printable text")


def _check_range(field: str, value: int, least: int, most: int) -> None:
    if not least <= value <= most:
        raise _InvalidArgument(
            field, f"is {value}; it must be from {least} to {most}", value=value, minimum=least, maximum=most
        )


def _check_share(field: str, value: float) -> None:
    if not 0.0 < value < 1.0:
        raise _InvalidArgument(field, f"is {value}; it must be above 0 and below 1")


def _check_key_value_pairs(field: str, pairs: Labels, most: int, key_max: int, value_max: int) -> None:
    """Validate labels or parameters: their number, each key and value, and that the keys are sorted and unique."""
    previous_key: str | None = None
    if len(pairs) > most:
        raise _InvalidArgument(field, f"has {len(pairs)} entries; at most {most} are allowed")
    for key, value in pairs:
        text = key + value
        if not (0 < len(key) <= key_max and len(value) <= value_max and text.isascii() and text.isprintable()):
            # This is the slow path: the field names are formatted only for a pair that fails the quick check above.
            _check_text(f"{field}.key", key, key_max)
            _check_text(f"{field}[{key}]", value, value_max, empty=True)
        if previous_key is not None and key <= previous_key:
            raise _InvalidArgument(field, "must be sorted by key, without duplicate keys")
        previous_key = key
