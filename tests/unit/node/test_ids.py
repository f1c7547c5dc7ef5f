"""Ids are 130 bits, none of them wasted, in 26 characters."""

import random

from garbagetruck.cluster.ids import CHARACTERS, ID_LENGTH
from garbagetruck.cluster.node.world import make_id_generator


def test_ids_are_unique_and_use_full_alphabet() -> None:
    draw = make_id_generator(random.Random(11))
    ids = {draw() for _ in range(2_000)}
    assert len(ids) == 2_000
    assert {len(drawn) for drawn in ids} == {26}
    for place in range(ID_LENGTH):
        assert {drawn[place] for drawn in ids} == set(CHARACTERS)
