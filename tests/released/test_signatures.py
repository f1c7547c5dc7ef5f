"""Every call of an exported name that a release accepted is still accepted, and has the same defaults."""

import json
import lzma
from functools import cache
from pathlib import Path

import pytest

from garbagetruck.client import Listing, Page
from tests.cluster_fixtures.releases import RELEASES
from tests.released.signatures import breaks, describe, signatures

HARMLESS = (
    "Lost: the default of overdue was 'its time is over",  # it is a message, and messages may be reworded
    "Listing: fetch is not at position 0",  # `fetch_page` is there, which is another name for it
)
today = cache(signatures)


@pytest.mark.parametrize("release", RELEASES)
def test_released_calls_still_work(release):
    record = json.loads(lzma.decompress((Path(__file__).with_name(release) / "signatures.json.xz").read_bytes()))
    assert len(record) > 700
    found = [f"{name}: {each}" for name, then in record.items() for each in breaks(then, today().get(name))]
    assert [each for each in found if not each.partition(":")[2].startswith(HARMLESS)] == []


@pytest.mark.parametrize(
    ("then", "now", "expected"),
    [
        (lambda a: 0, lambda a, b=1, *, c=2: 0, []),
        (lambda a, /: 0, lambda b: 0, []),
        (lambda *, a: 0, lambda a=1: 0, []),
        (lambda a: 0, lambda b: 0, ["a is no keyword", "b is required"]),
        (lambda a=1: 0, lambda a=1, /: 0, ["a is no keyword"]),
        (lambda a=1: 0, lambda *, a=1: 0, ["a is not at position 0"]),
        (lambda a=1: 0, lambda b=1, a=1: 0, ["a is not at position 0"]),
        (lambda a=1: 0, lambda a: 0, ["a is required"]),
        (lambda a=1: 0, lambda a=2: 0, ["the default of a was 1, and is 2"]),
        (lambda: 0, lambda *, a: 0, ["a is required"]),
        (lambda **options: 0, lambda: 0, ["options is gone"]),
        (lambda: 0, property(), ["its is_async has changed", "it cannot be called"]),
        (KeyError, ValueError, ["it is no LookupError"]),
    ],
)
def test_comparison_finds_each_kind_of_break(then, now, expected):
    assert breaks(describe(then), describe(now)) == expected


async def fetch_sizes(page_size, _page_token):
    return Page((page_size,), "")


@pytest.mark.parametrize("keyword", ["fetch", "fetch_page"])
async def test_listing_takes_its_function_by_either_keyword(keyword):
    assert [each async for each in Listing(**{keyword: fetch_sizes}, page_size=7)] == [7]


@pytest.mark.parametrize(
    "arguments",
    [{"page_size": 7}, {"fetch": fetch_sizes}, {"fetch": fetch_sizes, "fetch_page": fetch_sizes, "page_size": 7}],
)
def test_listing_needs_one_function_and_a_size(arguments):
    with pytest.raises(TypeError):
        Listing(**arguments)
