"""Undoes what happens to names on their way into a list: escapes, wrong encodings, case and Unicode forms. Pure.

Names and lists are decoded alike, so decoding too much does no harm, unless it joins a name to the text before it, as
after the backslash of a Windows path. That is why there are two spellings.
"""

import base64
import html
import json
import re
import unicodedata
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from urllib.parse import unquote

CACHED_MAX = 1_024
RUN_CHARACTERS_MAX = 1_023
"""Normalizing takes quadratic time for a run of accents."""
ROUNDS_MAX = 8
"""So many encodings within each other are undone."""
CODE_PAGES = ("cp1252", "latin-1", "cp437", "cp850", "mac-roman", "cp1250", "cp1251")
"""UTF-8 is often read as one of these."""

Words = tuple[bytes, ...]

_MAY_BE_ENCODED = re.compile(r"[%&\\\x80-\U0010ffff]")
_PERCENTS = re.compile(r"%[0-9a-fA-F]{2}(?:%[0-9a-fA-F]{2}){0,1023}")
_NOT_ASCII = re.compile(rf"[^\0-\x7f][^\0-\x7f]{{0,{RUN_CHARACTERS_MAX}}}")
_LOST = re.compile(r"[?\x80-\U0010ffff]+")
_ENTITY = re.compile(r"&#?\w{1,32};?")
_ESCAPE = re.compile(
    r"\\(?:(?P<json>u[0-9a-fA-F]{4}(?:\\u[0-9a-fA-F]{4})*)|U(?P<point>000[0-9a-fA-F]{5})"
    r"|(?P<octal>[0-3][0-7]{2})|x(?P<byte>[0-9a-fA-F]{2})|[bfnrtv0]|(?P<itself>\W))"
)
_HEXADECIMAL = re.compile(r"[0-9a-fA-F]{10,}")
_PACKED = re.compile(r"[A-Za-z0-9+/_-]{7,}")
_LIKE_A_NAME = re.compile(r"\w[./]\w|\w{8}")
_SIGNS_TO_SPACES = bytes(each if chr(each).isalnum() or each >= 0x80 else ord(" ") for each in range(256))  # noqa: PLR2004

_decomposed = partial(unicodedata.normalize, "NFKD")
_entity = lru_cache(CACHED_MAX)(html.unescape)
_unquoted = lru_cache(CACHED_MAX)(partial(unquote, errors="surrogateescape"))


def spellings(text: str) -> list[str]:
    """The text without the escapes of the web, and with everything undone if that differs."""
    if not _MAY_BE_ENCODED.search(text):
        return [text]
    first = _repeated(_without_web_escapes, text)
    last = _repeated(_without_any_escapes, first)
    return [first] if first == last else [first, last]


def unpacked(text: str) -> Iterator[str]:
    """What may be names in hexadecimal or Base64. The latter has capitals, and in a URL a slash ends it."""
    for run in _PACKED.findall(text):
        contents = [bytes.fromhex(each) for each in _HEXADECIMAL.findall(run) if len(each) % 2 == 0]
        for part in {run, *run.split("/")} if run[1:] != run[1:].lower() else ():
            with suppress(ValueError):
                contents.append(base64.urlsafe_b64decode(f"{part}=="))
        for each in contents:
            if (plain := each.decode(errors="surrogateescape")).isprintable() and _LIKE_A_NAME.search(plain):
                yield plain


def folded(text: str) -> str:
    """In lower case and one Unicode form, with slashes for backslashes and spaces for pluses."""
    return _in_runs(_decomposed, text).casefold().replace("\\", "/").replace("+", " ")


def words(folded_text: str) -> Words:
    """Without what stands between them, so that a doubled quote makes no difference."""
    return tuple(_in_runs(_spaced, folded_text).encode().translate(_SIGNS_TO_SPACES).split())


def with_lost_letters(path: str) -> str:
    """The base name as an encoding leaves it that writes a question mark for what it lacks."""
    return _LOST.sub("?", unicodedata.normalize("NFC", path.rpartition("/")[2][:RUN_CHARACTERS_MAX])).lower()


def _repeated(decode: Callable[[str], str], text: str) -> str:
    for _ in range(ROUNDS_MAX):
        if (decoded := decode(text)) == text:
            break
        text = decoded
    return text


def _in_runs(change: Callable[[str], str], text: str) -> str:
    """Change each run of characters outside ASCII."""
    return text if text.isascii() else _NOT_ASCII.sub(lambda run: change(run[0]), text)


@lru_cache(maxsize=CACHED_MAX)
def _spaced(run: str) -> str:
    """These letters are words of their own, because many scripts put no space around a name."""
    return f" {' '.join(filter(str.isalnum, run))} "


def _without_web_escapes(text: str) -> str:
    if "%" in text:
        text = _PERCENTS.sub(lambda run: _unquoted(run[0]), text)
    return _ENTITY.sub(lambda entity: _entity(entity[0]), text) if "&" in text else text


def _without_any_escapes(text: str) -> str:
    """Wrong encodings are repaired last, when all of their bytes have appeared."""
    decoded = _without_web_escapes(_ESCAPE.sub(_unescaped, text.replace("%u", "\\u")))
    return decoded if decoded != text else _in_runs(_repaired, text)


def _unescaped(escape: re.Match[str]) -> str:
    if escape["json"]:
        return str(json.loads(f'"{escape[0]}"'))
    if escape["point"]:
        return chr(int(escape["point"], 16))
    if escape["octal"] or escape["byte"]:
        byte = int(escape["octal"], 8) if escape["octal"] else int(escape["byte"], 16)
        return bytes([byte]).decode(errors="surrogateescape")
    return escape["itself"] or " "


@lru_cache(maxsize=CACHED_MAX)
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
