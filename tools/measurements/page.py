"""Writes the parts of the page between `<!-- generated: NAME -->` and `<!-- end -->`, and leaves all other text."""

import re
import textwrap
from collections.abc import Mapping, Sequence

from tools.measurements import ROOT
from tools.measurements.figures import NOT_MEASURED, Figure, Table

PAGE = ROOT / "docs/reference/measurements.md"
CHART = "growth.png"
MACHINE = "machine"
"""The part that says where the figures were taken. Every other part is a table."""
PAGE_WIDTH = 120
PART = re.compile(r"(?s)(<!-- generated: ([a-z]+) -->\n)(.*?)(<!-- end -->)")


def parts_of(page: str) -> dict[str, str]:
    return {found[2]: found[3] for found in PART.finditer(page)}


def with_parts(page: str, parts: Mapping[str, str]) -> str:
    return PART.sub(lambda found: f"{found[1]}{parts.get(found[2], found[3])}{found[4]}", page)


def machine_part(machine: str) -> str:
    return _paragraph(f"Three nodes at their defaults and the client shared one disk, {machine}.")


def table_part(table: Table, remarks: Sequence[str] = ()) -> str:
    """A blank line ends the table, or Markdown would take the next comment for a row."""
    introduction = _paragraph(" ".join([table.introduction, *remarks]))
    lines = [_line(table.header), "|" + "---|" * len(table.header), *map(_line, table.rows)]
    if table.growth:
        least, most = (table.growth[place]["leases"] for place in (0, -1))
        lines += ["", f"![Acquires a second from {least:,} to {most:,} live leases]({CHART})"]
    return "\n".join([introduction, *lines, "", ""])


def _line(cells: Sequence[str | Figure]) -> str:
    texts = [NOT_MEASURED if NOT_MEASURED in text else text for text in map(str, cells)]
    return "|" + "".join(f" {text} |" if text else " |" for text in texts)


def _paragraph(text: str) -> str:
    return textwrap.fill(text, PAGE_WIDTH, break_on_hyphens=False, break_long_words=False) + "\n"
