"""FORMAT: the wire formats (*forms*) in which operations are written to the log and sent between nodes.

The state machine uses one class for each operation, but an operation can have several forms. A form is an array that
contains a tag, followed by some of the operation's fields. An operation is written in the first form that can represent
all of its values, so an operation that uses no new field stays readable for older nodes.

A released form must never change, and a tag must never be reused. To add a field, append it to the operation with a
default. Then add a form with a new tag and the newest feature level.
"""

from collections.abc import Callable, Sequence
from functools import reduce
from operator import itemgetter, or_
from typing import Any, get_args

import msgspec
from msgspec.structs import astuple

from garbagetruck.cluster.machine.records import operations as op
from garbagetruck.cluster.machine.records.operations import Operation, OperatorVerdict
from garbagetruck.cluster.machine.records.record import Entry

Values = tuple[Any, ...]


class Form:
    """One wire format of an operation: an array of its fields up to and including `last`.

    Fields that are named in `implied` are not written, and are decoded with the given values. All other fields after
    `last` are not written either, and are decoded with their defaults.
    """

    def __init__(self, tag: int, level: int, kind: type[Entry], last: str | None, **implied: object) -> None:
        self.tag = tag
        self.level = level
        """The lowest feature level that a node must support to read this format."""
        self.kind = kind
        fields = msgspec.structs.fields(kind)
        names = [each.name for each in fields]
        end = 0 if last is None else names.index(last) + 1
        carried = [each for each in fields[:end] if each.name not in implied]
        self.omitted = {each.name: each.default for each in fields[end:]} | implied
        """The fields that this format does not write, mapped to the values that they get when it is decoded."""
        self.array = msgspec.defstruct(
            kind.__name__, map(_field_declaration, carried), bases=(Entry,), frozen=True, tag=tag
        )
        """The msgspec type that validates and decodes arrays in this format."""
        self.carried_of = _make_tuple_getter([names.index(each.name) for each in carried])
        self.omitted_of = _make_tuple_getter([names.index(name) for name in self.omitted])
        self.omitted_values = tuple(self.omitted.values())
        order = [*self.array.__struct_fields__, *self.omitted]
        self._to_field_order = _make_tuple_getter([order.index(name) for name in names])
        self.read: Callable[[Entry], Any] = (
            self._read_with_omitted_fields if implied else lambda array: kind(*astuple(array))
        )
        """The function that converts a decoded array to its operation."""

    def _read_with_omitted_fields(self, array: Entry) -> Any:
        """Convert a decoded array to its operation, filling in the fields that the format does not write."""
        return self.kind(*self._to_field_order(astuple(array) + self.omitted_values))


def _field_declaration(field: msgspec.structs.FieldInfo) -> tuple[str, Any] | tuple[str, Any, Any]:
    """Return the tuple that declares this field to `msgspec.defstruct`."""
    return (field.name, field.type) if field.required else (field.name, field.type, field.default)


def _make_tuple_getter(positions: Sequence[int]) -> Callable[[Values], Values]:
    """Return a function that selects the items at `positions` from a tuple, and always returns them as a tuple."""
    if len(positions) > 1:
        return itemgetter(*positions)
    # For fewer than two items, `itemgetter` returns a tuple only if it is given a slice.
    if positions:
        return itemgetter(slice(positions[0], positions[0] + 1))
    return itemgetter(slice(0))


