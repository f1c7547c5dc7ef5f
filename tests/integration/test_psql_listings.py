"""Whatever a real psql prints gives exactly the table's names, or is refused. Only padding hides a last space."""

import io
import subprocess

import pytest

from garbagetruck.base.reading import TextError
from garbagetruck.cli.listings.formats import open_rows
from tests.programs import program
from tests.support.applications import postgres_url

pytestmark = pytest.mark.long

PLAIN = ["a.jpg", "up/ä b+c.png", "漢字.txt"]
ODD = ["a,b", "a|b", 'a"b', '"a"', " a", "a ", "a\nb", "a\tb", "a\\b", "a\rb", "(1 row)"]
ONE, SEVERAL = "select path from files", "select 1 as id, path, 7 as size from files"
EXACT = [["--csv", "-c", SEVERAL], ["-At0", "-c", ONE], ["-At", "-c", "select json_agg(files) from files"]]
OTHERS = [
    *([*flags, "-c", query] for flags in ([], ["-A"]) for query in (ONE, SEVERAL)),
    ["-At", "-c", ONE],
    ["--csv", "-c", ONE],
    ["-c", f"copy ({ONE}) to stdout"],
    ["-c", f"copy ({SEVERAL}) to stdout csv header"],
]


@pytest.fixture(scope="module")
def psql():
    command = [program("psql"), "-Xq", "-v", "ON_ERROR_STOP=1"]
    with postgres_url() as url:
        yield lambda *more: subprocess.check_output([*command, url, *more], env={"PGCLIENTENCODING": "UTF8"})


def read(psql, names, arguments, **flags):
    values = ", ".join(f"($${each}$$)" for each in names)
    create = f"create temporary table files as select * from (values {values}, (null)) as given (path)"
    return [each.name for each in open_rows(io.BytesIO(psql("-c", create, *arguments)), **flags)[1]]


@pytest.mark.parametrize("arguments", [*EXACT, *OTHERS], ids=" ".join)
def test_plain_names_are_read_from_every_output(psql, arguments):
    if arguments[-1].endswith("stdout"):
        with pytest.raises(TextError, match="escape"):  # NULL is \N
            read(psql, PLAIN, arguments)
    else:
        assert read(psql, PLAIN, arguments) == PLAIN


@pytest.mark.parametrize(("arguments", "form"), list(zip(EXACT, ["csv", None, None], strict=True)))
def test_exact_outputs_keep_every_name(psql, arguments, form):
    assert read(psql, PLAIN + ODD, arguments, format=form) == PLAIN + ODD


@pytest.mark.parametrize("arguments", [each for each in OTHERS if "-At" not in each], ids=" ".join)
def test_odd_name_is_exact_or_refused(psql, arguments):
    misread = {}
    for name in ODD:
        try:
            found = read(psql, [*PLAIN, name], arguments)
        except TextError:
            continue
        if found != [*PLAIN, name]:
            misread[name] = found[len(PLAIN) :]
    is_padded = arguments == ["-c", SEVERAL]
    assert misread == ({"a ": ["a"]} if is_padded else {})
