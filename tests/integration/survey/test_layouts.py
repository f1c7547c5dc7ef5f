"""On every layout, a first look and two surveys lose no file in use, and find their share of the garbage."""

from contextlib import closing

import psycopg
import pytest

from garbagetruck.survey.databases.opening import open_database
from garbagetruck.survey.first_look import take_first_look
from tests.integration.survey.layouts.databases import hold_in_memory, load_into_postgres
from tests.integration.survey.layouts.hostile import HOSTILE
from tests.integration.survey.layouts.scene import draw_scene
from tests.integration.survey.layouts.well_known import WELL_KNOWN
from tests.support.applications import postgres_url
from tests.support.surveys import collect_evidence, declare, list_going
from tests.unit.survey.places import list_files

LAYOUTS = WELL_KNOWN | HOSTILE
WITHOUT_A_TRACE = {"a sent link outlives its row", "a table is emptied by mistake", "old rows are archived elsewhere"}
"""These really delete the rows of files in use. No survey can know better, and only the undo helps."""


@pytest.fixture(scope="module")
def url():
    with postgres_url() as url:
        yield url


def check_layout(name, seed, load):
    """`load` returns a database that has the given rows of a scene."""
    layout = LAYOUTS[name]
    scene = draw_scene(layout, seed)
    files = list_files(*scene.paths)

    database = load(scene, scene.rows_before)
    chosen = {each.label for each in take_first_look(files, [database]).columns}
    declared = declare(columns=sorted(chosen), query=layout.query)
    evidence = collect_evidence(files, database, declared)
    going = list_going(files, load(scene, scene.rows_after), declared, evidence)

    assert going & scene.in_use <= (scene.outliving if name in WITHOUT_A_TRACE else set())
    assert scene.list_labels("*") <= chosen <= scene.list_labels("*", "?")
    assert 100 * len(going & scene.deleted) >= layout.finds * len(scene.deleted)


@pytest.mark.parametrize("name", LAYOUTS)
def test_a_layout_loses_nothing_and_frees_its_share(name, seed):
    check_layout(name, seed, lambda scene, rows: hold_in_memory(scene, rows, LAYOUTS[name].query))


@pytest.mark.long
@pytest.mark.parametrize("name", LAYOUTS)
def test_a_layout_does_so_on_postgres(name, seed, url):
    with psycopg.connect(url, autocommit=True) as connection, closing(open_database(url)) as database:

        def load(scene, rows):
            load_into_postgres(connection, scene, rows)
            return database

        check_layout(name, seed, load)
