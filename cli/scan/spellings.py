"""Normalizes names for the text search, by undoing escapes, wrong encodings, letter case and Unicode forms.

The names and the text in which they are searched for are decoded in the same way, so decoding too much is usually
harmless. But decoding can join a name to the text before it, for example if the backslash of a Windows path is read as
an escape. That is why both a partly and a fully decoded spelling are searched.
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
"""Limits how many non-ASCII characters are normalized together, because a run of accents takes quadratic time."""
ROUNDS_MAX = 8
"""The most layers of nested encoding that are decoded."""
CODE_PAGES = ("cp1252", "latin-1", "cp437", "cp850", "mac-roman", "cp1250", "cp1251")
"""The legacy encodings with which UTF-8 text is often decoded by mistake."""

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
_TO_STANDARD_BASE64 = str.maketrans("-_", "+/")
_LIKE_A_NAME = re.compile(r"\w[./]\w|\w{8}")
_SIGNS_TO_SPACES = bytes(each if chr(each).isalnum() or each >= 0x80 else ord(" ") for each in range(256))  # noqa: PLR2004

_decomposed = partial(unicodedata.normalize, "NFKD")
_entity = lru_cache(CACHED_MAX)(html.unescape)
_unquoted = lru_cache(CACHED_MAX)(partial(unquote, errors="surrogateescape"))


def decoded_spellings(text: str) -> list[str]:
    """Return the text with URL and HTML escapes decoded, and also the fully decoded text if that is different."""
    if not _MAY_BE_ENCODED.search(text):
        return [text]
    first = _decode_until_stable(_decode_web_escapes, text)
    last = _decode_until_stable(_decode_all_escapes, first)
    return [first] if first == last else [first, last]


def decode_hex_and_base64(text: str) -> Iterator[str]:
    """Yield the decoded form of each hexadecimal or Base64 string in the text that decodes to a plausible name.

    Base64 is tried only for strings with capital letters. Each part between slashes is also tried on its own, because
    the Base64 string may be one segment of a URL.
    """
    for run in _PACKED.findall(text):
        contents = [bytes.fromhex(each) for each in _HEXADECIMAL.findall(run) if len(each) % 2 == 0]
        has_capitals = run[1:] != run[1:].lower()
        base64_candidates = {run, *run.split("/")} if has_capitals else ()
        for part in base64_candidates:
            with suppress(ValueError):
                contents.append(base64.b64decode(f"{part.translate(_TO_STANDARD_BASE64)}=="))
        for each in contents:
            plain = each.decode(errors="surrogateescape")
            if plain.isprintable() and _LIKE_A_NAME.search(plain):
                yield plain


def normalize_text(text: str) -> str:
    """Return the text in lower case and NFKD form, with backslashes turned into slashes and pluses into spaces."""
    return _map_non_ascii_runs(_decomposed, text).casefold().replace("\\", "/").replace("+", " ")


def split_words(folded_text: str) -> Words:
    """Split normalized text into words. Punctuation is dropped, so that a doubled quote, for example, has no effect."""
    return tuple(
        _map_non_ascii_runs(_split_non_ascii_letters, folded_text).encode().translate(_SIGNS_TO_SPACES).split()
    )


def mask_non_ascii(path: str) -> str:
    """Return the base name in lower case, with one `?` for each run of non-ASCII characters or question marks.

    This lets a name match a copy in which a lossy encoding has replaced letters with question marks.
    """
    return _LOST.sub("?", unicodedata.normalize("NFC", path.rpartition("/")[2][:RUN_CHARACTERS_MAX])).lower()


def _decode_until_stable(decode: Callable[[str], str], text: str) -> str:
    for _ in range(ROUNDS_MAX):
        if (decoded := decode(text)) == text:
            break
        text = decoded
    return text


def _map_non_ascii_runs(change: Callable[[str], str], text: str) -> str:
    """Apply `change` to each run of non-ASCII characters in the text."""
    return text if text.isascii() else _NOT_ASCII.sub(lambda run: change(run[0]), text)


@lru_cache(maxsize=CACHED_MAX)
def _split_non_ascii_letters(run: str) -> str:
    """Make each non-ASCII letter a separate word, because many scripts put no spaces around a name."""
    return f" {' '.join(filter(str.isalnum, run))} "


def _decode_web_escapes(text: str) -> str:
    if "%" in text:
        text = _PERCENTS.sub(lambda run: _unquoted(run[0]), text)
    return _ENTITY.sub(lambda entity: _entity(entity[0]), text) if "&" in text else text


def _decode_all_escapes(text: str) -> str:
    """Decode one layer of escapes or, if none is left, repair a wrong encoding.

    The repair comes last, because it needs all the bytes that the escapes may hide.
    """
    decoded = _decode_web_escapes(_ESCAPE.sub(_decode_escape, text.replace("%u", "\\u")))
    return decoded if decoded != text else _map_non_ascii_runs(_repair_mojibake, text)


def _decode_escape(escape: re.Match[str]) -> str:
    if escape["json"]:
        return str(json.loads(f'"{escape[0]}"'))
    if escape["point"]:
        return chr(int(escape["point"], 16))
    if escape["octal"] or escape["byte"]:
        byte = int(escape["octal"], 8) if escape["octal"] else int(escape["byte"], 16)
        return bytes([byte]).decode(errors="surrogateescape")
    return escape["itself"] or " "


@lru_cache(maxsize=CACHED_MAX)
def _repair_mojibake(run: str) -> str:
    """Repair mojibake: UTF-8 that was decoded with a legacy code page, or undecoded bytes of Windows-1252."""
    for page in CODE_PAGES:
        with suppress(UnicodeError):
            return b"".join(_original_byte(each, page) for each in run).decode()
    with suppress(UnicodeError):
        return run.encode("ascii", "surrogateescape").decode("cp1252")
    return run


def _original_byte(character: str, page: str) -> bytes:
    """Return the byte that a code page decodes to this character.

    Control characters are encoded as Latin-1, because Windows decodes a code page's undefined bytes to them.
    """
    return character.encode("latin-1" if character < "\xa0" else page, "surrogateescape")
