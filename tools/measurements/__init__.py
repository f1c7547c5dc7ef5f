"""`make measurements`: takes the figures of docs/reference/measurements.md, and writes them there.

`tables` declares what is measured, and how each cell follows from the results. The other modules name no figure.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
