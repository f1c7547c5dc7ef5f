"""chaos/README.md says what the code has."""

import re

from garbagetruck.chaos.scenarios import SCENARIOS
from tests.architecture.checkout import ROOT

PAGE = (ROOT / "chaos/README.md").read_text(encoding="utf-8")


def test_every_danger_of_a_scenario_is_described():
    described = {int(number) for number in re.findall(r"(?m)^(\d+)\. ", PAGE.partition("## Dangers")[2])}
    assert {number for each in SCENARIOS.values() for number in each.covers} <= described
