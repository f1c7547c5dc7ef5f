"""Runs the README's example on three nodes, with a TTL that is quicker to wait for."""

import re
from fnmatch import fnmatchcase

from tests.architecture.checkout import ROOT
from tests.cluster_fixtures import pages
from tests.integration.cleanup.manual import blocks


def test_file_of_the_killed_program_goes(shared, tmp_path):
    (program,) = blocks(ROOT / "README.md", "python")
    (block,) = pages.blocks("README.md", skip=["make "])
    (tmp_path / "crash.py").write_text(program.replace("temp_file(", 'temp_file(ttl="1s", '))
    reader = pages.Reader.of(shared, tmp_path, GARBAGETRUCK_NAMESPACE="readme", LC_ALL="C.UTF-8")
    # The pause lets even a slow machine see the file.
    reader.replace |= {"sleep 2": "garbagetruck cleanup resume --yes > /dev/null; sleep 0.2"}

    reader.run("garbagetruck namespace set", "garbagetruck cleanup pause")
    output = reader.run(*block.commands)
    (file,) = {line for line in output.splitlines() if line.startswith(str(shared.files))}
    assert output.endswith(f"ls: cannot access '{file}': No such file or directory\n")
    (shown,) = set(re.findall(r"/files/(\S+\.txt)", (ROOT / "README.md").read_text(encoding="utf-8")))
    assert fnmatchcase(file.rpartition("/")[2], shown.replace("…", "*"))
