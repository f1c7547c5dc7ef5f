"""The options of `[handlers.NAME.references.NAME]`, and the address and the stores of a handler that has them."""

import sys

import pytest
from msgspec.structs import replace

from garbagetruck.base.references import Declaration
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from garbagetruck.cluster.machine.records import HandlerStores, StoreRecord
from garbagetruck.cluster.store_comparison import compare_with_record, find_voter_disagreement, name_edit

PHOTOS = {"place": "s3://media/photos/", "columns": ["photos.key"]}


DSN = "postgresql://cleaner@localhost/app"
STATEMENTS = {"row": {"steps": [{"sql": "DELETE FROM photos"}], "unfenced": True}}


def handler_with(**options):
    return make_sql_handler_factory(run_directly)({"dsn": DSN, "references": {"photos": PHOTOS}} | options, "app")


def handler_of(**references):
    return handler_with(references=references)


def declared(**options):
    (declaration,) = handler_of(photos=PHOTOS | options).declarations
    return declaration


def stores_of(**options):
    return records_of(handler_of(photos=PHOTOS | options))


def records_of(handler):
    return tuple(
        StoreRecord(name=each.name, place=each.place, prefix=each.prefix, spelling=each.prefix, options=each.options)
        for each in handler.list_stores()
    )


def compare(recorded, stores):
    return compare_with_record("app", {"app": stores}, {"app": HandlerStores("app", recorded)})


def test_defaults():
    assert declared() == Declaration(handler="app", name="photos", place="s3://media/photos/", columns=("photos.key",))


def test_names_keep_their_case_and_may_be_quoted():
    declaration = declared(columns=["Photo.imageKey", 'shop."a.""b"."my key"', '"t"."c"'])
    assert declaration.columns == ("Photo.imageKey", 'shop."a.""b"."my key"', "t.c")


def test_query_may_replace_the_columns_and_the_whole_place_needs_no_list():
    declaration = declared(columns=[], query="SELECT key FROM photos", unnamed="*")
    assert (declaration.columns, declaration.unnamed) == ((), ("*",))


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"place": "media/photos/"}, "place: is neither"),
        ({"place": "/"}, "place: has a control"),
        ({"place": "/srv/../etc/"}, "place: has a control"),
        ({"place": "s3://media//photos/"}, "place: has a control"),
        ({"place": "s3://*/photos/"}, "place: does not begin"),
        ({"place": 7}, "place: Expected `str`"),
        ({"prefix": "photos/"}, "prefix: is no longer an option; remove it"),
        ({"prefix": ""}, "`garbagetruck handler accept app`"),
        ({"pending": {"photos": "true"}}, "still pending, and put the drafts' folder into `unnamed`"),
        ({"columns": []}, "columns: is missing"),
        ({"columns": "photos.key"}, "columns: Expected `array`"),
        ({"columns": ["key"]}, "not a column of a table"),
        ({"columns": ["a.b.c.d"]}, "not a column of a table"),
        ({"columns": ["photos..key"]}, "not a column of a table"),
        ({"columns": ["my photos.key"]}, "double quotes"),
        ({"columns": ["photos.\0"]}, "NUL"),
        ({"columns": ["photos.key", '"photos".key']}, "twice"),
        ({"query": " "}, "query: is blank"),
        ({"ignore": [""]}, "ignore: has an empty entry"),
        ({"ignore": ["log"] * 10_001}, "ignore: has 10001"),
        ({"unnamed": [""]}, "not a folder in the place"),
        ({"unnamed": ["/srv/media/uploads/"]}, "not a folder in the place"),
        ({"unnamed": ["s3://media/photos/a/"]}, "not a folder in the place"),
        ({"unnamed": ["../other/"]}, "not a folder in the place"),
        ({"unnamed": ["uploads/*"]}, "not a folder in the place"),
        ({"irreversible": "no"}, "irreversible: Expected `bool`"),
        ({"except": [""]}, "covers the whole place"),
        ({"except": ["photos/"]}, "covers the whole place"),
        ({"except": ["defaults/*"]}, "not a plain prefix"),
        ({"undo_window": "soon"}, "undo_window: "),
        ({"rows_max": -1}, "rows_max: is out of bounds"),
        ({"namespace": "No"}, "namespace: is not"),
        ({"colums": []}, "unknown field `colums`"),
    ],
)
def test_bad_option_is_named(options, error):
    with pytest.raises(HandlerSettingsError, match=r"^handlers\.app\.references\.photos") as caught:
        declared(**options)
    assert error in str(caught.value)