FORMS = (
    # The arguments are: tag, feature level, operation, last written field, and implied values of unwritten fields.
    Form(1, 1, op.EnterEpoch, "leader"),
    Form(2, 1, op.CreateCluster, "members"),
    Form(3, 1, op.RegisterMember, "member"),
    Form(4, 1, op.SetBounds, "bounds"),
    Form(5, 2, op.AddMember, "member"),
    Form(6, 2, op.RemoveMember, "member_id"),
    Form(7, 2, op.SettleMember, "settled"),
    Form(8, 2, op.NoteDigest, "digest"),
    Form(9, 2, op.ReportDigest, "digest"),
    Form(60, 3, op.NameIncarnation, "id"),
    Form(61, 4, op.KeepChronicles, None),
    Form(62, 7, op.AdoptLevel, "level"),
    # Leases and sessions
    Form(10, 1, op.AcquireLease, "labels"),
    Form(14, 7, op.AcquireLease, "caller"),
    Form(17, 8, op.AcquireLease, "generation"),
    Form(18, 9, op.AcquireLease, "only_comeback"),
    Form(27, 10, op.AcquireLease, "ticket_id"),
    Form(29, 10, op.AcquireLease, "is_drawn"),
    Form(160, 13, op.AcquireLease, "only_protects"),
    Form(196, 14, op.AcquireLease, "reads"),
    Form(11, 1, op.RenewLeases, "ttl_ms"),
    Form(93, 7, op.RenewLeases, "caller"),
    Form(12, 1, op.ReleaseLeases, "keep_resource"),
    Form(15, 7, op.ReleaseLeases, "reason", on_behalf=True),
    Form(24, 9, op.ReleaseLeases, "unanswered", on_behalf=True),
    Form(125, 10, op.ReleaseLeases, "keep_resource", moved_away=True),
    Form(135, 11, op.ReleaseLeases, "keep_resource", moved_away=True, kept_as=True),
    Form(195, 14, op.ReleaseLeases, "keep_resource", lease_stays=True),
    Form(120, 10, op.KeepTarget, "is_repeat"),
    Form(136, 11, op.KeepTarget, "labels"),
    Form(199, 14, op.NoteCopy, "lease_id"),
    Form(13, 1, op.ReleaseHolder, "limit"),
    Form(16, 7, op.ReleaseHolder, "reason", on_behalf=True),
    Form(20, 1, op.OpenSession, "ttl_ms"),
    Form(95, 7, op.OpenSession, "caller"),
    Form(19, 9, op.OpenSession, "only_comeback"),
    Form(28, 10, op.OpenSession, "ticket_id"),
    Form(21, 1, op.RenewSessions, "session_ids"),
    Form(96, 7, op.RenewSessions, "caller"),
    Form(26, 10, op.RenewSessions, "by_stream"),
    Form(34, 10, op.RenewSessions, "stream_id"),
    Form(132, 11, op.RenewSessions, "on_time_ms"),
    Form(35, 10, op.NoteStreamClosed, "heard_ms"),
    Form(22, 1, op.CloseSession, "session_id"),
    Form(23, 7, op.CloseSession, "session_id", on_behalf=True),
    Form(25, 9, op.CloseSession, "actor", on_behalf=True),
    Form(143, 12, op.CloseSession, "if_silent_since_ms", on_behalf=True),
    Form(90, 7, op.NoteRefusal, "keep"),
    Form(94, 8, op.NoteRefusal, "cause"),
    Form(121, 10, op.NoteRefusal, "lost"),
    # Resources and cleanups
    Form(30, 1, op.PlaceHold, "reason"),
    Form(98, 7, op.PlaceHold, "caller"),
    Form(33, 9, op.PlaceHold, "duration_ms"),
    Form(31, 1, op.RemoveHold, "hold_id"),
    Form(99, 7, op.RemoveHold, "caller"),
    Form(32, 4, op.ForgetResource, "force"),
    Form(40, 1, op.ClaimCleanup, "identity"),
    Form(48, 5, op.ClaimCleanup, "embargo_ms"),
    Form(49, 9, op.ClaimCleanup, "size_bytes"),
    Form(141, 12, op.ClaimCleanup, "batches"),
    Form(41, 1, op.ReportCleanup, "error", detailed=False),
    Form(80, 7, op.ReportCleanup, "put_off"),
    Form(87, 8, op.ReportCleanup, "trash_until_ms", detailed=True),
    Form(110, 9, op.ReportCleanup, "unanswered", detailed=True),
    Form(111, 9, op.ReportCleanup, "lifts_embargo", detailed=True),
    Form(142, 12, op.ReportCleanup, "batches", detailed=True),
    Form(161, 13, op.ReportCleanup, "is_referenced", detailed=True),
    Form(81, 7, op.PostponeCleanup, "again_in_ms"),
    Form(131, 11, op.PostponeCleanup, "is_locked"),
    Form(152, 12, op.PostponeCleanup, "is_timed"),
    Form(168, 13, op.PostponeCleanup, "is_undo_window"),
    Form(85, 8, op.KeepCleanup, "because"),
    Form(162, 13, op.KeepCleanup, "is_referenced"),
    Form(150, 12, op.NoteAbsentHost, "is_absent"),
    Form(151, 12, op.DiscardAbsent, "reason"),
    Form(42, 1, op.SettleCleanup, "resource", verdict=OperatorVerdict.RETRY, reason="", short=True),
    Form(43, 1, op.SettleCleanup, "reason", verdict=OperatorVerdict.DISCARD, short=True),
    Form(46, 5, op.SettleCleanup, "revision"),
    Form(84, 7, op.SettleCleanup, "target"),
    # Places whose files are held by rows
    Form(163, 13, op.RecordPlace, "location"),
    Form(164, 13, op.NoteTables, "tables"),
    Form(165, 13, op.TrustTables, "rebuilt_ms"),
    Form(166, 13, op.EndPlace, "target"),
    Form(167, 13, op.OrphanDropped, "cleanup"),
    Form(169, 13, op.RenamePlace, "name"),
    Form(180, 14, op.EndPlace, "name"),
    Form(181, 14, op.SetSurveyKey, "key"),
    Form(182, 14, op.NoteSurvey, "summary"),
    Form(183, 14, op.NoteRival, "rival"),
    Form(184, 14, op.OverruleRival, "rival"),
    Form(185, 14, op.ApproveSurvey, "missing"),
    Form(186, 14, op.WithdrawOrphan, "because"),
    Form(187, 14, op.EndPostponement, "generation"),
    Form(188, 14, op.NoteReturn, "because"),
    # Erasures
    Form(170, 13, op.EraseResource, "must_find"),
    Form(171, 13, op.CancelErasure, "erasure_id"),
    # Pauses, brakes and settings
    Form(44, 1, op.PauseCleanups, "reason"),
    Form(45, 1, op.ResumeCleanups, "release_brake"),
    Form(122, 10, op.ResumeCleanups, "end_wait"),
    Form(70, 4, op.OpenBreaker, "pause_ms_max"),
    Form(71, 4, op.CloseBreaker, "reason"),
    Form(72, 4, op.SetFleetBrake, "given"),
    Form(73, 9, op.RecordStores, "rows"),
    Form(133, 11, op.NoteRootConflict, "conflict"),
    Form(140, 12, op.NoteReusedRoot, "is_reused"),
    Form(50, 1, op.SetNamespace, "given"),
    Form(83, 7, op.SetNamespace, "brake_wait_ms_max"),
    Form(130, 11, op.SetNamespace, "silence_wait_ms"),
    Form(134, 11, op.SetNamespace, "scratch_grace_ms"),
    Form(63, 5, op.BoundStories, "first"),
    Form(91, 7, op.SetLimits, "history_mib_max"),
    Form(86, 8, op.SetLimits, "keeps_mib_max"),
    Form(92, 7, op.DeleteNamespace, "actor"),
)

