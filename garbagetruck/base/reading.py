"""Reads the text files that people provide: configuration, grants, tokens, secrets and certificates.

Invariants:

- UTF-8, UTF-16 and UTF-32 are all accepted, with or without a byte order mark.
- Time and memory are bounded by the limits below, which the manual states. A pipe or a device can cause a delay.
- No error quotes a value, which may be a secret. A TOML syntax error may quote a key or a single character.

Every function blocks. Every command imports this module, so the parsers are imported only on first use.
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

from garbagetruck.base import pods
from garbagetruck.base.files import path_is_file
from garbagetruck.base.problems import ProblemError

TOML_BYTES_MAX = 1 << 20
SECRET_BYTES_MAX = 64 << 10
PEM_BYTES_MAX = 16 << 20
"""The size limit for a PEM file. It also applies to a kubeconfig, which can embed certificates."""
VALUES_MAX = 100_000
DEPTH_MAX = 32
"""The maximum nesting depth of tables and lists in a parsed file."""
KEY_PARTS_MAX = 16
"""The maximum number of parts in a dotted TOML key. The time and memory that `tomllib` needs are quadratic in it."""
NUMBER_BITS_MAX = 1_024
WRITER_WAIT_MS = 500
"""How long to wait for a program to write to a named pipe before reporting an error."""

FilePath = str | os.PathLike[str]

_RIGHT_FILE = "check that it is the right file"
_STRING_OR_COMMENT = (
    r'(?s)"""(?:[^\\"]+|\\.|"(?!""))*"{0,5}'
    r"|'''(?:[^']+|'(?!''))*'{0,5}"
    r'|"(?:[^\\"\n]+|\\.)*"?'
    r"|'[^'\n]*'?|#[^\n]*"
)
"""Matches a TOML string or comment.

The closing quotes are optional, so that an unterminated string cannot make the search backtrack and start again.
"""
_LONG_KEY = rf"(?:\.[ \t]*[\w-]+[ \t]*){{{KEY_PARTS_MAX}}}"

_pipe_contents: dict[tuple[str, int], bytes] = {}
"""A cache of the last content read from each pipe, by path and inode.

Many files are read more than once, and a pipe would be empty on the second read.
"""


class TextError(ProblemError, ValueError):
    """A file's content is invalid. `problem` is worded to follow the file's name, as in "is not TOML"."""


class FileError(ProblemError, OSError):
    """A file cannot be used. The message names the file, the problem and the remedy."""

    def __init__(self, path: FilePath, problem: str, remedy: str) -> None:
        super().__init__(problem, remedy, prefix=f"{os.fspath(path)} ")
        self.what = f"{os.fspath(path)} {problem}"
        """The file's path and the problem, without the remedy."""

    @property
    def is_missing(self) -> bool:
        return isinstance(self.__cause__, FileNotFoundError)

    @property
    def is_content_error(self) -> bool:
        """True if the file could be read, and the problem is in its content."""
        return self.__cause__ is None


def read_bytes(path: FilePath, bytes_max: int) -> bytes:
    """Return the whole content of a file, pipe or device.

    Raise `FileError` if it is unreadable or exceeds `bytes_max`.
    """
    with convert_to_file_error(path):
        found = Path(path).stat()
        if stat.S_ISFIFO(found.st_mode):
            content = _read_pipe((os.fspath(path), found.st_ino), bytes_max + 1)
        else:
            with Path(path).open("rb") as file:
                content = file.read(bytes_max + 1)
        check_size(content, bytes_max)
        return content


def read_text(path: FilePath, bytes_max: int) -> str:
    with convert_to_file_error(path):
        return decode(read_bytes(path, bytes_max))


def read_secret(path: FilePath) -> str:
    """Read a password or key from a file. Trailing newlines are removed, but spaces are kept as part of the secret."""
    return read_text(path, SECRET_BYTES_MAX).rstrip("\r\n")


