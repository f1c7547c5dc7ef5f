"""Run the demo, and write what it printed as the README's animated picture: record_demo.py.

The picture is an SVG without a script, which GitHub plays. Where nothing plays it, it shows the final screen.
"""

import subprocess
import sys
import textwrap
import time
from collections.abc import Sequence
from html import escape
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PICTURE = ROOT / "docs/manual/demo.svg"
SPEED = 3
REST_S = 12
"""How long the final screen stays before the recording begins again."""
COLUMNS = 120
CHARACTER_WIDTH_PX, LINE_HEIGHT_PX, MARGIN_PX = 7.25, 17, 16
COLOURS = {"$ ": "#7ee787", "KILLED": "#ff7b72", "were reclaimed": "#7ee787", "in use were deleted": "#7ee787"}
"""Of the lines that contain these words."""


def record() -> list[tuple[float, str]]:
    """Each line of the demo, with the seconds after which it was printed."""
    command, began_s = [sys.executable, "-u", "-m", "examples.upload_workflow"], time.monotonic()
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as demo:
        assert demo.stdout is not None
        lines = [(time.monotonic() - began_s, line.rstrip()) for line in demo.stdout]
    if demo.returncode != 0:
        sys.exit("\n".join(["The demo failed, so the picture stays as it was:", *(line for _, line in lines)]))
    return [(0, f"$ make demo    # played {SPEED} times as fast"), *lines]


def draw(lines: Sequence[tuple[float, str]]) -> str:
    rows = [(at_s, row) for at_s, line in lines for row in textwrap.wrap(line, COLUMNS) or [""]]
    length_s = rows[-1][0] / SPEED + REST_S
    width, height = COLUMNS * CHARACTER_WIDTH_PX + 2 * MARGIN_PX, len(rows) * LINE_HEIGHT_PX + 2 * MARGIN_PX
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width:.0f} {height}" width="{width:.0f}"',
        ' font-family="ui-monospace, Menlo, Consolas, monospace" font-size="12" style="white-space: pre">',
        '<rect width="100%" height="100%" rx="6" fill="#161b22"/>',
    ]
    for number, (at_s, row) in enumerate(rows):
        colour = next((colour for words, colour in COLOURS.items() if words in row), "#e6edf3")
        parts.append(
            f'<text x="{MARGIN_PX}" y="{MARGIN_PX + 12 + number * LINE_HEIGHT_PX}" fill="{colour}"'
            f' xml:space="preserve">{escape(row, quote=False)}<animate attributeName="opacity" values="0;1"'
            f' keyTimes="0;{at_s / SPEED / length_s:.3f}" calcMode="discrete" dur="{length_s:.1f}s"'
            ' repeatCount="indefinite"/></text>'
        )
    return "\n".join([*parts, "</svg>", ""])


if __name__ == "__main__":
    PICTURE.write_text(draw(record()), encoding="utf-8")
