"""Runs the README's program on three nodes."""

from tests.architecture.checkout import ROOT
from tests.cluster_fixtures import pages
from tests.integration.cleanup.manual import blocks
from tests.support.waiting import until


def test_only_the_kept_copy_stays(shared, tmp_path):
    _, program = blocks(ROOT / "README.md", "python")
    (tmp_path / "readme.py").write_text(program)
    folder = shared.files / "readme"
    reader = pages.Reader.of(shared, tmp_path, GARBAGETRUCK_NAMESPACE="readme", GARBAGETRUCK_DIR=str(folder))

    reader.run("garbagetruck namespace set", "garbagetruck cleanup pause", "python readme.py")
    assert len(list(folder.iterdir())) == 3
    reader.run("garbagetruck cleanup resume --yes")

    until(lambda: [each.name for each in folder.iterdir()] == ["avatar.jpg"])
    assert (folder / "avatar.jpg").read_bytes() == b"a picture"
