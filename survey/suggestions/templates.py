"""Learns from examples how the path of a derived file is made from the value that names its original.

A *template* is a row of literal texts and of parts of the value. It ends in `*` if it stands for several files.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

from garbagetruck.survey.rules.shapes import is_id

LABELS_MAX = 4
"""If a stem has more different suffixes than this, one `*` stands for them all."""
SHARD_CHARACTERS_MAX = 3

_EXTENSION = re.compile(r"\.[^./]*\Z")


class Part(NamedTuple):
    """A part of a value."""

    of: Literal["value", "folder", "name"] = "value"
    """A folder ends with its slash."""
    start: int = 0
    length: int | None = None
    has_extension: bool = True


type Template = tuple[str | Part, ...]


class Example(NamedTuple):
    """A value, and the path of a file that is derived from the file which the value names."""

    value: str
    path: str


def learn_templates(examples: Sequence[Example]) -> list[Template | None]:
    """Return a template for each example, or None if its path cannot be made from its value alone.

    `a-*` would name the upload `a-b.jpg`, too. So a stem keeps its whole suffix, unless there are too many different.
    """
    found = [_find_templates(*each) for each in examples]
    labels = Counter(wide for _, wide in set(filter(None, found)))
    return [each and each[labels[each[1]] > LABELS_MAX] for each in found]


def _find_templates(value: str, path: str) -> tuple[Template, Template] | None:
    """Return the narrow template that fits, and the wide one."""
    name = value.rpartition("/")[2]
    folder = value.removesuffix(name)
    for key, part in _list_keys(name):
        if key and (at := _find_key(path, key)) >= 0:
            head = _join([*_explain_head(path[:at], folder, name), part])
            suffix = path[at + len(key) :]
            wide = f"{suffix[0]}*" if suffix else ""
            is_safe = (part.has_extension and "." in key) or is_id(key.encode(errors="replace")) or suffix[:1] == "/"
            narrow = wide if is_safe else _widen_extension(suffix)
            return _check(_join([*head, narrow]), _join([*head, wide]))
    before, found, rest = path.rpartition("/" + folder.removesuffix("/").rpartition("/")[2] + "/")
    if folder and found and is_id(found.strip("/").encode(errors="replace")):  # the row has a folder of its own
        head = _join(_explain_head(before + found, folder, name))
        return _check(_join([*head, _widen_extension(rest)]), _join([*head, "*"]))
    return None


def _list_keys(name: str) -> Iterator[tuple[str, Part]]:
    yield name, Part("name")
    yield _EXTENSION.sub("", name), Part("name", has_extension=False)
    if is_id(name.encode(errors="replace")):
        for start in range(1, 2 * SHARD_CHARACTERS_MAX + 1):  # the beginning of an id may have become its folders
            yield name[start:], Part("name", start)


def _find_key(path: str, key: str) -> int:
    """Return where the key begins: at the start of the last segment that has it there, or else after a separator."""
    if (at := f"/{path}".rfind(f"/{key}")) >= 0:
        return at
    found = re.search(rf"(?<![A-Za-z0-9]){re.escape(key)}(?=[^/]*\Z)", path)
    return found.start() if found else -1


def _widen_extension(suffix: str) -> str:
    label = _EXTENSION.sub("", suffix)
    return f"{label}.*" if label and label != suffix else suffix


def _explain_head(head: str, folder: str, name: str) -> list[str | Part]:
    """Return how the text before the key is made: with the longest end of the value's folder, or with shards."""
    starts = [0, *(at + 1 for at, each in enumerate(folder[:-1]) if each == "/")]
    for start in starts if folder else ():
        if folder[start] != "/" and (at := f"/{head}".find(f"/{folder[start:]}")) >= 0:
            return [head[:at], Part("folder", start), head[at + len(folder) - start :]]
    pieces: list[str | Part] = []
    used = 0
    *segments, prefix = head.split("/")
    for segment in segments:
        if len(segment) <= SHARD_CHARACTERS_MAX and len(name) > 4 * len(segment) and name.startswith(segment, used):
            pieces += [Part("name", used, len(segment)), "/"]
            used += len(segment)
        else:
            pieces.append(f"{segment}/")
    return [each._replace(of="value") if isinstance(each, Part) and not folder else each for each in [*pieces, prefix]]


def _join(pieces: Sequence[str | Part]) -> Template:
    """Return the template with neighbouring texts joined, and with a folder and the name after it as one part."""
    joined: list[str | Part] = []
    for piece in filter(None, pieces):
        match joined[-1:], piece:
            case [str(before)], str():
                joined[-1] = before + piece
            case [Part("folder", start)], Part("name", 0, None):
                joined[-1] = piece._replace(of="value", start=start)
            case _:
                joined.append(piece)
    return tuple(joined)


def _check(narrow: Template, wide: Template) -> tuple[Template, Template] | None:
    """Refuse texts that are not the same in every dialect and mode of SQL, or that are no Unicode."""
    texts = "".join(each for each in narrow if isinstance(each, str))
    return (narrow, wide) if texts.isprintable() and "\\" not in texts else None


def shorten_for_bare_names(template: Template) -> Template:
    """Return the same template for a column whose values have no folder, so that the value is the name."""
    return tuple(each._replace(of="value") if isinstance(each, Part) else each for each in template)
