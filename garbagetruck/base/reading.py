"""Reads the text files that people provide: configuration, grants, tokens, secrets and certificates.

Invariants:

- Text is UTF-8, with or without a byte order mark. Anything else is refused with its likely cause.
- No more is read than the limits below, which the manual states. A pipe or a device can cause a delay.
- No error quotes a value, which may be a secret. A TOML syntax error may quote a key or a single character.

Every function blocks.
"""

import codecs
import os
import re
import select
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
lazy import tomllib
lazy import unicodedata

from garbagetruck.base import pods
from garbagetruck.base.files import path_is_file
from garbagetruck.base.problems import ProblemError

TOML_BYTES_MAX = 1 << 20
SECRET_BYTES_MAX = 64 << 10
PEM_BYTES_MAX = 16 << 20
"""The size limit for a PEM file. It also applies to a kubeconfig, which can embed certificates."""
DEPTH_MAX = 32
"""The maximum nesting depth of tables and lists in a parsed file."""
NUMBER_BITS_MAX = 1_024
WRITER_WAIT_MS = 500
"""How long to wait for a program to write to a named pipe before reporting an error."""

FilePath = str | os.PathLike[str]

_RIGHT_FILE = "check that it is the right file"
_SAVE_AS_UTF_8 = "save it as UTF-8 (in PowerShell, with `Set-Content -Encoding utf8`)"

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
    """Return the first non-empty line of a token file, without surrounding whitespace."""
    text = read_text(path, SECRET_BYTES_MAX)
    return re.split(r"[\r\n]", text.strip(), maxsplit=1)[0].strip()


def read_toml(path: FilePath) -> dict[str, Any]:
    with convert_to_file_error(path):
        return parse_toml(read_text(path, TOML_BYTES_MAX))


def read_pem(path: FilePath) -> bytes:
    """Read a PEM file, and return it without its byte order mark, which gRPC does not accept.

    The content is not decoded, because comments between the PEM blocks may be in any encoding.
    """
    content = read_bytes(path, PEM_BYTES_MAX).removeprefix(codecs.BOM_UTF8)
    if b"\0" in content:
        raise FileError(path, "is not PEM text: it has NUL bytes, as UTF-16 and DER have", "save it as PEM in UTF-8")
    if codecs.BOM_UTF8 in content:  # OpenSSL would skip the certificate that follows it, without an error
        line = content.partition(codecs.BOM_UTF8)[0].count(b"\n") + 1
        raise FileError(path, f"has a byte order mark in line {line}", "remove that invisible character")
    return content


def check_pem_file(path: FilePath) -> str:
    """Return the path for OpenSSL, which opens the file itself. Raise `FileError` if it could not read all of it."""
    read_pem(path)
    if not path_is_file(Path(path)):
        raise FileError(path, "is a pipe or a device", "save its content in a file, and name that")
    return os.fspath(path)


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


def decode(content: bytes) -> str:
    """Decode a file's content as UTF-8. Raise `TextError` if it is anything else."""
    if b"\0" in content:
        raise build_nul_error()
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise build_encoding_error(error.object.count(b"\n", 0, error.start) + 1) from None


def build_nul_error() -> TextError:
    """Return the error for text with NUL bytes. UTF-16 without a byte order mark would otherwise pass for UTF-8."""
    return TextError("is not UTF-8 text: it has NUL bytes, as UTF-16 has", _SAVE_AS_UTF_8)


def build_encoding_error(line: int) -> TextError:
    return TextError(f"is not UTF-8 text: line {line} is in another encoding, such as Windows-1252", _SAVE_AS_UTF_8)


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML text. Raise `TextError` if it is invalid, or is nested too deeply."""
    try:
        table = tomllib.loads(text)
    except RecursionError:
        raise _build_nesting_error() from None
    except tomllib.TOMLDecodeError as error:
        raise TextError(f"is not TOML: {error}", _suggest_toml_fix(error)) from None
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
        if depth >= DEPTH_MAX:
            raise _build_nesting_error()
        children = value.values() if isinstance(value, dict) else value
        for each in children:
            check_parsed_value_limits(each, depth + 1)
    elif isinstance(value, int) and value.bit_length() > NUMBER_BITS_MAX:
        raise _build_huge_number_error()


def _build_nesting_error() -> TextError:
    return TextError(f"is nested more than {DEPTH_MAX} levels deep", _RIGHT_FILE)


def _build_huge_number_error() -> TextError:
    return TextError("has a number with hundreds of digits", "correct it, or put it in quotes")


def _suggest_toml_fix(error: tomllib.TOMLDecodeError) -> str:
    """Return advice for a TOML syntax error. It names a character that is hard to see, such as a curly quote."""
    character = error.doc[error.pos : error.pos + 1]
    if error.msg.startswith(("Unescaped '\\'", "Invalid hex value")):
        return "put text with backslashes in single quotes"
    if character == "\r":
        return "save it with Unix or Windows line ends"
    if not character.isascii():
        return f"remove the {unicodedata.name(character, 'character')} there, or replace it by a plain character"
    return "correct that line"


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
