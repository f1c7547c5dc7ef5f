"""What a value can claim of a file. A claim is a number that fits a byte, and the more exact claim is the higher one.

The low claims only *hold* a file: it stays, but nothing shows that it is the row's. The others *name* it.
"""

from garbagetruck.survey.rules.paths import DEPTH_MAX, take_id

NONE = 0
SHARED_ID = 1
"""The value is an id in the paths of many files, such as their owner's."""
SHARED_NAME = 2
"""The value is a short base name that several files have."""
HELD = 3
"""The value fits the file in any other way that proves nothing."""

_BY_TAIL = 128
BY_NAME = _BY_TAIL + 1
"""The value names the file by its base name. Each further segment of the path makes the claim higher by one."""


def claim_by_tail(segments: int) -> int:
    return _BY_TAIL + min(segments, DEPTH_MAX)


def count_segments(claim: int) -> int:
    """Return the length of the tail by which a value has named a file."""
    return claim - _BY_TAIL


def claim_by_id(position: int) -> int:
    """Return the claim of the id at this position of `list_ids`. The id that is nearest to the file ranks highest."""
    return _BY_TAIL - 1 - position


def is_naming(claim: int) -> bool:
    return claim > HELD


def is_by_id(claim: int) -> bool:
    return HELD < claim < _BY_TAIL


def rank(claim: int) -> int:
    """Return a number by which to compare two claims. An id ranks the same with and without its shards."""
    return claim | 1 if is_by_id(claim) else claim


def take_claimed_part(path: bytes, claim: int) -> bytes:
    """Return the part of a path by which a value with this claim has named the file."""
    if is_by_id(claim):
        return take_id(path, _BY_TAIL - 1 - claim)
    return b"/".join(path.split(b"/")[-count_segments(claim) :])
