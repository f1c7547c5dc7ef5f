"""Encodes and decodes the log's batches, and the operations and outcomes that nodes forward to each other.

Decoding is strict: an unknown tag, a wrong type or a missing required field is an error.
"""

from collections.abc import Sequence
from typing import Any

import msgspec

from garbagetruck.cluster.machine.records import features, forms
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST, LEVEL_OLDEST
from garbagetruck.cluster.machine.records.operations import (
    Batch,
    CreateCluster,
    ForwardedOperation,
    Operation,
    RegisterMember,
)
from garbagetruck.cluster.machine.records.outcomes import Outcome
from garbagetruck.cluster.machine.records.record import Entry

STAMP_MS_MAX = 1 << 53
"""The largest valid timestamp of a batch, about 285,000 years.

Adding any permitted duration to a timestamp up to this value cannot overflow 64 bits.
"""

TAG_BYTES_MAX = 4
"""The most bytes that a type tag adds to an encoded operation, including the growth of its array header."""


class _WrittenBatch[A](Entry, frozen=True):
    """A `Batch` as it is stored in the log, with each operation as a tagged array (see `forms`)."""

    format: int
    epoch: int
    at_ms: int
    proposer: str
    sequence: int
    operations: tuple[A, ...]
    unix_ms: int = 0


_Written: Any = forms.array_types_for(Operation)
_Forwarded: Any = forms.array_types_for(ForwardedOperation)
_encoder = msgspec.msgpack.Encoder()
_batch_decoder = msgspec.msgpack.Decoder(_WrittenBatch[_Written])
_operations_decoder = msgspec.msgpack.Decoder(tuple[_Forwarded, ...])
_outcomes_decoder = msgspec.msgpack.Decoder(tuple[Outcome, ...])
_format_decoder = msgspec.msgpack.Decoder(list[msgspec.Raw])


class Unreadable(Exception):
    """Raised when bytes cannot be decoded, because they are corrupt or contain a different kind of value."""


class FormatTooNew(Exception):
    """Raised when data was written at a higher feature level than this node can read."""

    def __init__(self, what: str, found: int, level: int) -> None:
        super().__init__(f"{what} has format {found}, but this node reads formats up to {level}")
        self.found = found
        self.level = level

    @property
    def remedy(self) -> str:
        """Advice on how an operator can fix the error, for use in a message."""
        if self.found <= LEVEL_NEWEST:
            return f"set node.feature_level to {self.found}, or more"
        return "start the version that wrote it, or a newer one"


def encode_batch(batch: Batch, *, lowest_format: bool = False) -> bytes:
    """Encode a batch for the log.

    If `lowest_format` is set, ignore `batch.format` and write the lowest format number that the batch's content allows.
    """
    arrays = list(map(_operation_to_array, batch.operations))
    batch_format = batch.format
    if lowest_format:
        used_forms = [forms.OF_TAG[tag] for tag in {each[0] for each in arrays}]
        batch_format = _lowest_batch_format(used_forms, batch.operations, batch.unix_ms)
    fields = (batch_format, batch.epoch, batch.at_ms, batch.proposer, batch.sequence, arrays)
    return _encoder.encode((*fields, batch.unix_ms) if batch.unix_ms else fields)


def _operation_to_array(operation: Any) -> forms.Values:
    """Convert an operation to the array that is written to the log.

    `RegisterMember` and `CreateCluster` must stay readable for nodes that know only feature level 1. So their member
    records omit newer fields that are unset. `AddMember` always writes all fields.
    """
    written = forms.operation_to_tagged_array(operation)
    if type(operation) is RegisterMember:
        return (*written[:-1], operation.member.fields_to_write())
    if type(operation) is CreateCluster:
        return (*written[:-1], [each.fields_to_write() for each in operation.members])
    return written


