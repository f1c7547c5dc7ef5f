"""Write the lists of scenarios and mutants into chaos/README.md, or with --check say whether they are fresh."""

import re
import sys
from pathlib import Path

from garbagetruck.chaos.mutants.table import MUTANTS
from garbagetruck.chaos.scenarios import SCENARIOS

TARGET = Path(__file__).parent.parent / "docs" / "chaos.md"


def tables() -> dict[str, list[str]]:
    scenarios = [
        f"| `{each.name}` | {each.summary} | {', '.join(map(str, each.covers))} |" for each in SCENARIOS.values()
    ]
    mutants = [f"| `{each.name}` | {each.summary} | {each.breaks} |" for each in MUTANTS.values()]
    return {
        "scenarios": ["| scenario | the fault, and what must hold | dangers |", "|---|---|---|", *scenarios],
        "mutants": ["| mutant | the bug | breaks |", "|---|---|---|", *mutants],
    }


def main(arguments: list[str]) -> int:
    """0 when written or fresh, 1 when stale."""
    old = TARGET.read_text(encoding="utf-8")
    parts = r"(?s)(<!-- generated: (\w+) -->).*?(<!-- end -->)"
    new = re.sub(parts, lambda part: "\n".join([part[1], *tables()[part[2]], "", part[3]]), old)
    if arguments == ["--check"]:
        return 0 if new == old else 1
    TARGET.write_text(new, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
