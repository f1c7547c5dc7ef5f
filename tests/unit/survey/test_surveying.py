"""Only evidence deletes, and a mention spares (I19)."""

import pytest

from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.surveying import take_survey
from tests.support.surveys import collect_evidence, declare, list_going
from tests.unit.survey.places import Rows, list_files

KEYS = declare(columns=["photos.key"])
LONG = "3f2a9c0d5e7b41c8a6d2f0e1b3c4d5e6"


def find_garbage(paths, before, after, declared=KEYS, version=1):
    """Survey twice, and return the files that may go. The files have this `version` the second time."""
    record = collect_evidence(list_files(*paths), before, declared)
    return list_going(list_files(*paths, version=version), after, declared, record)


def have(*keys, **others):
    return Rows({"photos.key": keys, **{label.replace("__", "."): values for label, values in others.items()}})


def test_only_the_file_that_lost_its_row_goes():
    paths = ["up/a.jpg", "up/b.jpg", "up/never.jpg"]
    assert find_garbage(paths, have("up/a.jpg", "up/b.jpg"), have("up/a.jpg")) == {"up/b.jpg"}


def test_evidence_ends_when_the_file_is_replaced():
    assert not find_garbage(["up/a.jpg"], have("up/a.jpg"), have(), version=2)


def test_file_that_was_only_held_has_no_evidence():
    assert not find_garbage(["up/a.jpg", "old/a.jpg"], have("a.jpg"), have())


@pytest.mark.parametrize(
    ("path", "key", "text", "goes"),
    [
        ("up/a.jpg", "up/a.jpg", '{"src": "\\/up\\/a.jpg"}', False),
        ("up/a.jpg", "up/a.jpg", "old/a.jpg", True),
        ("x/up%2Fa.jpg", "up/a.jpg", "see up/a.jpg", False),
        ("up/a.jpg", "a.jpg", "old/a.jpg", False),
        (f"up/{LONG}.jpg", f"up/{LONG}.jpg", f"see {LONG}.jpg", False),
        (f"up/{LONG}.jpg", f"up/{LONG}.jpg", f"/api/files/{LONG}", False),
        (f"up/{LONG}/a.jpg", LONG, f"/api/files?id={LONG}", False),
    ],
)
def test_search_is_for_what_the_value_matched_and_for_a_distinct_base_name(path, key, text, goes):
    assert bool(find_garbage([path], have(key), have(revisions__content=[text]))) is goes


@pytest.mark.parametrize("pattern", ["admin_log", "*_log", "admin_log.message"])
def test_ignored_mention_spares_nothing(pattern):
    declared = declare(columns=KEYS.columns, ignore=[pattern])
    after = have(admin_log__message=["deleted up/a.jpg"], drafts__body=["see up/b.jpg"])
    assert find_garbage(["up/a.jpg", "up/b.jpg"], have("up/a.jpg", "up/b.jpg"), after, declared) == {"up/a.jpg"}


@pytest.mark.parametrize(
    ("unnamed", "going"), [("up", {"up/a.jpg"}), ("up/", {"up/a.jpg"}), ("*", {"up/a.jpg", "upper/c.jpg"})]
)
def test_unnamed_lets_go_what_nothing_mentions(unnamed, going):
    rows = have(pages__body=["b.jpg"])
    declared = declare(columns=KEYS.columns, unnamed=[unnamed])
    assert find_garbage(["up/a.jpg", "up/b.jpg", "upper/c.jpg"], rows, rows, declared) == going


def test_unnamed_spares_what_a_web_server_reads():
    paths = ["up/.htaccess", "up/.well-known/a", "up/index.php", "up/Web.config", "up/my-index.php"]
    declared = declare(columns=KEYS.columns, unnamed=["*"])
    assert find_garbage(paths, have(), have(), declared) == {"up/my-index.php"}


@pytest.mark.parametrize(("rows", "going"), [(0, 0), (11, 0), (12, 1)])
def test_id_in_the_folder_spares_an_unnamed_file_unless_it_is_an_owners(rows, going):
    keys = [f"users/{LONG}/{each}.png" for each in range(rows)]
    database = have(*keys, users__id=[LONG])
    declared = declare(columns=KEYS.columns, unnamed=["*"])
    assert len(find_garbage([*keys, f"users/{LONG}/lost.jpg"], database, database, declared)) == going


def test_column_that_changes_to_bare_names_keeps_its_files():
    paths = ["up/a.jpg", "thumbs/a.jpg", "up/b.jpg"]
    assert not find_garbage(paths, have("up/a.jpg", "up/b.jpg"), have("a.jpg", "b.jpg"))


@pytest.mark.parametrize(("label", "goes"), [("users.avatar", False), ("photos.title", True)])
def test_shared_bare_name_holds_unless_its_table_has_the_paths(label, goes):
    declared = declare(columns=["photos.key", label])
    before = Rows({"photos.key": ["up/a.jpg"], label: ["a.jpg"]})
    after = Rows({"photos.key": [], label: ["a.jpg"]})
    assert bool(find_garbage(["up/a.jpg", "thumbs/a.jpg"], before, after, declared)) is goes


def test_query_gives_evidence_and_holds():
    paths = ["videos/1/a.ts", "videos/2/a.ts", "videos/3/a.ts", "videos/4/a.ts"]
    before = Rows({}, by_query=["videos/1/*", "videos/2/*", "videos/3/*"])
    after = Rows({"pages.body": ["/videos/3/index.m3u8"]}, by_query=["videos/1/*"])
    assert find_garbage(paths, before, after, declare(query="SELECT")) == {"videos/2/a.ts"}


def test_column_that_is_gone_voids_the_survey():
    with pytest.raises(SurveyError, match=r"app has no column photos\.key"):
        take_survey(list_files("a.jpg"), Rows({"photos.path": ["a.jpg"]}), KEYS)


class Migrating(Rows):
    """During each of its first readings, a migration moves a name into a new column."""

    def __init__(self, migrations):
        super().__init__({"photos.key": [], "pages.body": []})
        self.migrations = migrations

    def read(self, columns):
        if self.migrations and columns[-1].table == "pages":
            self.migrations -= 1
            self.values[Column("app", "", "pages", f"new{self.migrations}")] = [] if self.migrations else ["up/a.jpg"]
        return super().read(columns)


def test_column_that_is_added_during_the_search_is_read():
    assert not find_garbage(["up/a.jpg"], have("up/a.jpg"), Migrating(2))


def test_endless_migrations_void_the_survey():
    with pytest.raises(SurveyError, match="keep appearing"):
        find_garbage(["up/a.jpg"], have("up/a.jpg"), Migrating(100))


def test_too_many_columns_for_the_files_are_refused(monkeypatch):
    monkeypatch.setattr("garbagetruck.survey.rules.naming.CLAIMS_MAX", 2)
    rows = Rows({f"tenant{each}.key": ["a.jpg"] for each in range(3)})
    with pytest.raises(SurveyError, match="over 2 columns"):
        take_survey(list_files("a.jpg"), rows, declare(columns=[each.label for each in rows.list_columns()]))
