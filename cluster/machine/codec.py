"""Bytes to and from values: the log's batches, and what nodes forward to each other.

Strict in both directions: unknown tags, wrong types and missing fields are errors, never guesses.
"""

from collections.abc import Sequence
from typing import Any, Generic, TypeVar

import msgspec

from garbagetruck.cluster.machine import features, forms
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.model import Entry
from garbagetruck.cluster.machine.operations import Batch, CreateCluster, ForwardedOperation, Operation, RegisterMember
from garbagetruck.cluster.machine.outcomes import Outcome

STAMP_MS_MAX = 1 << 53
"""285,000 years. Below this, no sum of a stamp and a bound exceeds 64 bits."""

TAG_BYTES_MAX = 4
"""With it, the header of its array may grow."""

A = TypeVar("A")


class _WrittenBatch(Entry, Generic[A], frozen=True):
    """A `Batch` whose operations are still in their forms."""

    format: int
    epoch: int
    at_ms: int
    proposer: str
    sequence: int
    operations: tuple[A, ...]
    unix_ms: int = 0


_Written: Any = forms.arrays_of(Operation)
_Forwarded: Any = forms.arrays_of(ForwardedOperation)
_encoder = msgspec.msgpack.Encoder()
_batch_decoder = msgspec.msgpack.Decoder(_WrittenBatch[_Written])
_operations_decoder = msgspec.msgpack.Decoder(tuple[_Forwarded, ...])
_outcomes_decoder = msgspec.msgpack.Decoder(tuple[Outcome, ...])
_format_decoder = msgspec.msgpack.Decoder(list[msgspec.Raw])


class Unreadable(Exception):
    """The bytes are damaged, or of the wrong kind."""


class FormatTooNew(Exception):
    """The bytes need a higher feature level than this node has."""

    def __init__(self, what: str, found: int, level: int) -> None:
        super().__init__(f"{what} of format {found}, this node reads up to {level}")
        self.found = found
        self.level = level

    @property
    def remedy(self) -> str:
        """What an operator can do, as a clause."""
        if self.found <= LEVEL_NEWEST:
            return f"set node.feature_level to {self.found}, or more"
        return "start the version that wrote it, or a newer one"


def encode_batch(batch: Batch, *, lowest_format: bool = False) -> bytes:
    """`lowest_format`: write the lowest format that the batch needs, in place of its own."""
    arrays = list(map(_written, batch.operations))
    needed = batch.format
    if lowest_format:
        needed = _needed([forms.OF_TAG[tag] for tag in {each[0] for each in arrays}], batch.operations, batch.unix_ms)
    fields = (needed, batch.epoch, batch.at_ms, batch.proposer, batch.sequence, arrays)
    return _encoder.encode((*fields, batch.unix_ms) if batch.unix_ms else fields)


def _written(operation: Any) -> forms.Values:
    """The two operations that hold members at level 1 omit a member's unset later fields. `AddMember` never does."""
    written = forms.write(operation)
    if type(operation) is RegisterMember:
        return (*written[:-1], operation.member.written())
    if type(operation) is CreateCluster:
        return (*written[:-1], [each.written() for each in operation.members])
    return written


def decode_batch(payload: bytes, level: int = LEVEL_NEWEST) -> Batch:
    """Raise `Unreadable` for anything but a batch, `FormatTooNew` for one of a later format than `level`.

    A batch whose format is below what its operations need is unreadable: a node of a lower level would misread it.
    """
    try:
        batch = _batch_decoder.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        newer = _format_of(payload)
        if newer is not None and newer > level:
            raise FormatTooNew("batch", newer, level) from error
        raise Unreadable(f"not a batch: {error}") from error
    if batch.format > level:
        raise FormatTooNew("batch", batch.format, level)
    operations = forms.read(batch.operations)
    used = [forms.OF_ARRAY[array] for array in set(map(type, batch.operations))]
    if batch.format < _needed(used, operations, batch.unix_ms):
        raise Unreadable(f"not a batch: format {batch.format} is below what is in it")
    if not 0 <= batch.at_ms <= STAMP_MS_MAX or not 0 <= batch.unix_ms <= STAMP_MS_MAX:
        raise Unreadable(f"not a batch: its stamp {batch.at_ms} or its time of day {batch.unix_ms} is out of range")
    return Batch(batch.format, batch.epoch, batch.at_ms, batch.proposer, batch.sequence, operations, batch.unix_ms)


def _needed(used: Sequence[forms.Form], operations: Sequence[Operation], unix_ms: int) -> int:
    """`features.format_of`, from the forms where they suffice. That spares a look at each operation."""
    needed = features.Features.time_of_day.level if unix_ms else features.LEVEL_OLDEST
    for form in used:
        if form.kind in features.LEVEL_BY_VALUE:
            needed = max(needed, *[features.level_of_values(each) for each in operations if type(each) is form.kind])
        needed = max(needed, form.level)
    return needed


def require_readable(payload: bytes, level: int) -> None:
    """Raise `FormatTooNew` for a batch of a later format than `level`. Many times faster than decoding it."""
    found = _format_of(payload)
    if found is not None and found > level:
        raise FormatTooNew("batch", found, level)


def _format_of(payload: bytes) -> int | None:
    try:
        return msgspec.msgpack.decode(_format_decoder.decode(payload)[0], type=int)
    except (msgspec.MsgspecError, IndexError, RecursionError):
        return None


def encode_operations(operations: Sequence[Operation]) -> bytes:
    return _encoder.encode(list(map(_written, operations)))


def size_bytes_max(operations: Sequence[Operation]) -> int:
    """No less than `encode_operations` takes, and found far sooner: all fields count, and the longest tag."""
    return len(_encoder.encode(operations)) + TAG_BYTES_MAX * len(operations)


def decode_operations(payload: bytes) -> tuple[ForwardedOperation, ...]:
    """Raise `Unreadable` for anything else."""
    try:
        return forms.read(_operations_decoder.decode(payload))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Unreadable(f"not a sequence of operations: {error}") from error


def encode_outcomes(outcomes: Sequence[Outcome]) -> bytes:
    return _encoder.encode(tuple(outcomes))


def decode_outcomes(payload: bytes) -> tuple[Outcome, ...]:
    """Raise `Unreadable` for anything else."""
    try:
        return _outcomes_decoder.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Unreadable(f"not a sequence of outcomes: {error}") from error
