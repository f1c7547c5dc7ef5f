"""What the rounds of a place decide over time (I19)."""

from collections import Counter
from dataclasses import replace

import pytest

from garbagetruck.base.references import Holding, Standing
from garbagetruck.base.units import DAY_MS
from garbagetruck.survey.rounds.asking import find_naming_columns
from garbagetruck.survey.rounds.ownership import RivalError
from garbagetruck.survey.rounds.surprises import find_excess
from tests.unit.survey.rounds import HOUR_MS, Leader, Tables

LONG = "up/0f8fad5b-d9cb-469f-a165-70867728950e.jpg"
SHORT = "avatars/17.jpg"
OTHER = "up/other.jpg"
MANY = [f"up/many-{each}.jpg" for each in range(101)]


def drop(*paths, **options):
    """Return a leader that has just missed these files for the first time."""
    leader = Leader(**options)
    leader.upload(OTHER, *paths)
    leader.survey()
    leader.keys[:] = [OTHER]
    leader.survey()
    return leader


def test_i19_file_goes_after_its_undo_window_and_not_before():
    leader = drop(LONG)
    assert leader.recall(LONG).goes_ms == pytest.approx(7 * DAY_MS, abs=10)
    leader.wait("7d")
    assert leader.left == {OTHER, LONG}
    leader.wait("6h")
    assert leader.left == {OTHER}
    assert leader.recall(OTHER) == Holding(standing=Standing.NAMED, column="photos.key")


def test_file_that_was_never_named_stays():
    leader = drop()
    leader.store.write(LONG)
    leader.wait("1d")
    leader.upload("up/later.jpg")
    leader.wait("30d")
    assert leader.recall(LONG).standing is Standing.NEVER_NAMED


def name_briefly(leader):
    leader.keys.append(LONG)
    leader.survey()
    leader.keys.remove(LONG)


def lease_briefly(leader):
    leader.leased.add("up")
    leader.survey()
    leader.leased.clear()


def roll_record_back(leader):
    earlier = leader.store.record
    name_briefly(leader)
    leader.store.record = earlier


def restore_cluster(leader):
    leader.owner = replace(leader.owner, incarnation=2)


def recover_database(leader):
    leader.databases[0].identity = "second timeline"


def end_a_lease(leader):
    leader.ended[LONG] = leader.now_ms + 1


@pytest.mark.parametrize(
    "event", [name_briefly, lease_briefly, roll_record_back, restore_cluster, recover_database, end_a_lease]
)
def test_window_starts_again(event):
    leader = drop(LONG)
    leader.wait("6d")
    event(leader)
    leader.wait("7d")
    assert LONG in leader.left
    leader.wait("2d")
    assert LONG not in leader.left


@pytest.mark.parametrize(
    "event",
    [
        lambda leader: leader.store.write(LONG),
        lambda leader: leader.declare(columns=("pages.body",)),
        lambda leader: leader.declare(query="SELECT"),
        lambda leader: setattr(leader.store, "record", None),
        lambda leader: setattr(leader.store, "record", leader.store.record[:-1] + b"x"),
        lambda leader: leader.state.clear(),
    ],
    ids=["replaced", "column", "query", "lost record", "damaged record", "declared anew"],
)
def test_evidence_ends(event):
    leader = drop(LONG)
    event(leader)
    leader.wait("30d")
    assert leader.left == {OTHER, LONG}


@pytest.mark.parametrize("surveys_between", [0, 1])
def test_file_that_is_restored_by_hand_gets_a_new_window(surveys_between):
    leader = drop(LONG)
    leader.wait("174h")
    for _ in range(surveys_between):
        leader.survey()
    leader.store.files[LONG] = leader.store.trash.pop()
    leader.wait("7d")
    assert LONG in leader.left
    leader.wait("2d")
    assert LONG not in leader.left


def test_due_file_stays_due_while_it_waits_for_room_or_for_its_cleanup():
    leader = drop(LONG, SHORT)
    leader.wait("7d")
    leader.now_ms += DAY_MS
    assert leader.survey(room=1).due == [LONG]
    leader.store.files[LONG] = leader.store.trash.pop()
    report = leader.survey(orphans={LONG})
    assert (report.verdicts[LONG].standing, report.due) == (Standing.DUE, [SHORT])


def test_further_column_keeps_the_evidence():
    leader = drop(LONG)
    leader.declare(columns=("photos.key", "pages.body"))
    leader.wait("8d")
    assert leader.left == {OTHER}


