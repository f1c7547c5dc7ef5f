"""`scan --declare` writes handlers that load, without a password, and with all names as text."""

import re
import tomllib
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
import tomlkit

from garbagetruck.cli.scan.declaring import list_unset_variables, render_handlers
from garbagetruck.cluster.cleanup.references.checks import check_places
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.handlers.azure.options import read_azure_options
from garbagetruck.cluster.handlers.s3.options import read_s3_options
from garbagetruck.survey.errors import SurveyError
from tests.unit.survey.places import Rows
from tests.unit.survey.scanned import Scanned, open_sqlite_with

USED = [f"photos/{each}.jpg" for each in ("amber", "birch", "cedar", "delta")]
POSTGRES = "postgresql://reader@127.0.0.1/shop"


@pytest.fixture(autouse=True)
def _without_cloud_variables(monkeypatch):
    for name in ("AWS_REGION", "AWS_DEFAULT_REGION", "AZURE_STORAGE_CONNECTION_STRING"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def sqlite(tmp_path):
    with ExitStack() as stack:
        yield lambda name, values: stack.enter_context(closing(open_sqlite_with(tmp_path / name, values)))


def render(paths, databases, place, **options):
    scanned = Scanned(paths, *databases)
    return render_handlers(scanned.look, databases, scanned.suggestions, str(place), **options)


def postgres(title=POSTGRES):
    database = Rows({"photos.path": USED}, title=title)
    database.kind = "postgresql"
    return database


def read(text, *, with_suggestions=False):
    return tomllib.loads(re.sub(r"(?m)^# ", "", text) if with_suggestions else text)["handlers"]


def load_as_a_node(text, folder, environment=frozendict()):
    """The handlers, after all that `up` checks before it starts its nodes."""
    (folder / "handlers.toml").write_text(text)
    member = {"id": "n1"} | {each: f"127.0.0.1:{7001 + at}" for at, each in enumerate(("api", "http", "raft", "peer"))}
    node = {
        "cluster": {"id": "trial", "members": [member]},
        "node": {"id": "n1", "data_dir": str(folder / "n1")},
        "cleanup": {"handlers_file": str(folder / "handlers.toml")},
    }
    (folder / "n1.toml").write_text(tomlkit.dumps(node))
    handlers = load_settings(folder / "n1.toml", {"APP_DSN": POSTGRES, **environment}).settings.handlers
    assert not check_places(handlers)
    return SimpleNamespace(**handlers)


def test_node_accepts_the_file_for_a_folder(tmp_path):
    (tmp_path / "media").mkdir()
    (tmp_path / "current").symlink_to("media")
    text = render([*USED, "photos/gone.jpg"], [postgres()], tmp_path / "current")
    handlers = load_as_a_node(text, tmp_path)
    assert handlers.store.options == {"roots": {"media": f"{tmp_path}/media"}}
    assert handlers.app.options_with_secrets() == {
        "dsn": POSTGRES,
        "references": {"media": {"place": f"{tmp_path}/media/", "columns": ["photos.path"]}},
    }
    assert read(text)["app"]["dsn"] == POSTGRES
    assert "password_file" in text


@pytest.mark.parametrize(
    ("endpoint", "expected"),
    [
        ("https://s3.eu-west-1.amazonaws.com", ("", "eu-west-1", "etag")),
        ("https://storage.googleapis.com", ("https://storage.googleapis.com", "us-east-1", "gcs")),
        ("http://key:hunter2@127.0.0.1:9000/?token=hunter2", ("http://127.0.0.1:9000", "us-east-1", "none")),
    ],
)
def test_node_accepts_the_file_for_a_bucket(tmp_path, endpoint, expected):
    text = render(USED, [postgres()], "s3://my.media/up/", endpoint_url=endpoint)
    options = read_s3_options("store", load_as_a_node(text, tmp_path).store.options)
    assert (options.endpoint_url, options.region, options.fence) == expected
    assert options.buckets == {"my.media": ["up/"]}
    assert "versioning" in text
    assert "hunter2" not in text


@pytest.mark.parametrize("account", ["shop", "other"])
def test_container_gets_a_connection_string_only_of_its_own_account(tmp_path, monkeypatch, account):
    variables = {"AZURE_STORAGE_CONNECTION_STRING": f"AccountName={account};AccountKey=aHVudGVyMg=="}
    monkeypatch.setenv(*next(iter(variables.items())))
    text = render(USED, [postgres()], "az://media/", endpoint_url="https://shop.blob.core.windows.net")
    found, containers = read_azure_options(
        "store", load_as_a_node(text, tmp_path, variables).store.options_with_secrets()
    )
    assert (found.name, bool(found.key), containers) == ("shop", account == "shop", {"media": ["*"]})
    assert "soft delete" in text
    assert "aHVudGVyMg" not in text


@pytest.mark.parametrize("address", [POSTGRES.replace("@", ":hunter2@"), f"{POSTGRES}?password=hunter2"])
@pytest.mark.parametrize("is_in_variable", [True, False])
def test_password_stays_out_of_the_file(tmp_path, monkeypatch, address, is_in_variable):
    monkeypatch.setenv("SHOP_URL", address if is_in_variable else "")
    text = render(USED, [postgres()], tmp_path / "media", addresses=[address])
    assert read(text)["app"]["dsn"] == {"env": "SHOP_URL" if is_in_variable else "APP_DSN"}
    assert list_unset_variables(text) == ([] if is_in_variable else ["APP_DSN"])
    assert "hunter2" not in text
    load_as_a_node(text, tmp_path, {"SHOP_URL": address})


def test_address_that_the_nodes_would_refuse_gets_a_remedy(tmp_path):
    text = render(USED, [postgres("postgresql://db.invalid")], tmp_path)
    assert "and its database" in text
    assert "sslmode=verify-full" in text


def test_suggestions_are_comments_with_their_amounts(tmp_path, sqlite):
    paths = [each + suffix for each in (*USED, "photos/gone.jpg") for suffix in ("", ".webp")]
    text = render(paths, [sqlite("a", {"photos.path": USED, "log.line": ["saw photos/gone.jpg"]})], tmp_path / "media")
    assert read(text)["app"]["references"]["media"].keys() == {"place", "columns"}
    accepted = read(text, with_suggestions=True)["app"]["references"]["media"]
    assert (accepted["ignore"], accepted["unnamed"]) == (["log"], ["photos/"])
    assert accepted["query"].startswith("SELECT ")
    prose = text.replace("\n## ", " ")
    assert "That frees 2 files (20 B) now, or 1 file (10 B) without `ignore`" in prose
    assert "only with `query`, or you lose 4 files (40 B)" in prose


def test_database_that_only_mentions_files_is_declared(tmp_path, sqlite):
    databases = [sqlite("a", {"posts.body": ["see photos/gone.jpg"]}), sqlite("b", {"photos.path": USED})]
    handlers = read(render([*USED, "photos/gone.jpg"], databases, tmp_path / "media"))
    query = handlers["app"]["references"]["media"]["query"]
    assert list(databases[0].run_query(query)) == []
    assert handlers["app2"]["references"]["media"]["columns"] == ["photos.path"]


@pytest.mark.parametrize(
    "name", ['a\nirreversible = true\n"', "a\r\x7f\x85\u2028\x1b[2J", "a'''\"\"\"\\", "# a\n# b = 1"]
)
def test_hostile_names_stay_text(tmp_path, sqlite, name):
    used = [each.replace("/", f"/{name}") for each in USED]
    paths = [each + suffix for each in (*used, f"photos/{name}gone\udcff.jpg") for suffix in ("", ".webp")]
    database = sqlite("a", {(name, name): used, (f"{name} log", "line"): [f"saw {used[0]}"]})
    text = render(paths, [database], tmp_path / 'my "media"')
    assert all(each.isprintable() for each in text.split("\n"))
    assert read(text)["app"]["references"]["my-media"].keys() == {"place", "columns"}
    accepted = read(text, with_suggestions=True)["app"]["references"]["my-media"]
    column, log = (
        database.list_columns()[:2] if database.list_columns()[0].name == name else database.list_columns()[::-1]
    )
    assert accepted["columns"] == [column.label]
    assert log.is_ignored(accepted["ignore"])
    assert len(list(database.run_query(accepted["query"]))) == len(used)
    assert accepted.keys() == {"place", "columns", "query", "ignore", "unnamed"}


@pytest.mark.parametrize(
    ("paths", "values", "reason"),
    [([], ["a"], "has no files"), (USED, [], "no text at all"), (USED, ["a"], "no column names the files")],
)
def test_nothing_is_declared_without_a_column(tmp_path, sqlite, paths, values, reason):
    with pytest.raises(SurveyError, match=reason):
        render(paths, [sqlite("a", {"photos.path": values})], tmp_path)


@pytest.mark.parametrize("place", ["/", "/srv/a\nb", "/srv/\udcff", "s3://media//a/"])
def test_place_that_a_node_would_refuse_is_refused(place):
    with pytest.raises(SurveyError, match="cannot be declared"):
        render(USED, [postgres()], place)
