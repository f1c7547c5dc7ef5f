"""Brings the many spellings of a name to one, by undoing escapes and the differences of case and Unicode form.

Names and text pass through the same functions, so decoding too much does no harm: a file that is called `a%20b.jpg`
gets the spelling of every reference to it. `list_spellings` covers what cannot be undone without knowing the name.

Each step splits the whole text, and looks the parts up in a table, so that an escape or a word is decoded only once.
"""

import codecs
import re
import string
import sys
import unicodedata
from collections.abc import Callable
from typing import Final
lazy import html.entities
lazy import json

LAYERS_MAX = 16
"""The most layers of escapes that are undone."""
REMEMBERED_MAX = 20_000
REMEMBERED_BYTES_MAX = 32

_PERCENT = re.compile(rb"(%(?:[0-9a-fA-F]{2}|[uU][0-9a-fA-F]{4}))")
_ENTITY = re.compile(rb"(&#?\w{1,32};)")
_BACKSLASH = re.compile(
    rb"""(\\\\{0,255}+(?:                          # each layer of JSON doubles the backslashes
        U000[0-3eE][0-9a-fA-F]{4}
      | [uU][dD][89abAB][0-9a-fA-F]{2} \\++ [uU][dD][c-fC-F][0-9a-fA-F]{2}  # a pair of surrogates
      | [uU][0-9a-fA-F]{4}
      | [uU]\{[0-9a-fA-F]{1,6}\}
      | [xX][0-9a-fA-F]{2}
      | 3[0-7]{2}(?:\\++2[0-7]{2}){1,3}            # a letter's UTF-8 in octal
    ))""",
    re.VERBOSE,
)
_LOOSE_ENTITY = re.compile(rb"(&#?\w{1,32};?)")
_ONE_BACKSLASH = re.compile(
    rb"""(\\(?:
        U000[0-9a-fA-F]{5}
      | u[dD][89abAB][0-9a-fA-F]{2} \\u[dD][c-fC-F][0-9a-fA-F]{2}
      | u[0-9a-fA-F]{4}
      | x[0-9a-fA-F]{2}
      | [0-3][0-7]{2}
      | [bfnrtv0]       # white space
      | [^\w\x80-\xff]  # a sign that stands for itself
    ))""",
    re.VERBOSE,
)
_WITHIN_AN_ESCAPE = re.compile(rb"[\w#;{}]")
_NUMBER = re.compile(rb"[0-9a-fA-F]+")
_HASH = re.compile(rb"[0-9a-fA-F]{2}[0-9a-fA-F-]{22}")
_IS_ASCII = bytes(chr(each).isascii() for each in range(256))
_IS_SPECIAL = bytes(each in b"%&\\" or not chr(each).isascii() for each in range(256))

_TO_LOWER_CASE = bytes(range(256)).lower()
_PUNCTUATION = bytes(each for each in range(1, 128) if chr(each) not in string.ascii_letters + string.digits)
"""Everything in ASCII but letters, digits and the NUL that separates values."""
_UNICODE_FORMS: Final = ("NFC", "NFD", "NFKC", "NFKD")
_SURROGATES = range(0xD800, 0xE000)
_WINDOWS_1252 = "".join(bytes([each]).decode("cp1252", "ignore") or chr(each) for each in range(256))
_FROM_LEGACY_BYTES = {first + each: _WINDOWS_1252[each] for first in (0, 0xDC00) for each in range(128, 256)}
"""Reads a byte that is no UTF-8, or a control character of Latin-1, as Windows would."""


def fold(text: bytes) -> bytes:
    """Return the text without escapes, in lower case and in one Unicode form."""
    if 1 not in text.translate(_IS_SPECIAL):
        return text.lower()
    return fold_letters(unescape(text))


def fold_letters(text: bytes) -> bytes:
    """Return the text in lower case and in one Unicode form."""
    return _FOLDED_LETTERS.replace_in(text).lower()


def squeeze(text: bytes) -> bytes:
    """Return the folded text without spaces and punctuation, which every format writes in its own way."""
    return _SQUEEZED_LETTERS.replace_in(strip_punctuation(unescape(text)))


def strip_punctuation(text: bytes) -> bytes:
    """Squeeze a text that is folded already."""
    return text.translate(_TO_LOWER_CASE, _PUNCTUATION)


def unescape(text: bytes) -> bytes:
    """Undo the escapes of URLs, HTML, JSON and programming languages, in any order and nesting."""
    return _undo(_ESCAPES, text)


def unescape_words(text: bytes) -> tuple[bytes, bytes]:
    """Return the text without the escapes of URLs and HTML, and then without any, for a search for whole words.

    Unlike `unescape`, this keeps the borders of words, and reads an entity that lacks its semicolon. Either may spoil a
    name, so the caller must also search the text as it is.
    """
    first = _undo(_WEB_ESCAPES, text)
    return first, _undo(_WORD_ESCAPES, first)


def _undo(kinds: tuple[_Replacements, ...], text: bytes) -> bytes:
    """Undo each kind of escape, and do so again whenever something has come out that may be part of such an escape."""
    pending = {each.mark for each in kinds}
    for _ in range(LAYERS_MAX):
        for escapes in kinds:
            if escapes.mark in pending:
                pending.remove(escapes.mark)
                before = text
                text, decoded = escapes.replace_and_tell(text)
                if text != before:
                    may_be_within = _WITHIN_AN_ESCAPE.search(decoded)
                    pending.update(each.mark for each in kinds if may_be_within or each.mark in decoded)
        if not pending:
            break
    return text