def test_mention_at_the_end_spares_and_a_whole_window_follows_it():
    leader = drop(LONG)
    leader.wait("6d")
    leader.pages.append(f'see <img src="/media/{LONG}">')
    leader.wait("30d")
    assert leader.recall(LONG) == Holding(standing=Standing.MENTIONED, column="pages.body")
    leader.pages.clear()
    leader.wait("7d")
    assert LONG in leader.left
    leader.wait("3d")
    assert LONG not in leader.left


def test_no_window_still_takes_two_searches():
    leader = drop(LONG, undo_window_ms=0)
    assert LONG in leader.left
    leader.wait("1s", 1_000)
    assert LONG not in leader.left


def test_searches_are_few_and_none_is_made_in_vain():
    leader = drop()
    searched = set()
    for hour in range(7 * 24):
        assert hour or leader.report.summary.searched_ms is None
        leader.keys[:] = [OTHER]
        leader.upload(f"up/{hour}.jpg")
        leader.wait("1h", HOUR_MS)
        searched.add(leader.report.summary.searched_ms)
    assert len(searched - {None}) == 4


def test_idle_place_writes_no_record_and_shows_no_name():
    leader = drop()
    before = leader.store.record
    leader.wait("2d")
    assert leader.store.record is before
    assert b"other" not in before
    assert b"photos" not in before


@pytest.mark.parametrize("evidence", ["unnamed", "lease"])
def test_never_named_file_waits_for_a_row_that_names_a_later_path(evidence):
    leader = drop(unnamed=("up",) if evidence == "unnamed" else ())
    leader.store.write(LONG)
    if evidence == "lease":
        leader.ended[LONG] = leader.now_ms + 1
    leader.wait("1d")
    leader.store.write(OTHER)
    leader.wait("30d")
    assert leader.recall(LONG).standing is Standing.UNCONFIRMED
    leader.upload("up/later.jpg")
    leader.wait("2d")
    assert LONG not in leader.left


def test_first_survey_orders_files_by_their_times_and_a_star_confirms_nothing():
    leader = Leader(unnamed=("*",), query="SELECT")
    leader.databases[0].by_query = ["thumbs/*"]
    leader.store.write("old.jpg", modified_s=1)
    leader.upload("named.jpg", modified_s=2)
    leader.store.write("new.jpg", modified_s=3)
    leader.store.write("thumbs/a.jpg", modified_s=4)
    leader.wait("30d")
    assert leader.left == {"named.jpg", "new.jpg", "thumbs/a.jpg"}


def test_lease_says_nothing_of_a_file_that_was_written_after_it():
    leader = drop()
    leader.store.write(LONG)
    leader.ended[LONG] = leader.now_ms + 1
    leader.wait("1d")
    leader.store.write(LONG)
    leader.wait("1d")
    assert leader.report.verdicts[LONG].standing is Standing.NEVER_NAMED


def test_resource_without_a_file_learns_whether_a_row_names_it():
    leader = drop()
    leader.keys.append(LONG)
    leader.ended = {LONG: 1, SHORT: 1}
    verdicts = leader.survey().verdicts
    assert {path: (each.standing, each.sighted) for path, each in verdicts.items()} == {
        LONG: (Standing.NAMED, None),
        SHORT: (None, None),
    }


@pytest.mark.parametrize("ending", ["approval", "rows"])
def test_too_many_files_wait_whatever_the_time_and_a_later_limit(ending):
    leader = drop(*MANY)
    leader.declare(rows_max=1_000)
    leader.wait("30d")
    assert leader.report.summary.add_up(Standing.EXCESS) == (101, 1_010)
    if ending == "approval":
        leader.approve()
    else:
        leader.keys.append(MANY[0])
    leader.wait("2d")
    assert leader.left == set(leader.keys)


def test_deleted_files_count_towards_the_limit_of_a_day():
    leader = drop(*MANY[:2], rows_max=2, undo_window_ms=0)
    leader.wait("1h", HOUR_MS)
    leader.store.trash.clear()
    leader.keys.clear()
    leader.wait("3d")
    assert leader.recall(OTHER).standing is Standing.EXCESS


def test_excess_covers_each_day_with_too_many():
    missed = Counter({0: 2, DAY_MS: 1, DAY_MS + 1: 2, 3 * DAY_MS: 2})
    assert find_excess(missed, 2) == {DAY_MS, DAY_MS + 1}


def test_rise_of_values_without_files_waits_for_an_approval():
    leader = drop(LONG, exceptions=("defaults/",))
    leader.keys.extend(["defaults/none.png"] * 50)
    assert not leader.survey().summary.has_more_missing
    leader.keys.extend(MANY[:20])
    leader.wait("30d")
    assert LONG in leader.left
    leader.approve()
    leader.wait("2d")
    assert LONG not in leader.left


