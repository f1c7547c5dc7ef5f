"""Writes the lines of a file of handlers. No name can break out of a string or a comment.

An explanation begins with `## `, and an option that is only suggested with `# `. So the file stays valid if `# ` is
removed from any of its lines.
"""

import re
import textwrap
from collections.abc import Iterable

from garbagetruck.base.printing import printable

COMMENT_COLUMNS = 110

_SURROGATE = re.compile(r"[\ud800-\udfff]")


def explain(text: str) -> list[str]:
    lines = textwrap.wrap(printable(text), COMMENT_COLUMNS, break_long_words=False, break_on_hyphens=False)
    return [f"## {each}" for each in lines]


def can_quote(text: str) -> bool:
    """Return False if the text has bytes that are not UTF-8, which TOML cannot hold."""
    return not _SURROGATE.search(text)


def quote(text: str) -> str:
    """Return a TOML string on one line. SQL gets triple quotes where that spares it the escapes."""
    if '"' in text[1:-1] and text.startswith("SELECT ") and _fits_triple_quotes(text):
        return f'"""{text}"""'
    return '"' + "".join(map(_escape, text)) + '"'


def quote_all(texts: Iterable[str]) -> str:
    return f"[{', '.join(map(quote, texts))}]"


def make_key(text: str, default: str) -> str:
    """Return a bare key that resembles the text, and that is a valid name for a handler, a root or a declaration."""
    return "-".join(re.findall(r"[a-z0-9]+", text.lower()))[:40].strip("-") or default


def _fits_triple_quotes(text: str) -> bool:
    return text.isprintable() and "\\" not in text and '"""' not in text and not text.endswith('"')


def _escape(character: str) -> str:
    if character in '"\\':
        return f"\\{character}"
    return character if character.isprintable() else f"\\U{ord(character):08x}"
