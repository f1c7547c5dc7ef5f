"""FORMAT: the base classes of everything that is stored, or sent between nodes."""

from collections.abc import Sequence
from typing import ClassVar

import msgspec
from msgspec.structs import astuple


class Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The base class of all records: immutable, and encoded compactly as an array.

    Records cannot form reference cycles, so Python's garbage collector does not track them.
    """

    FIELDS_ALWAYS: ClassVar[int] = 0
    """How many fields the record had originally, if more were added later. These fields are always written."""
    FIELDS_WEIGHED: ClassVar[int] = 0
    """How many fields count towards a history record's estimated size, even if the encoding omits them as defaults.

    The estimated sizes decide which records are evicted, so the estimates must never change. This value therefore stays
    at the number of fields that the record had when eviction by size was introduced.
    """

    def fields_to_write(self) -> Sequence[object]:
        """Return the field values to write to the log and to snapshots, and to include in the hash of the state.

        Trailing fields that were added later are omitted while they have their default values. An older node that lacks
        those fields can then read the record, and computes the same hash.
        """
        fields = astuple(self)
        always = self.FIELDS_ALWAYS
        if not always:
            return fields
        defaults = self.__struct_defaults__
        end = len(fields)
        last = -1
        while end > always and fields[last] == defaults[last]:
            end = end - 1
            last = last - 1
        return fields[:end]


class Wire(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base class of all messages between nodes.

    Tags and field order are part of the wire format: append new fields with defaults, never reorder fields, and never
    reuse a tag. The tags of operations are defined in `forms`.
    """


class Entry(Wire, frozen=True, forbid_unknown_fields=True):
    """The base class of batches and operations. An unknown field is an error: a node that ignored it would diverge."""
