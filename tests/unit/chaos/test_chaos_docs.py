"""chaos/README.md says what the code has."""

import re
import runpy

from garbagetruck.chaos.scenarios import SCENARIOS
from tests.architecture.checkout import ROOT

PAGE = (ROOT / "chaos/README.md").read_text(encoding="utf-8")


def test_generated_lists_are_fresh():
    tool = runpy.run_path(str(ROOT / "tools/generate_chaos_lists.py"))
    assert tool["main"](["--check"]) == 0, "run tools/generate_chaos_lists.py"
    assert all(line in PAGE for table in tool["tables"]().values() for line in table)


def test_every_danger_of_a_scenario_is_described():
    described = {int(number) for number in re.findall(r"(?m)^(\d+)\. ", PAGE.partition("## Dangers")[2])}
    assert {number for each in SCENARIOS.values() for number in each.covers} <= described
