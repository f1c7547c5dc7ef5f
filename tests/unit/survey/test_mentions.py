"""A name is found in any text, however it was escaped (I19)."""

import html
import json
import pickle
import random
import unicodedata
from functools import partial
from urllib.parse import quote, quote_plus

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from garbagetruck.survey.rules import search
from garbagetruck.survey.rules.columns import Column, Text, spell_binary
from garbagetruck.survey.rules.needles import Needles
from garbagetruck.survey.rules.search import find_mentions
from tests.unit.survey.places import encode, list_files

COLUMN = Column("app", "", "pages", "body")
ENTITIES = {ord(html.unescape(f"&{name};")): f"&{name};" for name in html.entities.name2codepoint}


def list_utf_16(text):
    units = text.encode("utf-16-be")
    return [int.from_bytes(units[at : at + 2]) for at in range(0, len(units), 2)]


ESCAPES = {
    "url": quote,
    "url with its slashes": partial(quote, safe=""),
    "form": quote_plus,
    "every byte": lambda text: "".join(f"%{each:02x}" for each in text.encode()),
    "javascript": lambda text: "".join(chr(each) if each < 128 else f"%u{each:04X}" for each in list_utf_16(text)),
    "json": json.dumps,
    "json in utf-8": partial(json.dumps, ensure_ascii=False),
    "json of php": lambda text: json.dumps(text).replace("/", "\\/"),
    "json of go": lambda text: json.dumps(text).replace("&", "\\u0026").replace("<", "\\u003c"),
    "json of every letter": lambda text: "".join(f"\\u{each:04X}" for each in list_utf_16(text)),
    "html": html.escape,
    "html in ascii": lambda text: html.escape(text).encode("ascii", "xmlcharrefreplace").decode(),
    "html of every letter": lambda text: "".join(f"&#x{ord(each):x};" for each in text),
    "html by name": lambda text: text.translate(ENTITIES),
    "python's bytes": lambda text: repr(text.encode()),
    "csv": lambda text: '"' + text.replace('"', '""') + '"',
}
FORMS = {
    "as it is": str,
    "upper": str.upper,
    "lower": str.lower,
    **{form: partial(unicodedata.normalize, form) for form in ("NFC", "NFD", "NFKC", "NFKD")},
}
PIECES = [
    "%",
    "%41",
    "%2F",
    "%25",
    "&",
    "&amp;",
    "&#65;",
    "\\",
    "\\u0041",
    "+",
    " ",
    '"',
    "\n",
    "ß",
    "İ",
    "ı",
    "ﬁ",
    "é",
    "😀",
]
LETTERS = st.characters(exclude_characters="\0/", exclude_categories=["Cs"])
NAMES = st.lists(st.one_of(LETTERS, st.sampled_from(PIECES), st.sampled_from("abcdefux0123")), min_size=1, max_size=12)


def find(paths, *values):
    needles = Needles(list_files(*paths), lambda _: False)
    wanted = [(file, needles.of_file(file)) for file in range(len(paths))]
    found = find_mentions(wanted, lambda: [Text(COLUMN, encode(each)) for each in values])
    return {paths[file] for file, _ in found}


