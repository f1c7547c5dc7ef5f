"""The manual's pages on handlers, and their code blocks."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
MANUAL = (ROOT / "docs/operations/handlers.md", *sorted((ROOT / "docs/reference/handlers").glob("*.md")))


def blocks(page: Path, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", page.read_text(encoding="utf-8"), re.DOTALL)
