"""Runs the tests that docs/manual/testing.md shows, and the services of docs/manual/uploads.md."""

import queue
import subprocess
import sys
from unittest.mock import Mock

import pytest

import garbagetruck
from tests.integration.cleanup.manual import ROOT, blocks


@pytest.mark.long
def test_documented_tests_pass_as_printed(tmp_path):
    shown = blocks(ROOT / "docs/manual/testing.md", "python")
    (tmp_path / "test_report.py").write_text("\n\n".join(shown))
    ran = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (ran.returncode, f" {len(shown)} passed " in ran.stdout) == (0, True), ran.stdout


def uploads_page(**names):
    page = {"garbagetruck": garbagetruck, **names}
    exec("".join(blocks(ROOT / "docs/manual/uploads.md", "python")), page)
    return page


def test_only_an_accepted_upload_stays(cluster):
    failures, messages, results = [OSError("the first thumbnail fails")], queue.Queue(), {}

    def shrink(source, target):
        target.write_bytes(source.read_bytes()[:3])
        if failures:
            raise failures.pop()

    page = uploads_page(
        PICTURES=cluster.root / "pictures",
        shrink=shrink,
        is_acceptable=lambda path: path.read_bytes() != b"bad",
        record=results.setdefault,
    )
    for name in ("good", "bad", "late"):
        page["accept"](name, name.encode(), messages)
    good, bad, late = messages.queue

    cluster.advance("167h")
    with pytest.raises(OSError, match="thumbnail"):
        page["process"](*good)
    for message in (good, bad, good, bad):
        page["process"](*message)
    cluster.advance("2h")
    for message in (good, bad, late):
        page["process"](*message)
    cluster.advance("1h")
    assert results == {"good": "accepted", "bad": "rejected", "late": "expired"}
    files = (each for each in cluster.root.rglob("*") if each.is_file() and "garbagetruck" not in each.name)
    assert {each.name: each.read_bytes() for each in files} == {"good.jpg": b"good", "good.small.jpg": b"goo"}


def test_ticket_names_the_object_that_was_written(cluster):
    s3, messages = Mock(), queue.Queue()
    uploads_page(s3=s3)["accept_object"]("1", b"picture", messages)
    with garbagetruck.use(messages.get()[1]) as upload:
        s3.put_object.assert_called_once_with(Bucket=upload.bucket, Key=upload.key, Body=b"picture")
        upload.end_ticket()
    cluster.advance("1m")
    assert [each.parameters["key"] for each in cluster.cleanups] == [upload.key]


def test_one_ticket_covers_both_files(cluster):
    messages, page = queue.Queue(), {"garbagetruck": garbagetruck, "UPLOADS": cluster.root}
    exec(next(each for each in blocks(ROOT / "docs/guides/client.md", "python") if "def accept_both" in each), page)
    for name in ("kept", "rejected", "late"):
        page["accept_both"](name, b"a picture", "a cat", messages)
    tickets = dict(messages.queue)

    def names():
        return sorted(each.name for each in cluster.root.glob("[!.]*"))

    cluster.advance("167h")
    assert len(names()) == 6
    with garbagetruck.use(tickets["kept"]) as upload:
        assert upload.path == cluster.root / "kept.jpg"
        upload.keep()
        upload.end_ticket()
    with garbagetruck.use(tickets["rejected"]) as upload:
        upload.end_ticket()
    cluster.advance("1m")
    assert names() == ["kept.jpg", "kept.txt", "late.jpg", "late.txt"]
    cluster.advance("2h")
    assert names() == ["kept.jpg", "kept.txt"]
