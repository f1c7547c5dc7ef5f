"""The general rules that turn records into JSON, and the table of exceptions."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, fields
from types import MappingProxyType

import pytest

from garbagetruck.cli.output.shapes import DONE, EVERY_KEY, SHAPES, Shape, to_json
from garbagetruck.client import LeaseState, PendingCleanup


@dataclass
class Part:
    digest: bytes
    seen_wall_ms: int


@dataclass
class Whole:
    name: str
    state: LeaseState
    labels: Mapping[str, str]
    first: Part | None
    last: Part | None
    parts: tuple[Part, ...]
    states: tuple[LeaseState, ...]


PART = Part(b"\x01\xff", 1_700_000_000_999)
WHOLE = Whole("", LeaseState.ACTIVE, MappingProxyType({"a": "b"}), PART, None, (Part(b"", 0),), (LeaseState.EXPIRED,))


def test_unlisted_record_follows_the_rules():
    assert json.loads(json.dumps(to_json(WHOLE))) == {
        "name": "",
        "state": "active",
        "labels": {"a": "b"},
        "first": {"digest": "01ff", "seen_at": "2023-11-14T22:13:20+00:00"},
        "last": None,
        "parts": [{"digest": "", "seen_at": None}],
        "states": ["expired"],
    }


def test_shape_makes_exceptions():
    shape = Shape(
        renamed={"name": "id"},
        computed={"parts": lambda whole: len(whole.parts)},
        inlined="first",
        null_if_empty="id",
        only_if_set="last state",
        left_out="labels states",
    )
    assert to_json(WHOLE, shape) == {"id": None, "state": "active", "parts": 1} | to_json(PART)


@pytest.mark.parametrize(("kind", "shape"), [*SHAPES.items(), (PendingCleanup, DONE)])
def test_exceptions_name_real_keys(kind, shape):
    names = {each.name for each in fields(kind)}
    assert names >= set(shape.renamed)
    keys = {shape.renamed.get(name, name.replace("_wall_ms", "_at")) for name in names} | {*shape.computed, EVERY_KEY}
    assert keys >= set(f"{shape.inlined} {shape.null_if_empty} {shape.only_if_set} {shape.left_out}".split())
