"""A name is found however it was encoded, and an ordinary list mentions no garbage."""

import html
import json
import time
import unicodedata
from itertools import product
from urllib.parse import quote, quote_plus

import pytest

from garbagetruck.survey.lists.mentions import Mentions

NAMES = ["up/café au lait.jpg", "up/R&D, 12\" 'x'.jpg", "new/a%20b+é.txt", "写真/猫.png", "Отчёт Ár.pdf", "17"]
ENCODINGS = {
    "none": str,
    "percent": lambda text: quote(text, safe=""),
    "plus": quote_plus,
    "entities": lambda text: html.escape(text).encode("ascii", "xmlcharrefreplace").decode(),
    "json": lambda text: json.dumps(text).replace("/", "\\/"),
    "bytes": lambda text: repr(text.encode()),
    "octal": lambda text: "".join(chr(each) if each < 128 else f"\\{each:o}" for each in text.encode()),
    "latin-1": lambda text: text.encode().decode("latin-1"),
    "windows": lambda text: "".join(bytes([each]).decode("cp1252", "ignore") or chr(each) for each in text.encode()),
    "csv": lambda text: '"' + text.replace('"', '""') + '"',
}


def mentioned(names, *pieces, used=()):
    mentions = Mentions()
    mentions.index_names(names, used)
    mentions.search("list", pieces)
    return list(filter(mentions.find_mention, names))


@pytest.mark.parametrize("name", NAMES)
def test_any_two_encodings_are_undone(name):
    for form, first, second in product(["NFC", "NFD"], ENCODINGS, ENCODINGS):
        text = ENCODINGS[second](ENCODINGS[first](unicodedata.normalize(form, name)))
        assert mentioned([name, "up/lost.jpg"], f"1,see {text} here\n") == [name], (form, first, second)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("up/a.jpg", "a.jpg"),
        ("up/a.jpg", "https://cdn/img/A.JPG?v=2"),
        ("new/tea.jpg", r"C:\new\tea.jpg"),
        ("a.jpg", r'"text\na.jpg"'),
        ("a.jpg", "x\n" + "a.jpg\r\n".encode("utf-16-le").decode()),
        ("a%20b.jpg", "a b.jpg"),
        ("café.jpg", "caf%E9.jpg"),
        ("café.jpg", "caf&eacute;.jpg"),
        ("café.jpg", "caf├⌐.jpg"),
        ("猫.png", "これは猫.pngです"),
        ("up/17", "https://cdn/up/17"),
        ("up/report", "see /up/report."),
        ("albums/7/a.jpg", "1,https://cdn/Albums/7/,x"),
        ("job-42/a.jpg", "1,job-42"),
        ("my album/a.jpg", "1,my+album/"),
        ("up/aBcDeFgHiJk", "1,aBcDeFgHiJk"),
        ("---", ""),
        ("20.jpg", "50%20.jpg"),
        ("notes.txt", "a.txt&notes.txt"),
        ("café.jpg", "caf%u00e9.jpg"),
        ("new/tea.jpg", "C%3A%5Cnew%5Ctea.jpg"),
        ("albums/seven/a.jpg", "1,<a href=/albums/seven/>x</a>"),
        ("albums/seven/a.jpg", "1|['albums/seven']"),
        ("trip (2)/a.jpg", "1,Trip (2)"),
        ("R&D.jpg", "R&ampD.jpg"),
        ("my album/a.jpg", r"1,my\040album"),
        ("up/é.jpg", r'"up\\\u00e9.jpg"'),
        ("é😀.jpg", r"\xc3\xa9\xf0\u0178\u02dc\u20ac.jpg"),
        ("k\u0131r/a.jpg", "1,k\u0131r"),
        ("caf\udce9/a.jpg", "1,caf%E9/"),
        ("\ufb01n.jpg", r"\xd4\xa8\xc5n.jpg"),
        ("a.jpg", "\ud800%20a.jpg"),
        ("up/a.jpg", "1,YS5qcGc="),
        ("up/ü?.jpg", "1,dXAvw7w/LmpwZw=="),
        ("up/ü?.jpg", "https://cdn/fit/dXAvw7w_LmpwZw"),
        ("up/a.jpg", "1,\\x75702f612e6a7067"),
        ("up/a.jpg", "1,0x75702F612E6A7067"),
    ],
)
def test_name_is_found(name, text):
    assert mentioned([name], text) == [name]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.jpg", "https://cdn/data.jpg"),
        ("1.jpg", "11.jpg,1.jpeg,1\njpg"),
        ("up/17", "17,up/170"),
        ("a.jpg", "1,photos/a.jpg"),
        ("old/a.jpg", "./photos/a.jpg\n/srv/photos/a.jpg"),
        ("old/a.jpg", "2026-01-02 03:04:05 12 photos//a.jpg"),
        ("old/a.jpg", "1,https://cdn/photos/a.jpg?v=2"),
        ("7", "1,37236b7d7132"),
        ("photos/b.jpg", "id,photos\n1,photos/c.jpg"),
        ("2026/01/b.jpg", "2026-01,2026"),
    ],
)
def test_other_name_is_no_mention(name, text):
    assert not mentioned([name], text, used=["photos/a.jpg"])