OF_ARRAY = {each.array: each for each in FORMS}
OF_TAG = {each.tag: each for each in FORMS}
_READERS = {each.array: each.read for each in FORMS}
_OF_KIND = {kind: [each for each in FORMS if each.kind is kind] for kind in get_args(Operation)}


def form_for_operation(operation: Operation) -> Form:
    """Return the wire format that is used to write this operation."""
    return OF_TAG[operation_to_tagged_array(operation)[0]]


def operation_to_tagged_array(operation: Operation) -> Values:
    """Convert an operation to a tagged array, using the first wire format that can represent all of its values."""
    fields = astuple(operation)
    for form in _OF_KIND[type(operation)]:
        if form.omitted_of(fields) == form.omitted_values:
            return (form.tag, *form.carried_of(fields))
    raise AssertionError(f"no wire format can represent {operation!r}")


def arrays_to_operations(arrays: Sequence[Entry]) -> tuple[Any, ...]:
    """Convert decoded arrays to operations."""
    return tuple([_READERS[type(each)](each) for each in arrays])


def array_types_for(operations: object) -> Any:
    """Given a union of operation classes, return the union of all their array types, for use with a msgspec decoder."""
    return reduce(or_, (form.array for kind in get_args(operations) for form in _OF_KIND[kind]))


def to_short_verdict_form(verdict: op.SettleCleanup) -> op.SettleCleanup:
    """If the operation is an operator's plain retry or discard of a cleanup, return it with `short=True`.

    It is then written to the log in the original, short format (feature level 1). Return any other operation unchanged.
    """
    short = msgspec.structs.replace(verdict, short=True)
    fits = any(form.omitted_of(astuple(short)) == form.omitted_values for form in _OF_KIND[op.SettleCleanup])
    return short if fits else verdict
