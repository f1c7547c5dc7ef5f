"""What people write on the command line, and the words it becomes."""

import re
import shlex

import pytest
import typer
from hypothesis import given
from hypothesis import strategies as st

from garbagetruck.cli.arguments.cleanups import format_cleanup_flag, read_cleanups
from garbagetruck.cli.arguments.flags import read_labels
from garbagetruck.cli.exits import UsageError
from garbagetruck.client import Cleanup


def test_last_value_may_contain_separators() -> None:
    assert read_cleanups("file:path=a=b:c") == [Cleanup("file", path="a=b:c")]


@pytest.mark.parametrize("text", ["file:path=a,root=files", "store:bucket=media,key=a", "store:key=a, upload_id=7"])
def test_parameter_after_comma_is_refused_with_hint(text: str) -> None:
    """It would be a file called `a,root=files`, which nobody has, and the cleanup would find nothing."""
    with pytest.raises(UsageError, match=r"for more than one parameter write (file|store),") as refusal:
        read_cleanups(text)
    two, one = (shlex.split(each)[0] for each in re.split("write |; or.*that: ", str(refusal.value))[1:])
    assert [len(read_cleanups(each)[0].parameters) for each in (two, one)] == [2, 1]
    assert read_cleanups("file:path=a,b=c") == [Cleanup("file", path="a,b=c")]


def test_further_parameters_stand_before_the_colon() -> None:
    assert read_cleanups("s3,bucket=media:key=a,b=c:d") == [Cleanup("s3", bucket="media", key="a,b=c:d")]


PIECES = st.lists(st.sampled_from([*"a,:= {'\n", ",root=", "%2C"]), max_size=4).map("".join)


@given(st.dictionaries(st.sampled_from(["path", "root", "id", "handler", "parameters", "a=b"]), PIECES, max_size=3))
def test_an_advised_cleanup_reads_back_the_same(parameters) -> None:
    cleanup = Cleanup("file", **parameters)
    assert read_cleanups(format_cleanup_flag(cleanup)) == [cleanup]


def test_a_cleanup_in_json_carries_more_parameters() -> None:
    assert read_cleanups('{"handler":"file","path":"a","root":"b"}') == [Cleanup("file", path="a", root="b")]


def test_json_number_is_refused_with_string_hint() -> None:
    with pytest.raises(UsageError, match=r'--cleanup: id is 100000000000000000000; write it as a string: "1000'):
        read_cleanups('{"handler":"rows","id":100000000000000000000}')


@pytest.mark.parametrize("text", ["{" + '"a":' + "9" * 5_000 + "}", "{'a':1}"])
def test_unparsable_json_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="--cleanup is not JSON"):
        read_cleanups(text)


@pytest.mark.parametrize("text", ["file", "file:", "file:path", ":path=a", "{", "{}", '{"handler":"file","path":1}'])
def test_malformed_cleanup_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="--cleanup"):
        read_cleanups(text)


def test_duplicate_label_is_refused() -> None:
    assert read_labels(["a=1", "b="]) == {"a": "1", "b": ""}
    with pytest.raises(typer.BadParameter, match="twice"):
        read_labels(["a=1", "a=2"])
