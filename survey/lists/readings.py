"""The ways to read a line of a list, or a name, beyond the escapes that `rules/spelling.py` undoes.

Names and text are decoded in the same way, so decoding too much is usually harmless. But it can join a name to the text
before it, as when the backslash of a Windows path is read as an escape. So a partly decoded reading is searched, too.
"""

import base64
import re
import unicodedata
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache

from garbagetruck.survey.rules.spelling import LAYERS_MAX, fold_letters, unescape_words

CACHED_MAX = 1_024
NAME_CHARACTERS_MAX = 1_023
CODE_PAGES = ("cp1252", "latin-1", "cp437", "cp850", "mac-roman", "cp1250", "cp1251")
"""The legacy encodings with which UTF-8 text is often decoded by mistake."""

type Words = tuple[bytes, ...]

_MAY_BE_ESCAPED = re.compile(r"[%&\\]")
_NOT_ASCII = re.compile(r"([^\0-\x7f][^\0-\x7f]{0,1023})")
_HALF_REPAIRED = re.compile(r"[\udcc2-\udcdf].|[\udce0-\udcef]..|[\udcf0-\udcf4]...")
"""Matches a misread letter that was escaped partly as bytes, which may stand among letters that are whole again."""
_LOST = re.compile(r"[?\x80-\U0010ffff]+")
_HEXADECIMAL = re.compile(r"[0-9a-fA-F]{10,}")
_PACKED = re.compile(r"[A-Za-z0-9+/_-]{7,}")
_TO_STANDARD_BASE64 = str.maketrans("-_", "+/")
_LIKE_A_NAME = re.compile(r"\w[./]\w|\w{8}")
_DOTLESS_I = "\u0131".encode()
_TO_PLAIN_ASCII = bytes.maketrans(b"\\+", b"/ ").lower()
_SIGNS_TO_SPACES = bytes(each if chr(each).isalnum() or not chr(each).isascii() else ord(" ") for each in range(256))


def list_readings(text: str) -> list[str]:
    """Return the text without the escapes of URLs and HTML, and also the fully decoded text if that is different."""
    first = last = text
    if _MAY_BE_ESCAPED.search(text):
        try:
            raw = text.encode(errors="surrogateescape")
        except UnicodeEncodeError:  # an escape in JSON can produce any surrogate
            raw = _encode_readable(text)
        first, last = [each.decode(errors="surrogateescape") for each in unescape_words(raw)]
    if not last.isascii():
        last = _change_non_ascii_runs(_repair_misread, last)
    return [first] if first == last else [first, last]


def decode_hex_and_base64(text: str) -> list[str]:
    """Return the decoded form of each hexadecimal or Base64 string in the text that decodes to a plausible name.

    Base64 is tried only for strings with capital letters. Each part between slashes is also tried on its own, because
    the Base64 string may be one segment of a URL.
    """
    contents = [bytes.fromhex(each) for each in _HEXADECIMAL.findall(text) if len(each) % 2 == 0]
    for run in _PACKED.findall(text):
        if run[1:] != run[1:].lower():
            for part in {run, *run.split("/")}:
                with suppress(ValueError):
                    contents.append(base64.b64decode(f"{part.translate(_TO_STANDARD_BASE64)}=="))
    decoded = [each.decode(errors="surrogateescape") for each in contents]
    return [each for each in decoded if each.isprintable() and _LIKE_A_NAME.search(each)]


def normalize(text: str) -> bytes:
    """Fold the letters, and turn backslashes into slashes, and pluses into spaces."""
    if text.isascii():
        return text.encode().translate(_TO_PLAIN_ASCII)
    parts = _encode_readable(text).split(_DOTLESS_I)  # folded to ASCII, a Turkish name could pass for a bare word
    return _DOTLESS_I.join(map(fold_letters, parts)).translate(_TO_PLAIN_ASCII)


def split_words(normalized: bytes) -> Words:
    """Split a text into words. Punctuation is dropped, so that a doubled quote, for example, has no effect."""
    if not normalized.isascii():
        normalized = _change_non_ascii_runs(_separate_letters, normalized.decode()).encode()
    return tuple(normalized.translate(_SIGNS_TO_SPACES).split())


def mask_non_ascii(path: str) -> str:
    """Return the base name in lower case, with one `?` for each run of non-ASCII characters or question marks.

    This lets a name match a copy in which a lossy encoding has replaced letters with question marks.
    """
    return _LOST.sub("?", unicodedata.normalize("NFC", path.rpartition("/")[2][:NAME_CHARACTERS_MAX])).lower()


def _change_non_ascii_runs(change: Callable[[str], str], text: str) -> str:
    parts = _NOT_ASCII.split(text)
    parts[1::2] = map(change, parts[1::2])
    return "".join(parts)


def _encode_readable(text: str) -> bytes:
    """Return valid UTF-8, in which each surrogate has become replacement characters."""
    return text.encode(errors="surrogatepass").decode(errors="replace").encode()


@lru_cache(maxsize=CACHED_MAX)
def _separate_letters(run: str) -> str:
    """Make each non-ASCII letter a word, because many scripts put no spaces around a name."""
    return f" {' '.join(filter(str.isalnum, run))} "


@lru_cache(maxsize=CACHED_MAX)
def _repair_misread(run: str) -> str:
    for _ in range(LAYERS_MAX):
        if (repaired := _reread_as_utf_8(run) or _repair_stray_bytes(run)) == run:
            break
        run = repaired
    return run


def _repair_stray_bytes(run: str) -> str:
    """Read bytes that are no UTF-8 as Windows-1252. Some of them may have formed a letter by chance."""
    with suppress(UnicodeError):
        return run.encode("ascii", "surrogateescape").decode("cp1252")
    with suppress(UnicodeError):
        if repaired := _reread_as_utf_8(run.encode(errors="surrogateescape").decode("cp1252")):
            return repaired
    return _HALF_REPAIRED.sub(lambda letter: _reread_as_utf_8(letter[0]) or letter[0], run)


def _reread_as_utf_8(run: str) -> str:
    """Repair UTF-8 that was decoded with a legacy code page. Return "" if the run is no such text."""
    for page in CODE_PAGES:
        with suppress(UnicodeError):
            # Windows decodes a code page's undefined bytes to the control characters of Latin-1.
            raw = (each.encode("latin-1" if each < "\xa0" else page, "surrogateescape") for each in run)
            return b"".join(raw).decode()
    return ""