def read_first_line(path: FilePath) -> str:
    """Return the first non-empty line of a token file, without surrounding whitespace.

    Invalid bytes are replaced instead of rejected, so the caller must validate the characters.
    """
    text = decode(read_bytes(path, SECRET_BYTES_MAX), "replace")
    return re.split(r"[\r\n]", text.strip(), maxsplit=1)[0].strip()


def read_toml(path: FilePath) -> dict[str, Any]:
    with convert_to_file_error(path):
        return parse_toml(read_text(path, TOML_BYTES_MAX))


def read_pem(path: FilePath) -> bytes:
    """Read a PEM file, and return it as UTF-8 without byte order marks, which is what TLS libraries need."""
    return _normalize_pem(read_bytes(path, PEM_BYTES_MAX))


@contextmanager
def provide_utf8_pem_file(path: FilePath) -> Iterator[str]:
    """Yield the path of a file that has this PEM file's content as UTF-8 without byte order marks.

    OpenSSL loads keys only from files. The original path is yielded if it is already suitable, and otherwise that of a
    temporary copy.
    """
    content = read_bytes(path, PEM_BYTES_MAX)
    plain = _normalize_pem(content)
    if plain == content and path_is_file(Path(path)):
        yield os.fspath(path)
        return
    if not hasattr(os, "fork"):  # this detects Windows, which has no /dev/fd
        import tempfile

        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "pem").write_bytes(plain)
            yield str(Path(folder, "pem"))
        return
    with _create_anonymous_file() as copy:
        copy.write(plain)
        copy.seek(0)
        yield f"/dev/fd/{copy.fileno()}"


@contextmanager
def convert_to_file_error(path: FilePath) -> Iterator[None]:
    """Convert an `OSError` or `TextError` raised in the `with` block into a `FileError` that names `path`."""
    try:
        yield
    except FileError:
        raise
    except TextError as error:
        raise FileError(path, error.problem, error.remedy) from None
    except OSError as error:
        remedy = pods.choose_remedy("check the path and its permissions", in_pod=pods.advise_on_unreadable_file(error))
        raise FileError(path, f"cannot be read: {error.strerror}", remedy) from error


def check_size(content: bytes, bytes_max: int) -> None:
    """Raise `TextError` if the content is larger than `bytes_max`."""
    if len(content) > bytes_max:
        size = f"{bytes_max >> 20} MiB" if bytes_max >> 20 else f"{bytes_max >> 10} KiB"
        raise TextError(f"is larger than {size}", _RIGHT_FILE)


def detect_text_encoding(start: bytes) -> str:
    """Detect whether text that starts with these bytes is UTF-8, UTF-16 or UTF-32, and return the codec's name.

    The codec removes any byte order mark. UTF-16 is supported because PowerShell writes it.
    """
    return json.detect_encoding(start)


def decode(content: bytes, errors: str = "strict") -> str:
    """Decode a file's content in its detected Unicode encoding. Raise `TextError` if it is invalid."""
    encoding = detect_text_encoding(content)
    try:
        return content.decode(encoding, errors)
    except UnicodeDecodeError as error:
        line = content[: error.start].decode(encoding, "replace").count("\n") + 1
        raise TextError(f"is not UTF-8 text (line {line})", "save it as UTF-8") from None


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML text. Raise `TextError` if it is invalid, or exceeds this module's limits on size and nesting."""
    import tomllib

    if "\n" not in text:
        text = text.replace("\r", "\n")
    bare = re.sub(_STRING_OR_COMMENT, "_", text)
    if re.search(_LONG_KEY, bare):
        raise TextError(f"has a key of more than {KEY_PARTS_MAX} dotted parts", _RIGHT_FILE)
    # Counting the punctuation estimates the number of values without parsing the text.
    check_document_limits(values=sum(bare.count(sign) for sign in ",=.["))
    try:
        table = tomllib.loads(text)
    except RecursionError:
        raise _build_nesting_error() from None
    except tomllib.TOMLDecodeError as error:
        raise TextError(f"is not TOML: {error}", _suggest_toml_fix(bare, str(error))) from None
    except ValueError:
        raise _build_huge_number_error() from None
    check_parsed_value_limits(table)
    return table