def test_places_do_not_overlap():
    with pytest.raises(HandlerSettingsError, match=r"small\.place: overlaps"):
        handler_of(photos=PHOTOS, small={"place": "s3://media/photos/small", "columns": ["photos.small"]})
    assert handler_of(photos=PHOTOS, small={"place": "s3://media/photos2", "columns": ["photos.small"]}).declarations


def test_column_may_name_the_files_of_two_places():
    assert len(handler_of(photos=PHOTOS, videos=PHOTOS | {"place": "s3://media/videos/"}).declarations) == 2


def test_handler_without_statements_takes_no_cleanup():
    with pytest.raises(InvalidParametersError, match="the handler has none"):
        handler_of(photos=PHOTOS).canonical_target({})


@pytest.mark.parametrize(
    "edit",
    [
        {"columns": ["a.key"]},
        {"query": "SELECT 1"},
        {"ignore": ["log"]},
        {"unnamed": ["*"]},
        {"irreversible": True},
        {"except": ["defaults/"]},
    ],
)
def test_edit_must_be_accepted(edit):
    records = {"app": HandlerStores("app", stores_of())}
    assert (
        "the declaration photos has changed" in compare_with_record("app", {"app": stores_of(**edit)}, records).problem
    )
    assert name_edit(stores_of(), stores_of(**edit)) == "declaration"


LIMITS = [{"undo_window": "1s"}, {"rows_max": 5}, {"namespace": "media"}]


@pytest.mark.parametrize("edit", LIMITS)
def test_i19_changed_limit_must_be_accepted(edit):
    records = {"app": HandlerStores("app", stores_of())}
    problem = compare_with_record("app", {"app": stores_of(**edit)}, records).problem
    assert ("`undo_window`, `rows_max` or `namespace`" in problem, "`columns`" in problem) == (True, False)
    assert name_edit(stores_of(), stores_of(**edit)) == "declaration"


def test_edit_does_not_hide_a_changed_limit():
    records = {"app": HandlerStores("app", stores_of())}
    problem = compare_with_record("app", {"app": stores_of(ignore=["log"], undo_window="1s")}, records).problem
    assert ("`ignore`" in problem, "`undo_window`" in problem) == (True, True)


@pytest.mark.parametrize("edit", [*LIMITS, {"columns": ["a.key"]}])
@pytest.mark.parametrize("alike", [1, 2])
def test_i19_no_node_goes_by_a_new_declaration_that_a_voter_has_otherwise(edit, alike):
    own = stores_of(**edit)
    voters = {f"n{number}": {"app": own} for number in range(alike)} | {"other": {"app": stores_of()}}
    assert "declaration photos" in find_voter_disagreement("app", own, voters)


def test_spellings_change_freely():
    assert stores_of(place="s3://other/photos/", undo_window="168h", namespace="default") == stores_of()
    assert stores_of(unnamed=["b", "a/"], ignore=["y", "x"]) == stores_of(unnamed=["a", "b/"], ignore=["x", "y"])