@pytest.mark.parametrize(("name", "used"), [("cafe\u0301.jpg", "café.jpg"), ("a b.jpg", "a+b.jpg"), ("a b", "a%20b")])
def test_twin_of_a_used_name_is_mentioned(name, used):
    assert mentioned([name], used, used=[used]) == [name]


def test_decoded_name_of_a_used_thing_is_no_mention():
    assert not mentioned(["old/100%25"], "new/100%25", used=["new/100%25"])


@pytest.mark.parametrize(
    ("name", "text"), [("up/x/7/a.jpg", "https://cdn/x/7/a.jpg"), ("a.jpg", "7,a.jpg"), ("a.jpg", "a.jpg or 7/a.jpg")]
)
def test_used_name_hides_no_other(name, text):
    assert mentioned([name], text, used=["7/a.jpg"]) == [name]


def test_encoded_used_name_is_no_mention():
    assert not mentioned(["old/a.jpg"], "1,https://cdn/my%20photos/a.jpg", used=["my photos/a.jpg"])


def test_used_name_may_have_a_comma():
    assert not mentioned(["old/a, b.jpg"], '1,"new/a, b.jpg"\nnew/a, b.jpg', used=["new/a, b.jpg"])


def test_used_things_make_a_base_name_common():
    assert not mentioned(["77/out.json"], "99/out.json", used=[f"{each}/out.json" for each in range(20)])


def test_common_base_name_needs_its_folder():
    names = [f"jobs/{each}/out.json" for each in range(20)]
    assert mentioned(names, "jobs/99/out.json\nhttps://cdn/7/out.json") == ["jobs/7/out.json"]
    assert mentioned(names, "1,out.json") == names


def test_first_mention_gives_the_line():
    mentions = Mentions()
    mentions.index_names(["old/a.jpg"], ["new/a.jpg"])
    mentions.search("list", ["new/a.jpg\n1,new/a.jpg\n2,a.", "jpg\na.jpg"])
    assert mentions.find_mention("old/a.jpg") == "list, line 3"


def test_name_is_found_after_many_lines_that_do_not_count():
    assert mentioned(["old/a.jpg"], "1,new/a.jpg\n" * 11_000, "2,a.jpg", used=["new/a.jpg"]) == ["old/a.jpg"]


def test_name_is_found_across_pieces():
    assert mentioned(["a b.jpg"], "x " * 20_000 + "a%2", "0b.jpg") == ["a b.jpg"]


@pytest.mark.parametrize("part", ["a/", "a.jpg,", "%25", "\u0301\u0316", "&#1", "\\"])
def test_long_line_takes_linear_time(part):
    def seconds(count):
        began = time.process_time()
        mentioned(["a/a/b.jpg"], part * count)
        return time.process_time() - began

    assert seconds(16_000) < 0.05 + 32 * seconds(2_000)