def list_spellings(name: bytes) -> set[bytes]:
    """Return what `squeeze` may make of this name, or part of a path, when it stands in some text."""
    if _HASH.match(name):
        name = name[2:]  # which a percent sign would swallow, as in `%MEDIA%3f2a…`
    written = {name}
    if not name.isascii():
        text = name.decode(errors="surrogateescape")
        written |= {unicodedata.normalize(form, text).encode(errors="surrogateescape") for form in _UNICODE_FORMS}
        # An application that talks UTF-8 to a Latin-1 connection reads its names back, but others see them garbled.
        written |= {codecs.charmap_decode(each, "strict", _WINDOWS_1252)[0].encode() for each in written}
    for text in [each.decode("latin-1") for each in written]:
        if not text.isprintable():
            written.add(json.dumps(text, ensure_ascii=False).encode("latin-1"))  # a line break becomes the letter n
    # A backslash may turn the beginning of a name into an escape, as in `C:\ubad1.jpg`.
    written.add(b"\\" + name.replace(b"/", b"\\"))
    return set(map(squeeze, written))


class _Replacements(dict[bytes, bytes]):
    """What some parts of a text turn into. `split` returns the text in pieces, of which every second is such a part."""

    def __init__(
        self, split: Callable[[bytes], list[bytes]], convert: Callable[[bytes], bytes], mark: bytes = b""
    ) -> None:
        super().__init__()
        self._split = split
        self._convert = convert
        self.mark = mark
        """The sign with which each part begins, or none if the parts are not ASCII."""

    def replace_in(self, text: bytes) -> bytes:
        return self.replace_and_tell(text)[0]

    def replace_and_tell(self, text: bytes) -> tuple[bytes, bytes]:
        """Return the new text, and all that was put into it."""
        has_none = self.mark not in text if self.mark else text.isascii()
        if has_none:
            return text, b""
        parts = self._split(text)
        parts[1::2] = replacements = list(map(self.__getitem__, parts[1::2]))
        return b"".join(parts), b"".join(replacements)

    def __missing__(self, match: bytes) -> bytes:
        converted = self._convert(match)
        if len(self) == REMEMBERED_MAX:
            self.clear()
        if len(match) <= REMEMBERED_BYTES_MAX:
            self[match] = converted
        return converted


def _decode_percent(escape: bytes) -> bytes:
    return b"\\" + escape[1:] if escape[1] in b"uU" else _encode_bytes([int(escape[1:], 16)])


def _decode_entity(escape: bytes) -> bytes:
    name = escape[1:-1].decode()
    if not name.startswith("#"):
        known = html.entities.html5
        return (known.get(f"{name};") or known.get(f"{name.lower()};") or f"&{name};").encode()
    try:
        point = int(name[2:], 16) if name[1] in "xX" else int(name[1:])  # noqa: FURB166  # the prefix is no `0x`
    except ValueError:
        return escape
    return b"\\u%04x" % point if point in _SURROGATES else _encode_character(point) or escape


def _decode_backslash(escape: bytes) -> bytes:
    kind = escape.lstrip(b"\\")[0]
    if kind not in b"uUxX":
        return _encode_bytes([int(each, 8) for each in _NUMBER.findall(escape)])
    numbers = [int(each, 16) for each in _NUMBER.findall(escape)]
    if kind in b"xX":
        return _encode_bytes(numbers)
    if len(numbers) > 1:
        return "".join(map(chr, numbers)).encode("utf-16", "surrogatepass").decode("utf-16").encode()
    return _encode_character(numbers[0]) or escape


def _decode_one_backslash(escape: bytes) -> bytes:
    sign, *digits = escape[1:]
    if digits:
        return _decode_backslash(escape)
    return b" " if chr(sign).isalnum() else escape[1:]


def _encode_bytes(numbers: list[int]) -> bytes:
    return bytes(numbers).replace(b"\0", b" ")  # a NUL would end the value


def _encode_character(point: int) -> bytes:
    """Return the UTF-8 of a code point, or nothing if it has none. Python writes a stray byte as a low surrogate."""
    if point > sys.maxunicode:
        return b""
    try:
        return chr(point).replace("\0", " ").encode(errors="surrogateescape")
    except UnicodeEncodeError:
        return b""


def _split_off_letters(text: bytes) -> list[bytes]:
    """Split a text at its runs of bytes that are not ASCII. A regular expression would take three times as long."""
    is_ascii = text.translate(_IS_ASCII) + b"\1"
    parts = []
    end = 0
    while (start := is_ascii.find(0, end)) >= 0:
        parts.append(text[end:start])
        end = is_ascii.find(1, start)
        parts.append(text[start:end])
    parts.append(text[end:])
    return parts


def _fold_letters(run: bytes) -> bytes:
    text = run.decode(errors="surrogateescape")
    if not text.isprintable():
        text = text.translate(_FROM_LEGACY_BYTES)
    # Going through upper case joins the letters that share a capital, such as the Turkish dotless i and the usual one.
    return unicodedata.normalize("NFKD", unicodedata.normalize("NFKD", text.upper()).casefold()).encode()


_ESCAPES = (
    _Replacements(_PERCENT.split, _decode_percent, b"%"),
    _Replacements(_ENTITY.split, _decode_entity, b"&"),
    _Replacements(_BACKSLASH.split, _decode_backslash, b"\\"),
)
_WEB_ESCAPES = (
    _ESCAPES[0],
    _Replacements(_LOOSE_ENTITY.split, lambda escape: html.unescape(escape.decode()).encode(), b"&"),
)
_WORD_ESCAPES = (_Replacements(_ONE_BACKSLASH.split, _decode_one_backslash, b"\\"), *_WEB_ESCAPES)
_FOLDED_LETTERS = _Replacements(_split_off_letters, _fold_letters)
_SQUEEZED_LETTERS = _Replacements(_split_off_letters, lambda run: strip_punctuation(_fold_letters(run)))
