"""Adds and removes the ids in `Resource.leases` without copying all the others.

A resource is immutable, so each change of its leases makes a new sequence. A few ids are a plain tuple. Many are split
into blocks, and a change copies only one block and the list of blocks.

Invariants:
- Both forms have the ids in the order of their leases' tokens, compare equal, and are encoded as the same array.
- A decoded resource always has a tuple. Which form a node holds never affects the replicated state.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import overload, override

BLOCK_IDS_MAX = 64
"""The most ids in one block, and the most that a change leaves in a plain tuple."""

Block = tuple[str, ...]


class ManyLeaseIds(Sequence[str]):
    """An immutable sequence of lease ids, in blocks of which none is empty."""

    __slots__ = ("_length", "blocks")

    def __init__(self, blocks: list[Block], length: int) -> None:
        self.blocks = blocks
        self._length = length

    @override
    def __len__(self) -> int:
        return self._length

    @override
    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self.blocks)

    @overload
    def __getitem__(self, index: int) -> str: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[str]: ...
    @override
    def __getitem__(self, index: int | slice) -> str | Sequence[str]:
        return tuple(self)[index]

    @override
    def __eq__(self, other: object) -> bool:
        return isinstance(other, tuple | ManyLeaseIds) and len(other) == self._length and tuple(other) == tuple(self)

    @override
    def __hash__(self) -> int:
        return hash(tuple(self))

    @override
    def __repr__(self) -> str:
        return repr(tuple(self))


def with_lease(ids: Sequence[str], lease_id: str) -> Sequence[str]:
    """Return the ids with that of a new lease at their end."""
    if len(ids) < BLOCK_IDS_MAX:
        return (*ids, lease_id)
    blocks = _copy_blocks(ids)
    if len(blocks[-1]) < BLOCK_IDS_MAX:
        blocks[-1] += (lease_id,)
    else:
        blocks.append((lease_id,))
    return ManyLeaseIds(blocks, len(ids) + 1)


def without_lease(ids: Sequence[str], lease_id: str, token_of: Callable[[str], int]) -> Sequence[str]:
    """Return the ids without `lease_id`, which must be among them. `token_of` returns the token of any of them."""
    if len(ids) <= BLOCK_IDS_MAX:
        return _remove(tuple(ids), lease_id)
    blocks = _copy_blocks(ids)
    position = bisect_left(blocks, token_of(lease_id), key=lambda block: token_of(block[-1]))
    if left := _remove(blocks[position], lease_id):
        blocks[position] = left
    else:
        del blocks[position]
    return ManyLeaseIds(blocks, len(ids) - 1)


def to_encodable(value: object) -> Block:
    """Return `ManyLeaseIds` as a tuple. This is the `enc_hook` of an encoder of resources."""
    if not isinstance(value, ManyLeaseIds):
        raise NotImplementedError(f"a record cannot contain a {type(value).__name__}")
    return tuple(value)


def _copy_blocks(ids: Sequence[str]) -> list[Block]:
    if type(ids) is ManyLeaseIds:
        return ids.blocks.copy()
    return [tuple(ids[start : start + BLOCK_IDS_MAX]) for start in range(0, len(ids), BLOCK_IDS_MAX)]


def _remove(block: Block, lease_id: str) -> Block:
    position = block.index(lease_id)
    return block[:position] + block[position + 1 :]
