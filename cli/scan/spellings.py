"""Undoes what happens to names on their way into a list: escapes, wrong encodings, case and Unicode forms. Pure.

Nobody knows which of these a text went through, or in which order. So each decoding adds a spelling, and replaces none.
"""

import html
import json
import re
import unicodedata
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from urllib.parse import unquote

SPELLINGS_MAX = 48
"""Those that take the fewest decodings come first."""
CODE_PAGES = ("cp1252", "latin-1", "cp437", "cp850", "mac-roman", "cp1250", "cp1251")
"""UTF-8 is often read as one of these."""

_MAY_BE_ENCODED = re.compile(r"[%&\\\x80-\U0010ffff]")
_NOT_ASCII = re.compile(r"[^\0-\x7f][^\0-\x7f]{0,1023}")
"""Bounded, because normalizing takes quadratic time for a run of accents."""
_ENTITY = re.compile(r"&#?\w{1,32};?")
_ESCAPE = re.compile(
    r"\\(?:(?P<json>u[0-9a-fA-F]{4}(?:\\u[0-9a-fA-F]{4})*)|U(?P<point>000[0-9a-fA-F]{5})"
    r"|(?P<octal>[0-3][0-7]{2})|x(?P<byte>[0-9a-fA-F]{2})|[bfnrtv0]|(?P<itself>\W))"
)
_WORD = re.compile(r"[a-z0-9]+|[^\W_]")
"""Other letters are words of their own, because many scripts put no space around a name."""


def spellings(text: str) -> list[str]:
    """The text itself, and what any decodings in any order make of it."""
    found = [text]
    for each in filter(_MAY_BE_ENCODED.search, found):  # the list grows meanwhile
        for sign, decode in _DECODINGS:
            if sign in each and len(found) < SPELLINGS_MAX and (decoded := decode(each)) not in found:
                found.append(decoded)
    return found


def folded(text: str) -> str:
    """In lower case and one Unicode form, with slashes for backslashes and spaces for pluses."""
    if not text.isascii():
        text = _NOT_ASCII.sub(lambda run: unicodedata.normalize("NFKD", run[0]), text)
    return text.casefold().replace("\\", "/").replace("+", " ")


def words(folded_text: str) -> tuple[str, ...]:
    """Without what stands between them, so that a doubled quote makes no difference."""
    return tuple(_WORD.findall(folded_text))


def _unescaped(escape: re.Match[str]) -> str:
    if escape["json"]:
        return str(json.loads(f'"{escape[0]}"'))
    if escape["point"]:
        return chr(int(escape["point"], 16))
    if escape["octal"] or escape["byte"]:
        byte = int(escape["octal"], 8) if escape["octal"] else int(escape["byte"], 16)
        return bytes([byte]).decode(errors="surrogateescape")
    return escape["itself"] or " "


@lru_cache(maxsize=1_024)
def _repaired(run: str) -> str:
    """Characters that are really the bytes of UTF-8, or loose bytes of Windows' encoding."""
    for page in CODE_PAGES:
        with suppress(UnicodeError):
            return b"".join(_byte_of(each, page) for each in run).decode()
    with suppress(UnicodeError):
        return run.encode("ascii", "surrogateescape").decode("cp1252")
    return run


def _byte_of(character: str, page: str) -> bytes:
    """Windows reads a byte that its code page lacks as a control character."""
    return character.encode("latin-1" if character < "\xa0" else page, "surrogateescape")


_DECODINGS: tuple[tuple[str, Callable[[str], str]], ...] = (
    ("%", partial(unquote, errors="surrogateescape")),
    ("&", partial(_ENTITY.sub, lambda entity: html.unescape(entity[0]))),
    ("\\", partial(_ESCAPE.sub, _unescaped)),
    ("", partial(_NOT_ASCII.sub, lambda run: _repaired(run[0]))),
)
"""Each with what a text must contain for it."""
