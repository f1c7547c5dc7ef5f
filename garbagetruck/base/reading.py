"""Reads the text files that people write: configuration, grants, tokens, secrets, certificates.

Invariants:

- UTF-8, UTF-16 and UTF-32 are read alike, with or without a byte order mark.
- Time and memory are bounded by the limits below, which the manual states. Only a pipe's writer can delay.
- No error quotes the content, which may be a secret.

Every function blocks. Every command imports this module, so it imports its parsers on first use.
"""

import json
import os
import re
import select
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

from garbagetruck.base.problems import ProblemError

TOML_BYTES_MAX = 1 << 20
SECRET_BYTES_MAX = 64 << 10
PEM_BYTES_MAX = 16 << 20
"""Also for a kubeconfig, which holds certificates."""
VALUES_MAX = 100_000
DEPTH_MAX = 32
"""Tables and lists inside each other."""
KEY_PARTS_MAX = 16
"""The parts of a dotted key. `tomllib` needs time and memory for the square of their number."""
NUMBER_BITS_MAX = 1_024
WRITER_WAIT_MS = 500
"""How long a named pipe may be without a writer."""

FilePath = str | os.PathLike[str]

_RIGHT_FILE = "check that it is the right file"
_STRING_OR_COMMENT = (
    r'(?s)"""(?:[^\\"]+|\\.|"(?!""))*"{0,5}'
    r"|'''(?:[^']+|'(?!''))*'{0,5}"
    r'|"(?:[^\\"\n]+|\\.)*"?'
    r"|'[^'\n]*'?|#[^\n]*"
)
"""Each closing quote is optional, so that no match is tried twice."""
_LONG_KEY = rf"(?:\.[ \t]*[\w-]+[ \t]*){{{KEY_PARTS_MAX}}}"

_piped: dict[tuple[str, int], bytes] = {}
"""The last content of each pipe, by path and inode. Many files are read more than once, and a pipe is then empty."""


class TextError(ProblemError, ValueError):
    """The content cannot be used. `problem` continues a sentence that begins with the file's name."""


class FileError(ProblemError, OSError):
    """A file cannot be used. The message names the file, the problem and the remedy."""

    def __init__(self, path: FilePath, problem: str, remedy: str) -> None:
        super().__init__(problem, remedy, prefix=f"{os.fspath(path)} ")
        self.what = f"{os.fspath(path)} {problem}"
        """The message without the remedy."""

    @property
    def is_missing(self) -> bool:
        return isinstance(self.__cause__, FileNotFoundError)

    @property
    def is_of_content(self) -> bool:
        """Whether the system could open and read it."""
        return self.__cause__ is None


def read_bytes(path: FilePath, bytes_max: int) -> bytes:
    """The whole content of a file, pipe or device. Raises `FileError`, as do the other `read_` functions."""
    with blaming(path):
        found = Path(path).stat()
        if stat.S_ISFIFO(found.st_mode):
            content = _read_pipe((os.fspath(path), found.st_ino), bytes_max + 1)
        else:
            with Path(path).open("rb") as file:
                content = file.read(bytes_max + 1)
        check_size(content, bytes_max)
        return content


def read_text(path: FilePath, bytes_max: int) -> str:
    with blaming(path):
        return decode(read_bytes(path, bytes_max))


def read_secret(path: FilePath) -> str:
    """A password or key, without the line's end. Spaces belong to it."""
    return read_text(path, SECRET_BYTES_MAX).rstrip("\r\n")


def read_first_line(path: FilePath) -> str:
    """A token: the first line that is not empty, without outer spaces. Callers check its characters."""
    text = decode(read_bytes(path, SECRET_BYTES_MAX), "replace")
    return re.split(r"[\r\n]", text.strip(), maxsplit=1)[0].strip()


def read_toml(path: FilePath) -> dict[str, Any]:
    with blaming(path):
        return parse_toml(read_text(path, TOML_BYTES_MAX))


def read_pem(path: FilePath) -> bytes:
    """Certificates or a key, as TLS libraries take them. Files that were joined may each have a byte order mark."""
    return _plain_pem(read_bytes(path, PEM_BYTES_MAX))


@contextmanager
def pem_path(path: FilePath) -> Iterator[str]:
    """Yield a path with the content that `read_pem` gives, for OpenSSL, which loads keys only from files."""
    content = read_bytes(path, PEM_BYTES_MAX)
    plain = _plain_pem(content)
    if plain == content and Path(path).is_file():
        yield os.fspath(path)
        return
    if not hasattr(os, "fork"):  # Windows has no /dev/fd either
        import tempfile

        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "pem").write_bytes(plain)
            yield str(Path(folder, "pem"))
        return
    with _nameless_file() as copy:
        copy.write(plain)
        copy.seek(0)
        yield f"/dev/fd/{copy.fileno()}"