def test_i16_stores_are_those_that_version_0_8_has_recorded():
    photos = PHOTOS | {"columns": ["public.avatars.key", '"my photos".Key'], "except": ["defaults/"], "rows_max": 5}
    references = {"photos": photos, "notes": {"place": "/srv/notes", "columns": ["notes.path"]}}
    stores = handler_with(dsn=f"{DSN}?search_path=shop", references=references).list_stores()
    assert (stores[0].place, stores[0].prefix) == ("localhost:5432/app (shop)", "sql:/app")
    assert {each.name: each.options for each in stores} == {
        "": "{}",
        "references.notes": '{"columns": [["", "notes", "path"]], "prefix": "/srv/notes/"}',
        "references.notes/limits": '{"namespace": "default", "undo_window_ms": 604800000}',
        "references.photos": '{"columns": [["", "my photos", "Key"], ["public", "avatars", "key"]],'
        ' "exceptions": ["defaults/"], "prefix": "photos/"}',
        "references.photos/limits": '{"namespace": "default", "rows_max": 5, "undo_window_ms": 604800000}',
    }


@pytest.mark.parametrize("statements", [{}, STATEMENTS])
def test_i16_only_statements_need_the_recorded_id(statements):
    stores = records_of(handler_with(statements=statements))
    recorded = (replace(stores[0], id="7/16384"), *stores[1:])
    assert ("its id is missing" in compare(recorded, stores).problem) == bool(statements)


@pytest.mark.parametrize(
    ("dsn", "alike", "other"),
    [
        (DSN, "postgresql+psycopg://other:hush@localhost:5432/app?sslmode=require", f"{DSN}2"),
        (
            "mysql://u@localhost/app",
            "mariadb://v:hush@localhost:3306/app?ssl-mode=REQUIRED",
            "mysql://u@localhost:1/app",
        ),
        ("mysql://u@localhost/app?socket=/a", "mysql2://u@%2Fa/app?pool=5", "mysql://u@localhost/app2?socket=/a"),
        ("sqlite:////srv/app.db", "sqlite3:///srv/app.db?timeout=5", "sqlite:/srv/other.db"),
    ],
)
def test_i16_another_database_must_be_accepted(dsn, alike, other):
    recorded = records_of(handler_with(dsn=dsn))
    assert records_of(handler_with(dsn=alike)) == recorded
    assert "its store has changed" in compare(recorded, records_of(handler_with(dsn=other))).problem


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"dsn": "sqlite:app.db"}, "four slashes"),
        ({"dsn": "sqlite:///app.db"}, "four slashes"),
        ({"dsn": "sqlite://u:hush@host/app.db"}, "four slashes"),
        ({"dsn": "sqlite::memory:"}, "four slashes"),
        ({"dsn": "sqlite:/app.db", "password_file": "/p"}, "SQLite has no password"),
        ({"dsn": "sqlite:/app.db", "statements": STATEMENTS}, "can only have `references`"),
        ({"dsn": "mysql://u:hush@localhost/app", "statements": STATEMENTS}, "can only have `references`"),
        ({"dsn": "mysql://u:hush@localhost/app", "password_file": "/p"}, "has a password, too"),
        ({"dsn": "mysql://u:hush@db.invalid/app"}, "ssl-mode"),
        ({"dsn": "oracle://u:hush@localhost/app"}, "MariaDB or SQLite"),
    ],
)
def test_bad_address_gets_a_remedy_without_its_password(options, error):
    with pytest.raises(HandlerSettingsError, match=error) as caught:
        handler_with(**options)
    assert "hush" not in str(caught.value)


def test_each_kind_of_database_needs_only_its_own_driver(monkeypatch):
    monkeypatch.setitem(sys.modules, "asyncpg", None)
    assert handler_with(dsn="mysql://u@localhost/app").declarations
    monkeypatch.setitem(sys.modules, "pymysql", None)
    assert handler_with(dsn="sqlite:/app.db").declarations
    for dsn, extra in {DSN: "postgres", "mysql://u@localhost/app": "mysql"}.items():
        with pytest.raises(HandlerSettingsError, match=rf"\[{extra}\]"):
            handler_with(dsn=dsn)