def test_rows_of_files_that_came_after_the_listing_are_no_surprise():
    leader = drop()
    leader.databases[0].catch_up = lambda: leader.upload(*MANY)
    assert not leader.survey().summary.has_more_missing


@pytest.mark.parametrize("irreversible", [False, True])
def test_store_without_undo_loses_nothing_unless_that_is_allowed(irreversible):
    leader = drop(LONG, irreversible=irreversible)
    leader.store.undo_problem = "no versions"
    leader.wait("9d")
    assert (LONG in leader.left, leader.report.summary.obstacle) == (
        (False, "") if irreversible else (True, "no versions")
    )


@pytest.mark.parametrize("entry", ["up/", "media/up/0f", "/media/up/", "/srv/media/UP/"])
def test_except_may_begin_with_any_tail_of_the_place(entry):
    leader = drop(LONG, exceptions=(entry,))
    assert leader.recall(LONG).standing is Standing.EXCEPTED


def test_linked_and_kept_files_stay():
    leader = drop(LONG, SHORT)
    leader.store.linked.add("avatars")
    leader.survey(kept=[LONG])
    leader.wait("30d")
    assert [leader.recall(each).standing for each in (LONG, SHORT)] == [Standing.KEPT, Standing.LINKED]


def test_only_as_many_files_are_due_as_there_is_room_for():
    leader = drop(*MANY[:3], undo_window_ms=0)
    leader.now_ms += 1_000
    report = leader.survey(room=2)
    assert (len(report.due), report.has_more) == (2, True)


def test_i19_file_comes_back_and_a_short_name_waits_for_an_approval():
    leader = drop(LONG, SHORT)
    leader.wait("9d")
    leader.keys.extend([LONG, SHORT])
    leader.wait("1d")
    assert (leader.left, leader.report.summary.awaits_approval) == ({OTHER, LONG}, True)
    leader.approve()
    leader.survey()
    assert leader.left == set(leader.keys)


def test_file_comes_back_that_was_deleted_just_after_a_survey_saw_its_row():
    leader = drop(LONG, undo_window_ms=0)
    leader.now_ms += 1_000
    leader.survey(room=0)
    leader.keys.append(LONG)
    leader.survey()
    leader.store.trash.append(leader.store.files.pop(LONG))
    leader.survey()
    assert LONG in leader.left


def test_file_that_somebody_else_has_deleted_or_replaced_does_not_come_back():
    leader = drop(LONG)
    leader.wait("9d")
    leader.upload(LONG)
    leader.survey()
    leader.store.trash += [leader.store.files.pop(each) for each in (LONG, OTHER)]
    leader.approve()
    leader.wait("1d")
    assert not leader.left


def test_after_a_lost_record_a_file_comes_back_with_an_approval():
    leader = drop(LONG)
    leader.wait("9d")
    leader.store.record = None
    leader.wait("1d")
    leader.keys.append(LONG)
    leader.wait("1d")
    assert LONG not in leader.left
    leader.approve()
    leader.survey()
    assert LONG in leader.left


def test_file_that_has_come_back_and_is_deleted_by_somebody_else_waits_for_an_approval():
    leader = drop(LONG)
    leader.wait("9d")
    leader.keys.append(LONG)
    leader.wait("12h")
    leader.store.trash.append(leader.store.files.pop(LONG))
    leader.wait("1d")
    assert leader.recall(LONG).standing is Standing.WANTED_BACK


def test_file_of_a_folder_whose_row_is_back_waits_for_an_approval():
    leader = Leader(unnamed=("up",))
    leader.store.write("up/17/first.ts")
    leader.survey()
    leader.upload(OTHER)
    leader.wait("10d")
    leader.keys.append("up/17/")
    leader.survey()
    assert leader.recall("up/17/first.ts") == Holding(standing=Standing.WANTED_BACK, column="photos.key")
    leader.approve()
    leader.wait("10d")
    assert leader.left == {OTHER, "up/17/first.ts"}


@pytest.mark.parametrize("column", ["photos.key", "pages.body"])
@pytest.mark.parametrize(
    "value", ["videos/17/", "https://cdn.example/videos/17/?token=a/b", '{"folder": "videos/17", "n": 2}']
)
def test_row_that_has_only_a_folder_keeps_its_files(column, value):
    leader = Leader(unnamed=("videos",))
    leader.store.write("videos/17/first.ts", "videos/170/second.ts")
    leader.databases[0][column].append(value)
    leader.survey()
    leader.upload(OTHER)
    leader.wait("10d")
    assert leader.left == {OTHER, "videos/17/first.ts"}


