"""Write the reasons in docs/reference/errors.md, or with --check say whether they are fresh.

The words come from the comments of error.proto, and the gRPC codes from the tables in cluster/api/errors.py.
"""

import re
import sys
from collections import defaultdict
from pathlib import Path

from garbagetruck.cluster.api import errors

ROOT = Path(__file__).parent.parent
SOURCE = ROOT / "proto/garbagetruck/v1/error.proto"
TARGET = ROOT / "docs/reference/errors.md"
MARK = "<!-- The rest is made by tools/generate_errors.py from error.proto; a test keeps it fresh. -->\n"
COMMENTED_REASON = re.compile(r"((?:  //.*\n)+)  ERROR_REASON_(\w+) =")


def reasons_by_code() -> dict[str, set[str]]:
    """UNAVAILABLE comes first, because every client must handle it."""
    answers = [*errors.REFUSALS.values(), *errors.OPERATING_ERRORS.values(), errors.OUTCOME_UNKNOWN_REPEATABLE]
    answers += [errors.ErrorCode(code, reason) for reason, code in errors.API_ERRORS.items()]
    reasons: dict[str, set[str]] = defaultdict(set, UNAVAILABLE=set())
    for code, reason in sorted(answers, key=lambda answer: answer.code.name):
        reasons[code.name].add(reason)
    return reasons


def row(reason: str, comment: str) -> str:
    text = " ".join(comment.replace("//", "").split())
    meaning, remedy = re.sub(r"docs/(\w+/([\w-]+)\.md)", r"[\2](../\1)", text).split(" Remedy: ")
    return f"| `{reason}` | {meaning} | {remedy} |\n"


def render() -> str:
    comments = {reason: comment for comment, reason in COMMENTED_REASON.findall(SOURCE.read_text(encoding="utf-8"))}
    text = TARGET.read_text(encoding="utf-8").partition(MARK)[0] + MARK
    for code, reasons in reasons_by_code().items():
        text += f"\n### {code}\n\n| reason | meaning | what to do |\n|---|---|---|\n"
        text += "".join(row(reason, comments[reason]) for reason in sorted(reasons))
    return text


def main(arguments: list[str]) -> int:
    """0 when written or fresh, 1 when stale."""
    text = render()
    if arguments == ["--check"]:
        return 0 if TARGET.read_text(encoding="utf-8") == text else 1
    TARGET.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
