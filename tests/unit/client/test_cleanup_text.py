"""The text form of a cleanup."""

import copy
import pickle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from garbagetruck import Cleanup, InvalidArgument
from garbagetruck.client.records.translate import parse_cleanup_argument

VALUES = st.lists(st.sampled_from([*"a,:=&?\\ \n", ",root=b", ":path=b", "%2C"])).map("".join)


@given(VALUES)
def test_no_value_behind_the_colon_adds_a_parameter(value):
    assert parse_cleanup_argument(f"file:path={value}") == (Cleanup("file", path=value),)
    assert parse_cleanup_argument(f"file,root=r:path={value}") == (Cleanup("file", root="r", path=value),)


def test_any_number_of_parameters_stand_before_the_colon():
    assert parse_cleanup_argument("sql,statement=row,tag=a=b:id=7") == (
        Cleanup("sql", statement="row", tag="a=b", id="7"),
    )


@pytest.mark.parametrize(
    "text",
    [
        "s3,bucket=m,key=a",
        "s3,key=a:key=b",
        "s3,bucket=a,b:key=c",
        "s3,bucket=a:b:key=c",
        "s3, bucket=m:key=a",
        "a=b:c=d",
    ],
)
def test_a_doubtful_text_is_refused(text):
    with pytest.raises(InvalidArgument, match="s3,bucket=media:key=a"):
        parse_cleanup_argument(text)


def test_cleanup_can_be_hashed_copied_and_pickled():
    cleanup = Cleanup("s3", bucket="media", key="a")
    same = [Cleanup("s3", key="a", bucket="media"), copy.deepcopy(cleanup), pickle.loads(pickle.dumps(cleanup))]
    assert {*same, Cleanup("s3", key="b")} == {cleanup, Cleanup("s3", key="b")}
