"""What a node makes of the stores that it sees, beside the record and beside the other voters (I16)."""

from contextlib import nullcontext
from pathlib import Path

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.cleanup.registry import HandlerDisabledError, build_registry
from garbagetruck.cluster.cleanup.store_description import build_store_records, hash_handler_configuration
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import Store
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records import ANY_HANDLER, HandlerStores, StoreRecord
from garbagetruck.cluster.secret import Secret
from garbagetruck.cluster.store_comparison import (
    build_updated_record,
    compare_with_record,
    find_duplicate_handlers,
    find_voter_disagreement,
    list_handlers_to_record,
)


def root(path, store_id="one", *, name="files", real=None):
    prefix = f"file:{real or path}"
    return StoreRecord(name, path, prefix, "", store_id, prefix)


def bucket(handler, place="s3.example/media"):
    return StoreRecord("media", place, f"s3:/{handler}/media", "", "", f"s3:/{handler}/media")


def recorded(**stores):
    return {name: HandlerStores(name, tuple(each), 1) for name, each in stores.items()}


def settings(kind="mine", **options):
    return HandlerSettings(name="it", kind=kind, options=options)


def test_the_recorded_store_is_no_news():
    found = compare_with_record("h", {"h": (root("/a"),)}, recorded(h=[root("/a")]))
    assert (found.problem, found.new, found.to_stored_target("file:/a/x")) == ("", (), "file:/a/x")


@pytest.mark.parametrize(
    ("seen", "told"),
    [
        (root("/b"), "its store has changed from /a to /b"),
        (root("/a", "two"), "its id is two, and was one"),
        (root("/a", ""), "its id is missing"),
        (replace(root("/a"), options="other"), "its options for /a have changed"),
        (root("/a", real="/copy"), "has changed from file:/a to file:/copy"),
        (root("/b", name="renamed"), "/b is recorded for the handler 'h'"),
    ],
)
def test_i16_another_store_stops_cleanups_and_keeps_the_targets(seen, told):
    found = compare_with_record("h", {"h": (seen,)}, recorded(h=[root("/a")]))
    assert (told in found.problem, found.is_refused) == (True, False)
    assert found.to_stored_target(f"{seen.prefix}/x") == "file:/a/x"
    assert found.to_handler_target("file:/a/x") == f"{seen.prefix}/x"


def test_i14_targets_keep_their_first_spelling_through_every_move():
    records = recorded(h=[root("/a")])
    for path, store_id in (("/b", "one"), ("/c", "two"), ("/a", "three"), ("/d", "three")):
        sights = {"h": (root(path, store_id),)}
        records = {"h": build_updated_record("h", records, compare_with_record("h", sights, records).stores, only=True)}
        found = compare_with_record("h", sights, records)
        assert (found.problem, found.new, found.to_stored_target(f"file:{path}/x")) == ("", (), "file:/a/x")


def test_only_whole_segments_are_respelled():
    found = compare_with_record("h", {"h": (root("/b"), root("/b2", "two", name="other"))}, recorded(h=[root("/a")]))
    assert found.to_stored_target("file:/b2/x") == "file:/b2/x"


@pytest.mark.parametrize(
    "seen",
    [root("/b", "two", name="further"), root("/copy", name="further"), root("/a", "two", real="/release-2")],
    ids=["further root", "copy beside its original", "swapped link"],
)
def test_a_store_with_targets_of_its_own_is_new(seen):
    found = compare_with_record(
        "h", {"h": tuple({"files": root("/a"), seen.name: seen}.values())}, recorded(h=[root("/a")])
    )
    assert (found.problem, found.new) == ("", (seen,))


def test_an_id_that_appears_is_recorded():
    assert compare_with_record("h", {"h": (root("/a"),)}, recorded(h=[root("/a", "")])).new == (root("/a"),)


def test_i14_second_name_is_refused_until_it_shares_the_targets():
    records, sights = recorded(old=[bucket("old")]), {"new": (bucket("new"),)}
    found = compare_with_record("new", sights, records)
    assert (found.is_refused, "recorded for the handler 'old'" in found.problem) == (True, True)
    records["new"] = build_updated_record("new", records, found.stores)
    found = compare_with_record("new", sights, records)
    assert (found.problem, found.to_stored_target("s3:/new/media/x")) == ("", "s3:/old/media/x")


@pytest.mark.parametrize("handler", ["h", "renamed"])
async def test_i14_store_that_may_have_moved_has_no_targets_until_it_is_identified(tmp_path, handler):
    """Its id would tell that it has the keeps of the recorded one, under another spelling."""
    options = {"roots": [str(tmp_path / "absent")]}
    registry = build_registry([HandlerSettings(name=handler, kind="file", options=options)], run_blocking=run_directly)
    await registry.start()
    try:
        assert handler in registry.disabled
        for records, waits in (({"h": [root("/a")]}, True), ({"h": [root("/a", "")]}, False)):
            found = compare_with_record(handler, registry.stores_by_handler, recorded(**records))
            registry.set_store_comparisons({handler: found}, (), recorded={handler})
            with pytest.raises(HandlerDisabledError) if waits else nullcontext():
                registry.canonical_target(handler, {"path": "x"})
    finally:
        await registry.stop()


