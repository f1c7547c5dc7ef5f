"""Runs the recipes for retention and erasure under the grants of `init`, with failures and readers in between."""

import re

import pytest

from tests.integration.cleanup.manual import ROOT, blocks
from tests.integration.cleanup.recipes import operator_desk_at
from tests.support.waiting import until

PAGES = (ROOT / "docs/guides/retention.md", ROOT / "docs/guides/erasing.md")
WARN, PRUNE = blocks(PAGES[0], "python")


@pytest.fixture
def desk(tmp_path, monkeypatch):
    with operator_desk_at(PAGES, tmp_path) as made:
        for name, value in made.reader.variables.items():  # for the pages' scripts
            monkeypatch.setenv(name, value)
        made.run(made.section("Keep 30 days after the last use")[0])
        yield made


def reading(name, namespace="datasets"):
    return f"garbagetruck lease exec {name} -n {namespace} --existing --ttl 1m -- true"


@pytest.mark.long
def test_retention_rules_work_as_documented(desk):
    *rule, undo, look, lower = desk.section("Keep 30 days after the last use")
    desk.run(*rule, look, lower, *desk.section("Keep one thing for the auditors"))
    coming = desk.run(*desk.section("Warn the owners")[1:2])
    assert re.search(r"sales +orphaned +file +(6d23h|7d)", coming)
    assert "1 held back (1 by hold)" in coming
    desk.run(*desk.section("Things that belong together"), undo)
    until(lambda: desk.left() == {"sales.csv", "ledger.csv"})


@pytest.mark.long
def test_owner_is_warned_until_a_hold_puts_the_end_off(desk, capsys):
    def warnings():
        capsys.readouterr()
        exec(WARN.replace("connect_sync(", "connect_sync(timeout=30, "), {})
        return capsys.readouterr().out

    lease, _, by_owner = desk.section("Warn the owners")
    desk.run("garbagetruck namespace set datasets --grace-min 7d", lease)
    desk.run(lease.replace("3", "4").replace("ada", "bob").replace("12h", "2d"))
    assert re.search(r"reports/3 +live +file +7d1[12]h .* timer\n", desk.run(by_owner))
    desk.run("garbagetruck cleanup pause -n datasets")
    assert warnings() == "To user-17: reports/3 goes in 7 days\n"
    desk.run("garbagetruck cleanup resume -n datasets")

    assert re.search(
        r"held reports/3 until .*; the resource ends in 6[67]d", desk.run(*desk.section("Keep it for longer"))
    )
    assert not warnings()
    assert re.search(r"reports/3 .* in 6[67]d\S* \(hold\)", desk.run("garbagetruck resource list -n datasets"))
    assert re.search(
        r"ends +in 6[67]d.*its hold ends, then 7d of grace",
        desk.run("garbagetruck resource explain reports/3 -n datasets"),
    )


@pytest.mark.long
def test_lower_grace_deletes_what_dry_run_listed(desk):
    _, use, _, undo, look, lower = desk.section("Keep 30 days after the last use")
    ledger, hold = desk.section("Keep one thing for the auditors")
    desk.fail(use)
    desk.run(ledger, hold, hold, use.replace("sales", "old"), undo)
    desk.settle(after_s=1)
    listed = desk.run(look.replace("7d", "1s"))
    assert ("old" in listed.split(), "sales" in listed.split()) == (True, False)
    desk.run(lower.replace("7d", "1s"))
    until(lambda: "old.csv" not in desk.left())
    assert desk.left() == {"sales.csv", "ledger.csv"}


@pytest.mark.long
def test_age_limit_waits_for_reader(desk):
    (lease,) = desk.section("Delete at a certain age")
    (desk.files / "export-9.zip").touch()
    lease_id = desk.run(f"{lease} -o name").strip()
    with desk.running(reading("exports/9", "default")) as reader:
        desk.run(f"garbagetruck lease renew {lease_id} --ttl 1s")
        desk.settle(after_s=2)
        assert desk.left() == {"export-9.zip"}
        reader.end()
    until(lambda: not desk.left())