@contextmanager
def convert_recursion_error() -> Iterator[None]:
    """Raise `TextError` if a parser in the `with` block runs out of stack on a deeply nested document."""
    try:
        yield
    except RecursionError:
        raise _build_nesting_error() from None


def check_parsed_value_limits(value: object, depth: int = 0) -> None:
    """Raise `TextError` if parsed TOML or JSON is nested too deeply, or contains too large an integer."""
    if isinstance(value, dict | list):
        check_document_limits(depth=depth + 1)
        children = value.values() if isinstance(value, dict) else value
        for each in children:
            check_parsed_value_limits(each, depth + 1)
    elif isinstance(value, int) and value.bit_length() > NUMBER_BITS_MAX:
        raise _build_huge_number_error()


def check_document_limits(*, depth: int = 0, values: int = 0) -> None:
    """Raise `TextError` if a document's nesting depth or number of values exceeds the limit."""
    if depth > DEPTH_MAX:
        raise _build_nesting_error()
    if values > VALUES_MAX:
        raise TextError(f"has more than {VALUES_MAX:,} keys and values", _RIGHT_FILE)


def _build_nesting_error() -> TextError:
    return TextError(f"is nested more than {DEPTH_MAX} levels deep", _RIGHT_FILE)


def _build_huge_number_error() -> TextError:
    return TextError("has a number with hundreds of digits", "correct it, or put it in quotes")


def _suggest_toml_fix(bare: str, problem: str) -> str:
    """Return advice for a TOML syntax error, naming causes that are hard to see, such as invisible characters.

    `bare` is the TOML text without its strings and comments.
    """
    if "\N{NO-BREAK SPACE}" in bare:
        return "replace its no-break spaces by plain ones"
    if re.search("[\u2018\u2019\u201c\u201d\u201e]", bare):
        return 'replace its curly quotes by plain ones (")'
    if "\ufeff" in bare or "\u200b" in bare:
        return "remove the invisible character there"
    if problem.startswith("Unescaped '\\'"):
        return "put text with backslashes in single quotes"
    return "correct that line"


def _normalize_pem(content: bytes) -> bytes:
    """Convert PEM content to UTF-8, and remove all byte order marks. Concatenated files may contain several.

    The content is not validated, because comments between the PEM blocks may be in any encoding.
    """
    if not detect_text_encoding(content).startswith("utf-8"):
        content = decode(content, "replace").encode()
    return content.replace("\ufeff".encode(), b"")


def _create_anonymous_file() -> BinaryIO:
    """Create an anonymous temporary file, in memory if possible, so that a private key is not written to disk."""
    with suppress(AttributeError, OSError):
        return os.fdopen(os.memfd_create("pem"), "w+b")
    import tempfile

    return tempfile.TemporaryFile()


def _read_pipe(pipe: tuple[str, int], size: int) -> bytes:
    """Read up to `size` bytes from a named pipe, or return its cached content if nothing new was written.

    The pipe is opened non-blocking, because a normal `open` would wait forever for a writer. Raise `TextError` if no
    program has written to the pipe.
    """
    with open(pipe[0], "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
        poll = select.poll()
        poll.register(file, select.POLLIN)
        was_written = poll.poll(0 if pipe in _pipe_contents else WRITER_WAIT_MS)
        os.set_blocking(file.fileno(), True)
        if content := file.read(size):
            _pipe_contents[pipe] = content
    if not was_written and pipe not in _pipe_contents:
        _pipe_contents[pipe] = b""  # this entry keeps later reads from waiting for a writer again
    if not was_written and not _pipe_contents[pipe]:
        raise TextError("is a pipe that no program writes to", "start its writer first, or name a file")
    return _pipe_contents.get(pipe, b"")
