"""An import refuses or warns of what looks like a comment, and skips no name."""

import io
import json

import pytest

from garbagetruck.base.reading import TextError
from garbagetruck.cli.importing.lines import Templates
from garbagetruck.cli.listings.formats import Format


def names_in(text, form=None):
    lines = Templates.from_flags(["file:path={path}"], None, form, None).to_json_lines(io.BytesIO(text.encode()))
    return [json.loads(each)["resource"] for each in lines]


@pytest.mark.parametrize(
    ("text", "names", "warning"),
    [
        ("# a comment\na\n#b#\n", ["# a comment", "a", "#b#"], "2 lines like '# a comment' in line 1"),
        ("a\nb  # keep\n", ["a", "b  # keep"], "1 line like 'b  # keep' in line 2"),
        ("a\n-- old\n", ["a", "-- old"], "1 line like '-- old' in line 2"),
    ],
)
def test_comment_is_imported_with_a_warning(capsys, text, names, warning):
    assert names_in(text) == names
    assert warning in capsys.readouterr().err


def test_i21_commented_row_is_imported_only_if_the_format_is_given(capsys):
    text = "id,path\n#7,a.jpg\n8,b.jpg\n"
    with pytest.raises(TextError, match="'#7' in line 2, which looks like a comment"):
        names_in(text)
    assert names_in(text, Format.CSV) == ["a.jpg", "b.jpg"]
    assert "1 line like '#7' in line 2" in capsys.readouterr().err


def test_ordinary_names_cause_no_warning(capsys):
    assert len(names_in("invoice #12.pdf\nc#/a.cs\n--a\n")) == 3
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    "text", ["# Files:\na\n", "a\n  # b\n", "id,path\n# old\n8,b.jpg\n", "id,path\n# c, d\n8,b.jpg\n"]
)
def test_refusal_names_the_comment(text):
    with pytest.raises(TextError, match="comment"):
        names_in(text)
