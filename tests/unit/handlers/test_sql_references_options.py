"""The options of `[handlers.NAME.references.NAME]`."""

import pytest

from garbagetruck.base.references import Column, Declaration
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from garbagetruck.cluster.handlers.sql.references.migration import format_migration
from garbagetruck.cluster.machine.records import HandlerStores, StoreRecord
from garbagetruck.cluster.store_comparison import compare_with_record, find_voter_disagreement, name_edit

PHOTOS = {"place": "s3://media/photos/", "columns": ["photos.key"]}


def handler_of(**references):
    options = {"dsn": "postgresql://cleaner@localhost/app", "references": references}
    return make_sql_handler_factory(run_directly)(options, "app")


def declared(**options):
    (declaration,) = handler_of(photos=PHOTOS | options).declarations
    return declaration


def stores_of(**options):
    stores = handler_of(photos=PHOTOS | options).list_stores()
    return tuple(
        StoreRecord(name=each.name, place=each.place, prefix=each.prefix, spelling=each.prefix, options=each.options)
        for each in stores
    )


def test_defaults():
    columns = (Column("", "photos", "key"),)
    assert declared() == Declaration(
        handler="app", name="photos", place="s3://media/photos/", columns=columns, prefix="photos/"
    )


@pytest.mark.parametrize(
    ("options", "prefix"),
    [
        ({"place": "s3://media"}, ""),
        ({"place": "/srv/media/photos"}, "/srv/media/photos/"),
        ({"place": "/srv/media/photos", "prefix": "photos"}, "photos/"),
        ({"place": "/srv/media/photos", "prefix": "/media/photos/"}, "/media/photos/"),
        ({"prefix": "s3://media/photos/"}, "s3://media/photos/"),
        ({"prefix": ""}, ""),
    ],
)
def test_prefix_is_a_tail_of_the_place(options, prefix):
    declaration = declared(**options)
    assert declaration.prefix == prefix
    assert declaration.place.endswith("/")


def test_names_keep_their_case_and_may_be_quoted():
    declaration = declared(columns=["Photo.imageKey", 'shop."a.""b"."my key"'], pending={'shop."a.""b"': "x"})
    assert declaration.columns == (Column("", "Photo", "imageKey"), Column("shop", 'a."b', "my key"))
    assert declaration.pending == {declaration.columns[1].qualified_table: "x"}


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"place": "media/photos/"}, "place: is neither"),
        ({"place": "/"}, "place: has a control"),
        ({"place": "/srv/../etc/"}, "place: has a control"),
        ({"place": "s3://media//photos/"}, "place: has a control"),
        ({"place": "s3://*/photos/"}, "place: does not begin"),
        ({"place": 7}, "place: Expected `str`"),
        ({"prefix": "avatars/"}, "prefix: is not a tail"),
        ({"prefix": "hotos/"}, "prefix: is not a tail"),
        ({"prefix": "/"}, "prefix: is not a tail"),
        ({"columns": []}, "columns: has 0"),
        ({"columns": ["key"]}, "not a column of a table"),
        ({"columns": ["a.b.c.d"]}, "not a column of a table"),
        ({"columns": ["photos..key"]}, "not a name"),
        ({"columns": ["photos.key", '"photos".key']}, "twice"),
        ({"columns": ["photos." + "ü" * 32]}, "longer than 63 bytes"),
        ({"pending": {"avatars": "true"}}, "pending: names the table avatars"),
        ({"pending": {"photos": " "}}, "pending.photos: is empty"),
        ({"pending": {"photos": "a) OR (true"}}, "parentheses"),
        ({"pending": {"photos": "a; DELETE FROM photos"}}, "more than one statement"),
        ({"pending": {"photos": "state = 'x"}}, "never closed"),
        ({"pending": {"photos": "id = :id"}}, "no parameters"),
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


def test_column_belongs_to_one_place():
    with pytest.raises(HandlerSettingsError, match=r"videos\.columns: has photos\.key"):
        handler_of(photos=PHOTOS, videos=PHOTOS | {"place": "s3://media/videos/"})


def test_handler_without_statements_takes_no_cleanup():
    with pytest.raises(InvalidParametersError, match="the handler has none"):
        handler_of(photos=PHOTOS).canonical_target({})


@pytest.mark.parametrize(
    "edit", [{"prefix": ""}, {"columns": ["a.key"]}, {"pending": {"photos": "true"}}, {"except": ["defaults/"]}]
)
def test_edit_must_be_accepted(edit):
    records = {"app": HandlerStores("app", stores_of())}
    assert (
        "the declaration photos has changed" in compare_with_record("app", {"app": stores_of(**edit)}, records).problem
    )
    assert name_edit(stores_of(), stores_of(**edit)) == "declaration"


LIMITS = [{"undo_window": "1s"}, {"rows_max": 5}, {"namespace": "media"}]


@pytest.mark.parametrize("edit", LIMITS)
def test_i19_changed_limit_must_be_accepted_and_needs_no_migration(edit):
    records = {"app": HandlerStores("app", stores_of())}
    problem = compare_with_record("app", {"app": stores_of(**edit)}, records).problem
    assert ("`undo_window`, `rows_max` or `namespace`" in problem, "`columns`" in problem) == (True, False)
    assert name_edit(stores_of(), stores_of(**edit)) == "declaration"
    assert format_migration([declared(**edit)], "cleaner") == format_migration([declared()], "cleaner")


def test_edit_does_not_hide_a_changed_limit():
    records = {"app": HandlerStores("app", stores_of())}
    problem = compare_with_record("app", {"app": stores_of(prefix="", undo_window="1s")}, records).problem
    assert ("`prefix`" in problem, "`undo_window`" in problem) == (True, True)


@pytest.mark.parametrize("edit", [*LIMITS, {"columns": ["a.key"]}])
@pytest.mark.parametrize("alike", [1, 2])
def test_i19_no_node_goes_by_a_new_declaration_that_a_voter_has_otherwise(edit, alike):
    own = stores_of(**edit)
    voters = {f"n{number}": {"app": own} for number in range(alike)} | {"other": {"app": stores_of()}}
    assert "declaration photos" in find_voter_disagreement("app", own, voters)


def test_spellings_change_freely():
    assert stores_of(place="s3://other/photos/", undo_window="168h", namespace="default") == stores_of()
    assert stores_of(pending={"photos": "a=1 -- why"}) == stores_of(pending={"photos": "a = 1"})
