"""Runs the README's program on three nodes."""

from tests.architecture.checkout import ROOT
from tests.cluster_fixtures import pages
from tests.integration.cleanup.manual import blocks
from tests.support.waiting import until


def test_folder_goes_after_its_block(shared, tmp_path):
    (program,) = blocks(ROOT / "README.md", "python")
    (tmp_path / "readme.py").write_text(program)
    folder = shared.files / "readme"
    reader = pages.Reader.of(shared, tmp_path, GARBAGETRUCK_NAMESPACE="readme", GARBAGETRUCK_DIR=str(folder))

    reader.run("garbagetruck namespace set", "garbagetruck cleanup pause", "python readme.py")
    assert [each.read_text() for each in folder.glob("*/notes.txt")] == ["half done"]
    reader.run("garbagetruck cleanup resume --yes")

    until(lambda: not list(folder.glob("*")))