@pytest.mark.parametrize("change", ["another file", "another declaration", "another place", "0.8", "another cluster"])
def test_copy_is_offered_for_approval_after(change):
    leader = drop(LONG)
    leader.wait("9d")
    if change == "another file":
        leader.store.write(LONG)
        leader.survey()
        del leader.store.files[LONG]
    else:
        leader.state = {}
    if change in ("another place", "0.8"):
        leader.store.record = None
        mark = leader.store.marks.pop("")
        leader.store.marks = {"up/": mark} if change == "another place" else {}
        leader.databases[0].dropped = [] if change == "0.8" else None
    if change == "another cluster":
        leader.store.record = None
        leader.owner = replace(leader.owner, key=b"new")
        with pytest.raises(RivalError) as rival:
            leader.survey()
        leader.owner = replace(leader.owner, overruled=str(rival.value))
    leader.survey()
    leader.keys.append(LONG)
    leader.survey()
    assert LONG not in leader.left
    leader.approve()
    leader.survey()
    assert LONG in leader.left


@pytest.mark.parametrize(
    ("path", "is_back"),
    [
        ("up/2/bb9e37aa-me.png", True),
        ("up/me_df19011a.png", True),
        ("up/20270109.png", False),
        ("up/face1234.png", False),
    ],
)
def test_short_name_comes_back_by_itself_only_with_a_random_word(path, is_back):
    leader = drop(path)
    leader.wait("9d")
    leader.keys.append(path)
    leader.survey()
    assert (path in leader.left) == is_back


def test_what_the_application_has_deleted_itself_is_not_offered():
    leader = Leader()
    leader.upload(LONG)
    leader.store.trash.append(leader.store.files.pop(LONG))
    leader.wait("1d")
    assert not leader.report.summary.awaits_approval


def test_file_that_goes_while_a_survey_meets_a_lost_record_comes_back_with_an_approval():
    leader = drop(LONG)
    leader.store.record = None
    leader.survey(orphans={LONG})
    leader.store.trash.append(leader.store.files.pop(LONG))
    leader.keys.append(LONG)
    leader.survey()
    leader.approve()
    leader.survey()
    assert LONG in leader.left


@pytest.mark.parametrize("folder", ["", "up", ".."])
def test_other_founding_changes_nothing_until_it_has_overruled(folder):
    production = drop()
    store = production.store
    store.marks = {folder: store.marks[""]}
    before = (dict(store.marks), store.record)
    staging = Leader(store, key=b"staging")
    with pytest.raises(RivalError) as raised:
        staging.survey()
    assert (store.marks, store.record) == before
    staging.owner = replace(staging.owner, overruled=str(raised.value))
    staging.survey()
    assert list(store.marks) == [""]
    with pytest.raises(RivalError):
        production.survey()


def test_cluster_gives_way_to_its_own_restore():
    leader = drop()
    old = leader.owner
    restore_cluster(leader)
    leader.survey()
    leader.owner = old
    with pytest.raises(RivalError, match="later restore"):
        leader.survey()


@pytest.mark.parametrize("label", ["posts.image", "posts.body"])
def test_file_stays_while_any_database_needs_it(label):
    leader = drop(LONG)
    leader.declarations.append(replace(leader.declarations[0], handler="blog", columns=("posts.image",)))
    leader.databases.append(Tables({"posts.image": [], "posts.body": []} | {label: [LONG]}, title="blog"))
    leader.wait("30d")
    assert leader.recall(LONG).column == label
    leader.databases[1][label].clear()
    leader.wait("10d")
    assert LONG not in leader.left


def test_values_that_the_triggers_have_noted_are_evidence_once_the_triggers_are_gone():
    leader = Leader()
    leader.store.write(LONG, SHORT, OTHER)
    leader.databases[0].dropped = [f"/srv/media/{LONG}".encode()]
    leader.survey(orphans=[SHORT])
    leader.wait("30d")
    assert "handler sql app --remove" in leader.report.summary.obstacle
    assert len(leader.left) == 3
    leader.databases[0].dropped = None
    leader.wait("3d")
    assert leader.left == {OTHER}


def test_erasure_is_stopped_only_by_a_row_that_names_this_very_file():
    leader = Leader(query="SELECT")
    leader.databases[0].by_query = ["thumbs/*", "posters/1.jpg"]
    leader.upload("up/a.jpg", "up/b.jpg")
    leader.keys.append("https://cdn.example/up/c.jpg")
    leader.pages.append("up/d.jpg")
    asked = ["a.jpg", "up/b.jpg", "up/c.jpg", "up/d.jpg", "thumbs/1.jpg", "posters/1.jpg"]
    assert find_naming_columns(asked, leader.store, leader.databases, leader.declarations) == {
        "up/b.jpg": "photos.key",
        "up/c.jpg": "photos.key",
        "posters/1.jpg": "query",
    }