@pytest.fixture
def builds(desk):
    """The page's function `build`, and its loop. The namespace has no grace worth mentioning."""
    namespace, define, loop = desk.section("Keep the newest five builds")
    desk.run(namespace.replace("1d", "200ms"))
    return define, loop


def archives(*numbers):
    return {f"app-{each}.tar" for each in numbers}


def prune(meanwhile=lambda: None):
    """Run the page's script. `meanwhile` runs after it has read the builds, and before it removes holds."""
    listing, loop, removal = PRUNE.replace("connect_sync(", "connect_sync(timeout=30, ").partition("    for name in")
    assert removal
    exec(f"{listing}    meanwhile()\n{loop}{removal}", {"meanwhile": meanwhile})


@pytest.mark.long
def test_unfinished_builds_never_displace_good_one(desk, builds):
    define, _ = builds
    desk.run("garbagetruck namespace set builds --grace-min 1d", define, "build 1")
    for number in (1, 2, 3, 4, 5, 6):
        desk.fail(define, f"build {number}")
    with desk.running(define, "build 7"):
        prune()
        desk.run("garbagetruck namespace set builds --grace-min 200ms")
        until(lambda: desk.left() == archives(1, 7))


@pytest.mark.long
def test_newest_five_builds_survive_racing_prunes(desk, builds):
    define, loop = builds
    desk.run("garbagetruck namespace set builds --grace-min 1d", define, "build 10", loop, "build 1")
    with desk.running(reading("app/2", "builds")) as reader:
        prune(meanwhile=prune)
        desk.run("garbagetruck namespace set builds --grace-min 200ms")
        until(lambda: desk.left() == archives(2, 4, 5, 6, 7, 10))
        reader.end()
    until(lambda: desk.left() == archives(4, 5, 6, 7, 10))


@pytest.mark.long
def test_kept_file_is_erased_by_its_path_once_nobody_reads_it(desk):
    keep, read, _ = desk.section("Keep for good")
    look, erase = desk.section("Erase a file")
    desk.run(keep, read)
    assert "17.png (kept)" in desk.run(look)
    assert "another namespace" in desk.run(f"{erase.replace('-n datasets', '')} # exits 5")
    with desk.running(read) as reader:
        assert "is not erased yet" in desk.run(f"{erase} --timeout 2s # exits 5")
        assert desk.left() == {"17.png"}
        reader.end()
    assert "17.png is erased" in desk.run(erase)
    assert not desk.left()
    assert "17.png" not in desk.run("garbagetruck trash list --root garbagetruck-data/files -o name")
    desk.run(f"{read} # exits 4")


@pytest.mark.long
def test_kept_temporary_file_is_unkept_by_its_path(desk):
    with desk.truck.temp_file() as file:
        file.keep()
    (command,) = blocks(PAGES[0], "sh")
    desk.run(f"FILE={file.path}", command.strip())
    until(lambda: not desk.left())


@pytest.mark.long
def test_only_an_erasure_purges_earlier_copies_from_the_trash(tmp_path):
    with operator_desk_at(PAGES, tmp_path) as desk:

        def trashed():
            return desk.run("garbagetruck trash list --root garbagetruck-data/files -o name").split()

        write, *now = desk.section("Clean up early")
        _, erase = desk.section("Erase a file")
        desk.run("garbagetruck namespace set datasets --grace-min 200ms", write, write.replace("17", "170"))
        until(lambda: "photo" not in desk.run("garbagetruck resource list -n datasets"))
        desk.run("garbagetruck namespace set datasets --grace-min 30d", write)
        assert "trash purge" in desk.run(*now)
        until(lambda: not (desk.files / "17.jpg").exists())
        assert trashed() == ["17.jpg", "170.jpg"], "only the earlier version"
        desk.run(erase.replace("17.png", "17.jpg"))
        assert trashed() == ["170.jpg"]