@settings(max_examples=1_500)
@given(NAMES, st.sampled_from(list(FORMS)), st.lists(st.sampled_from(list(ESCAPES)), max_size=5))
@example(list("%0À\r"), "NFD", ["json"])
def test_any_name_is_found_through_any_stack_of_escapes(letters, form, stack):
    path = f"uploads/{''.join(letters)}.jpg"
    text = f"see /media/{FORMS[form](path)} here"
    for escape in stack:
        text = ESCAPES[escape](text)
    assert path in find([path], text)
    assert not find(["uploads/another-file.png"], text)


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("up/a.jpg", "https://cdn/img/A.JPG?v=2"),
        ("up/猫.png", "これは猫.pngです"),
        ("café.jpg", "caf%E9.jpg"),
        ("café.jpg", b"caf\xe9.jpg"),
        ("caf\udce9.jpg", "café.jpg"),
        ("caf\udce9.jpg", json.dumps("caf\udce9.jpg")),
        ("café.jpg", "caf&EACUTE;.jpg"),
        ("café.jpg", "cafÃ©.jpg"),
        ("Отчёт.pdf", "Отчёт.pdf".encode().decode("latin-1")),
        ("café 😀.jpg", ascii("café 😀.jpg")),
        ("\u1fb3\u0301.jpg", "\u1fb3\u0301.jpg".upper()),
        ("café.jpg", r"caf\303\251.jpg"),
        ("😀.jpg", r"\u{1F600}.jpg"),
        ("😀.jpg", "&#55357;&#56832;.jpg"),
        ("ubad1.jpg", r"C:\media\ubad1.jpg"),
        ("3f2a9c0d5e7b41c8a6d2f0e1b3c4d5e6.jpg", "%MEDIA%3f2a9c0d5e7b41c8a6d2f0e1b3c4d5e6.jpg"),
        ("scans/3f2a9c0d5e7b41c8a6d2f0e1b3c4d5e6.pdf", "id 3f2a9c0d-5e7b-41c8-a6d2-f0e1b3c4d5e6"),
        ("scans/3f2a9c0d5e7b41c8a6d2f0e1b3c4d5e6.pdf", spell_binary(bytes.fromhex("3f2a9c0d5e7b41c8a6d2f0e1b3c4d5e6"))),
        ("up/café.jpg", spell_binary(pickle.dumps(["up/café.jpg"]))),
        ("up/a.jpg", spell_binary("up/a.jpg".encode("utf-16"))),
        ("up/hqZyyLoaG_kFOBQToEDnz.jpg", "![x](/api/files/hqZyyLoaG_kFOBQToEDnz)"),
        ("up/file_3f2a9c0d5e7b41c8a6d2f0e1.jpg", "id 3f2a9c0d5e7b41c8a6d2f0e1,"),
        ("up/dQw4w9WgXcQ.jpg", "watch?v=dQw4w9WgXcQ"),
        ("up/3f2a9c0d-5e7b-41c8-a6d2-f0e1b3c4d5e6/x.pdf", "redirect?id=3f2a9c0d-5e7b-41c8-a6d2-f0e1b3c4d5e6"),
        ("3f2a9c0d-5e7b-41c8-a6d2-f0e1b3c4d5e6_thumb.jpg", "3f2a9c0d-5e7b-41c8-a6d2-f0e1b3c4d5e6_large.jpg"),
        ("up/---", "any text"),
    ],
)
def test_mention_is_found(path, text):
    assert find([path, "up/lost.jpg"], text) == {path}


def test_name_does_not_span_two_values():
    assert not find(["harbour.jpg"], "harbour\0.jpg", "harb", "our.jpg")


def test_name_that_begins_with_digits_is_not_cut_short():
    assert not find(["11.jpg", "20.jpg"], "a.jpg")


@pytest.mark.parametrize(
    "text", ["&#99999999999;", "&#x;", "&#;", r"\ud83d", r"\u{FFFFFF}", "\\" * 100_000, "%25" * 50]
)
def test_broken_escape_hides_no_name(text):
    assert find(["a.jpg"], f"{text} a.jpg") == {"a.jpg"}


def test_search_finds_exactly_the_needles_in_the_text(seed, monkeypatch):
    """Small limits bring about several readings, windows, and automata that are built again."""
    monkeypatch.setattr(search, "NEEDLES_MAX", 70)
    monkeypatch.setattr(search, "WINDOW_BYTES", 50)
    monkeypatch.setattr(search, "MISSES_MAX", 1)
    monkeypatch.setattr(search, "PATIENCE_MIN", 0)
    chance = random.Random(seed)

    def make_word(length):
        return bytes(chance.choices(b"a1", k=length))

    texts = [Text(COLUMN._replace(name=str(each)), make_word(3_000)) for each in range(4)]
    wanted = [(file, {make_word(chance.randrange(1, 20)), make_word(17)}) for file in range(200)]
    expected = {
        file: first.column
        for file, needles in wanted
        if (first := next((text for text in texts if any(each in text.values for each in needles)), None))
    }
    assert 0 < len(expected) < len(wanted)
    assert dict(find_mentions(wanted, lambda: texts)) == expected


def test_nothing_is_read_if_no_file_is_wanted():
    assert list(find_mentions([], pytest.fail)) == []