def test_second_handler_of_a_moved_root_shares_its_spelling():
    moved = replace(root("/b"), spelling="file:/a")
    found = compare_with_record("dirs", {"file": (root("/b"),), "dirs": (root("/b"),)}, recorded(file=[moved]))
    assert (found.problem, found.new) == ("", (moved,))


def test_two_names_of_an_existing_configuration_are_recorded_with_a_warning():
    sights = {"one": (bucket("one"),), "two": (bucket("two"),), "idle": (bucket("idle", "s3.example/other"),)}
    assert list_handlers_to_record(sights, {"one": HandlerStores("one")}) == ["one", "two"]
    assert list_handlers_to_record(sights, {ANY_HANDLER: HandlerStores(ANY_HANDLER)}) == [*sights]
    found = compare_with_record("two", sights, recorded(one=[bucket("one")]) | {"two": HandlerStores("two")})
    assert (found.problem, found.new) == ("", (bucket("two"),))
    assert [*find_duplicate_handlers(sights)] == [("s3.example/media", "one", "two")]


A, B, C = ((root("/a", each),) for each in "abc")
X, Y, Z = ((bucket("h", each),) for each in "xyz")


@pytest.mark.parametrize(
    ("own", "others", "may_clean"),
    [
        (A, [A, B], True),
        (A, [A, ()], True),
        (A, [None, None], True),
        (A, [B, B], False),
        (A, [B, C], False),
        (A, [B], False),
        (A, [(), B], False),
        (A, [(), ()], None),
        (X, [Y, Y], False),
        (X, [Y, Z], True),
    ],
)
def test_i16_an_unrecorded_store_is_cleaned_by_the_majority(own, others, may_clean):
    """`()`: a voter cannot reach it. None: a voter lacks the handler."""
    voters = {f"n{number}": {} if each is None else {"h": each} for number, each in enumerate([own, *others])}
    problem = find_voter_disagreement("h", own, voters)
    assert (None if problem is None else not problem) is may_clean


def test_descriptions_are_pinned():
    """They are stored: another digest would stop the cleanups of every upgraded cluster."""
    listed = build_store_records(settings("s3"), [Store("b", "host/b", "s3:/it/b", "{}")], {"b": "id"})
    assert listed == (StoreRecord("b", "host/b", "s3:/it/b", "e4bd1ddfe7ec", "id", "s3:/it/b"),)
    options = {"url": "a", "table": {"n": [1, 2.5, True]}, "key": Secret("one")}
    assert build_store_records(settings(**options), (), {}) == (
        StoreRecord("", "the place that its options name", "", "e395503a6b5e"),
    )


def test_all_options_of_a_plug_in_count_but_its_secrets():
    def described(kind="mine", **options):
        return build_store_records(settings(kind, **options), (), {})

    before = described(url="a", key=Secret("one", Path("/one")))
    assert before == described(key=Secret("two", Path("/two")), url="a")
    assert described(url="b", key=Secret("one")) != before != described("other", url="a", key=Secret("one"))


def test_digest_covers_places_and_the_trash():
    def digest(path="/a", store_id="one", **options):
        return hash_handler_configuration([(settings("file", **options), (root(path, store_id),))])

    assert digest() == digest(store_id="") == digest(directories=True)
    assert len({digest(), digest("/b"), digest(trash="7d")}) == 3


@pytest.mark.parametrize(
    ("typed", "searched"),
    [
        ("/b/x", "/a/x"),
        ("/b", "/a"),
        ("/b/", "/a/"),
        ("/b2", "/b2"),
        ("//b//x", "/a/x"),
        ("file:///b/x", "file:/a/x"),
        ("file://localhost/c/x", "file:/c/x"),
        ("key//x", "key//x"),
        ("", ""),
    ],
)
def test_search_takes_the_usual_spellings_of_a_path(tmp_path, typed, searched):
    settings = HandlerSettings(name="h", kind="file", options={"roots": [str(tmp_path)]})
    registry = build_registry([settings], run_blocking=run_directly)
    registry.set_store_comparisons(
        {"h": compare_with_record("h", {"h": (root("/b"),)}, recorded(h=[root("/a")]))}, (), recorded={"h"}
    )
    assert registry.normalize_search_target(typed) == searched


def statement(name, text):
    return StoreRecord(f"statements.{name}", f"the statement {name}", "", text, "", "")


@pytest.mark.parametrize(("path", "move"), [("/a", ""), ("/b", "its store has changed from /a to /b; ")])
def test_i13_every_changed_statement_is_named(path, move):
    before = [root("/a"), *(statement(name, "old") for name in "xyz")]
    seen = (root(path), statement("x", "new"), statement("y", "old"), statement("z", "new"))
    risk = "has changed, so a cleanup could delete something else"
    found = compare_with_record("h", {"h": seen}, recorded(h=before))
    assert found.problem == f"{move}the statement x {risk}; the statement z {risk}"