@contextmanager
def blaming(path: FilePath) -> Iterator[None]:
    """Turn an `OSError` or a `TextError` into a `FileError` of this file."""
    try:
        yield
    except FileError:
        raise
    except TextError as error:
        raise FileError(path, error.problem, error.remedy) from None
    except OSError as error:
        raise FileError(path, f"cannot be read: {error.strerror}", "check the path and its permissions") from error


def check_size(content: bytes, bytes_max: int) -> None:
    """Raises `TextError`, as do the functions below."""
    if len(content) > bytes_max:
        size = f"{bytes_max >> 20} MiB" if bytes_max >> 20 else f"{bytes_max >> 10} KiB"
        raise TextError(f"is larger than {size}", _RIGHT_FILE)


def encoding_of(start: bytes) -> str:
    """The codec of a text that begins with these bytes. It drops a byte order mark. PowerShell writes UTF-16."""
    return json.detect_encoding(start)


def decode(content: bytes, errors: str = "strict") -> str:
    encoding = encoding_of(content)
    try:
        return content.decode(encoding, errors)
    except UnicodeDecodeError as error:
        line = content[: error.start].decode(encoding, "replace").count("\n") + 1
        raise TextError(f"is not UTF-8 text (line {line})", "save it as UTF-8") from None


def parse_toml(text: str) -> dict[str, Any]:
    import tomllib

    if "\n" not in text:
        text = text.replace("\r", "\n")
    bare = re.sub(_STRING_OR_COMMENT, "_", text)
    if re.search(_LONG_KEY, bare):
        raise TextError(f"has a key of more than {KEY_PARTS_MAX} dotted parts", _RIGHT_FILE)
    check_bounds(values=sum(map(bare.count, ",=.[")))
    try:
        table = tomllib.loads(text)
    except RecursionError:
        raise _too_deep() from None
    except tomllib.TOMLDecodeError as error:
        raise TextError(f"is not TOML: {error}", _toml_remedy(bare, str(error))) from None
    except ValueError:
        raise _too_long_a_number() from None
    check_value(table)
    return table


def check_value(value: object, depth: int = 0) -> None:
    """Refuse parsed TOML or JSON that the code which walks and prints it could not handle."""
    if isinstance(value, dict | list):
        check_bounds(depth=depth + 1)
        for each in value.values() if isinstance(value, dict) else value:
            check_value(each, depth + 1)
    elif isinstance(value, int) and value.bit_length() > NUMBER_BITS_MAX:
        raise _too_long_a_number()


def check_bounds(*, depth: int = 0, values: int = 0) -> None:
    if depth > DEPTH_MAX:
        raise _too_deep()
    if values > VALUES_MAX:
        raise TextError(f"has more than {VALUES_MAX:,} keys and values", _RIGHT_FILE)


def _too_deep() -> TextError:
    return TextError(f"is nested more than {DEPTH_MAX} levels deep", _RIGHT_FILE)


def _too_long_a_number() -> TextError:
    return TextError("has a number with hundreds of digits", "correct it, or put it in quotes")


def _toml_remedy(bare: str, problem: str) -> str:
    """Name the cause if it is hard to see. `bare` is the text without its strings and comments."""
    if "\N{NO-BREAK SPACE}" in bare:
        return "replace its no-break spaces by plain ones"
    if re.search("[\u2018\u2019\u201c\u201d\u201e]", bare):
        return 'replace its curly quotes by plain ones (")'
    if "\ufeff" in bare or "\u200b" in bare:
        return "remove the invisible character there"
    if problem.startswith("Unescaped '\\'"):
        return "put text with backslashes in single quotes"
    return "correct that line"


def _plain_pem(content: bytes) -> bytes:
    """Comments between the blocks may be in any encoding."""
    if not encoding_of(content).startswith("utf-8"):
        content = decode(content, "replace").encode()
    return content.replace("\ufeff".encode(), b"")


def _nameless_file() -> BinaryIO:
    """In memory where Python can do that, since a key should not reach a disk."""
    with suppress(AttributeError, OSError):
        return os.fdopen(os.memfd_create("pem"), "w+b")
    import tempfile

    return tempfile.TemporaryFile()


def _read_pipe(pipe: tuple[str, int], size: int) -> bytes:
    """An ordinary `open` would wait for a writer for ever. Without a writer, a read returns nothing at once."""
    with open(pipe[0], "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
        poll = select.poll()
        poll.register(file, select.POLLIN)
        was_written = poll.poll(0 if pipe in _piped else WRITER_WAIT_MS)
        os.set_blocking(file.fileno(), True)
        if content := file.read(size):
            _piped[pipe] = content
    if not was_written and pipe not in _piped:
        _piped[pipe] = b""  # only the first read waits
    if not was_written and not _piped[pipe]:
        raise TextError("is a pipe that no program writes to", "start its writer first, or name a file")
    return _piped.get(pipe, b"")
