"""Runs the README's examples on three nodes."""

import re
from pathlib import Path

from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.pages import Reader, blocks
from tests.support.waiting import until


def test_both_examples_make_a_file_that_disappears(shared, tmp_path):
    (block,) = blocks("README.md", skip=["make "])
    create, watch, explain = block.commands
    program, *_ = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(encoding="utf-8"), re.DOTALL)
    reader = Reader.of(shared, tmp_path, GARBAGETRUCK_NAMESPACE="readme")
    reader.replace |= {"--ttl 10s": "--ttl 1s"}

    # The pause lets even a slow machine see the files.
    reader.run("garbagetruck namespace set", "garbagetruck cleanup pause", create)
    files = [shared.files / "hello.txt", Path(reader.run(f"python <<'END'\n{program}END").strip())]
    assert all(each.exists() for each in files)
    reader.run("garbagetruck cleanup resume", watch)
    until(lambda: not any(each.exists() for each in files))
    until(lambda: "deleted" in reader.run(explain))
