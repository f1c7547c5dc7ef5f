"""The listing of a place, in arrays, because an object for each file would take several times the memory."""

from array import array
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, batched, chain

import msgspec

BATCH_FILES = 2_000


class File(msgspec.Struct, frozen=True, gc=False):
    """A file or an object, as a listing saw it."""

    path: str
    """Relative to the place. Bytes that are not UTF-8 are surrogates, as from `os.fsdecode`."""
    size: int
    modified_s: float
    """When it was last written, as a Unix timestamp. It is infinite if the store leaves that in doubt."""
    changed_s: float
    """When it last changed in any way, which includes being moved or copied here. It is never before `modified_s`."""
    version: int
    """A signed number of 64 bits that differs once the file is replaced: from its modification time, or its ETag."""


class Files:
    """The files of one place, numbered from 0 in the order in which they were listed."""

    def __init__(self, files: Iterable[File] = ()) -> None:
        self._paths = bytearray()
        self._starts = array("Q", [0])
        self.sizes = array("q")
        self.modified_s = array("d")
        self.changed_s = array("d")
        self._versions = array("q")
        self.extend(files)

    def extend(self, files: Iterable[File]) -> None:
        for some in batched(files, BATCH_FILES):
            paths = [each.path.encode("utf-8", "surrogateescape") for each in some]
            self._starts.extend(accumulate([len(each) + 1 for each in paths], initial=self._starts.pop()))
            self._paths += b"\0".join(paths) + b"\0"
            self.sizes.extend([each.size for each in some])
            self.modified_s.extend([each.modified_s for each in some])
            self.changed_s.extend([each.changed_s for each in some])
            self._versions.extend([each.version for each in some])

    def __len__(self) -> int:
        return len(self.sizes)

    def __getitem__(self, number: int) -> File:
        times_s = self.modified_s[number], self.changed_s[number]
        return File(self.get_path(number), self.sizes[number], *times_s, self._versions[number])

    def __iter__(self) -> Iterator[File]:
        return map(self.__getitem__, range(len(self)))

    def get_path(self, number: int) -> str:
        return self.get_raw_path(number).decode(errors="surrogateescape")

    def get_raw_path(self, number: int) -> bytes:
        return bytes(self._paths[self._starts[number] : self._starts[number + 1] - 1])

    def list_raw_paths(self, convert: Callable[[bytes], bytes] = bytes) -> Iterator[bytes]:
        """Yield each path, or what `convert` makes of it. That gets many at once, joined by NULs, which is quicker."""
        return chain.from_iterable(self._convert_batches(convert))

    def _convert_batches(self, convert: Callable[[bytes], bytes]) -> Iterator[list[bytes]]:
        for first in range(0, len(self), BATCH_FILES):
            numbers = range(first, min(first + BATCH_FILES, len(self)))
            end = self._starts[numbers.stop]
            converted = convert(bytes(self._paths[self._starts[first] : end - 1])).split(b"\0")
            if len(converted) != len(numbers):  # an object's key has a NUL
                converted = [convert(self.get_raw_path(each)) for each in numbers]
            yield converted
