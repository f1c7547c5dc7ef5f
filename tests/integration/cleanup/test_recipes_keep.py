"""Every `keep_if` of the manual and the examples names what may go, and keeps the rest (I1)."""

import tomllib

import pytest

from garbagetruck.cluster.handlers.sql.parameters import read_sql
from tests.integration.cleanup.manual import ROOT, blocks

STATES = ("'confirmed'", "'published'", "''", "NULL")
RECIPES = {
    "docs/guides/confirm.md": ("uploads", "state text", ["'pending'"], STATES),
    "examples/fastapi_uploads/handlers.toml": ("uploads", "state text", ["'pending'", "'deleted'"], STATES),
    "examples/price_lists/handlers.toml": ("imports", "finished boolean", ["false"], ("true", "NULL")),
}


def test_every_recipe_is_tried():
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").glob("*/*.toml")]
    assert {str(each.relative_to(ROOT)) for each in pages if "\nkeep_if = " in each.read_text()} == RECIPES.keys()


@pytest.mark.parametrize("page", RECIPES)
async def test_i1_recipe_keeps_what_it_does_not_name(database, page):
    table, column, going, staying = RECIPES[page]
    (text,) = blocks(ROOT / page, "toml") if page.endswith(".md") else [(ROOT / page).read_text()]
    (handler,) = tomllib.loads(text)["handlers"].values()
    (statement,) = handler["statements"].values()
    await database.execute("DROP TABLE uploads CASCADE")
    await database.execute(f"CREATE TABLE {table} (id int, {column})")
    kept = []
    for number, value in enumerate((*going, *staying)):
        await database.execute(f"INSERT INTO {table} VALUES ({number}, {value})")
        if await database.execute(read_sql(statement["keep_if"]).text, number):
            kept.append(value)
    assert kept == list(staying)