def decode_batch(payload: bytes, level: int = LEVEL_NEWEST) -> Batch:
    """Decode a batch from the log.

    Raise `FormatTooNew` if the batch's format is newer than `level`, and `Unreadable` if the bytes are not a valid
    batch. A batch that declares a lower format than its operations need is invalid, because an older node would misread
    it.
    """
    try:
        batch = _batch_decoder.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        found_format = _peek_format(payload)
        if found_format is not None and found_format > level:
            raise FormatTooNew("batch", found_format, level) from error
        raise Unreadable(f"not a batch: {error}") from error
    if batch.format > level:
        raise FormatTooNew("batch", batch.format, level)
    operations = forms.arrays_to_operations(batch.operations)
    used_forms = [forms.OF_ARRAY[array] for array in set(map(type, batch.operations))]
    if batch.format < _lowest_batch_format(used_forms, operations, batch.unix_ms):
        raise Unreadable(f"not a batch: it declares format {batch.format}, but its content requires a newer format")
    if not 0 <= batch.at_ms <= STAMP_MS_MAX or not 0 <= batch.unix_ms <= STAMP_MS_MAX:
        raise Unreadable(f"not a batch: its timestamp {batch.at_ms} or its time of day {batch.unix_ms} is out of range")
    return Batch(batch.format, batch.epoch, batch.at_ms, batch.proposer, batch.sequence, operations, batch.unix_ms)


def _lowest_batch_format(used_forms: Sequence[forms.Form], operations: Sequence[Operation], unix_ms: int) -> int:
    """Return the lowest batch format that can hold these operations.

    This returns the same as `features.required_batch_format`, but is faster. For most operations, the form in which
    they are encoded already determines the version, so their fields do not have to be inspected.
    """
    batch_format = features.Features.time_of_day.level if unix_ms else LEVEL_OLDEST
    for form in used_forms:
        if form.kind in features.LEVEL_BY_VALUE:
            levels = [features.level_required_by_values(each) for each in operations if type(each) is form.kind]
            batch_format = max(batch_format, *levels)
        batch_format = max(batch_format, form.level)
    return batch_format


def require_readable(payload: bytes, level: int) -> None:
    """Raise `FormatTooNew` if the encoded batch has a newer format than `level`. This is much faster than decoding."""
    found_format = _peek_format(payload)
    if found_format is not None and found_format > level:
        raise FormatTooNew("batch", found_format, level)


def _peek_format(payload: bytes) -> int | None:
    """Return the format number of an encoded batch without decoding its operations, or None if it is unreadable."""
    try:
        return msgspec.msgpack.decode(_format_decoder.decode(payload)[0], type=int)
    except msgspec.MsgspecError, IndexError, RecursionError:
        return None


def encode_operations(operations: Sequence[Operation]) -> bytes:
    return _encoder.encode(list(map(_operation_to_array, operations)))


def encoded_size_bytes_max(operations: Sequence[Operation]) -> int:
    """Return an upper bound on the size of `encode_operations(operations)`, much faster than calling it.

    The bound assumes that every field is written, and that every tag has the maximum length.
    """
    return len(_encoder.encode(operations)) + TAG_BYTES_MAX * len(operations)


def decode_operations(payload: bytes) -> tuple[ForwardedOperation, ...]:
    """Decode operations that another node forwarded. Raise `Unreadable` if the bytes are invalid."""
    try:
        return forms.arrays_to_operations(_operations_decoder.decode(payload))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Unreadable(f"the forwarded operations cannot be decoded: {error}") from error


def encode_outcomes(outcomes: Sequence[Outcome]) -> bytes:
    return _encoder.encode(tuple(outcomes))


def decode_outcomes(payload: bytes) -> tuple[Outcome, ...]:
    """Decode the outcomes of forwarded operations. Raise `Unreadable` if the bytes are invalid."""
    try:
        return _outcomes_decoder.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Unreadable(f"the outcomes of the forwarded operations cannot be decoded: {error}") from error
