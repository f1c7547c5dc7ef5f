"""Every prediction of a deletion says whom the cleanup asks first."""

import pytest

from garbagetruck.cluster.cleanup.adapters import RegistryResolver
from garbagetruck.cluster.cleanup.registry import build_registry
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records import CleanupSpec, ReportResult
from garbagetruck.cluster.machine.records.operations import ReportCleanup
from tests.support.orphans import claim
from tests.unit.api.stand import OnlyFiles
from tests.unit.cli.running import fields, output_of
from tests.unit.observe.site import served

ASKED = "the database is asked first"


@pytest.fixture
async def site(monkeypatch):
    """The cleanup of `row` asks the database, and that of `plain` asks nobody. Both are orphans in their grace."""
    monkeypatch.setattr(OnlyFiles, "who_is_asked", lambda _, cleanup: "the database" * ("row" in cleanup.target))
    async with served() as built:
        for name in "row", "plain":
            await built.lease(name, grace_ms=600_000, release=True)
        yield built


async def test_commands_say_who_is_asked(site):
    api = site.api
    assert f"1 cleaned within 1h, 0 held back; 1 may stay, because {ASKED}" in await output_of(api, "cleanup preview")
    assert ASKED in (await fields(api, "resource explain row"))["summary"]
    assert "asked" not in await output_of(api, "resource explain plain")
    assert (await output_of(api, "resource list")).count("(grace), if the database agrees") == 1
    assert (await fields(api, "cleanup get row"))["expected_end"]["asks_first"] == "the database"
    assert "asks_first" not in (await fields(api, "resource get plain"))["expected_end"]
    assert f"1 resource may stay, because {ASKED}" in await output_of(api, "cleanup now --all --dry-run")
    assert ASKED in await output_of(api, "cleanup now row --reason x --yes")


async def test_console_says_who_is_asked(site):
    page = await site.get("/r/default/row")
    assert "It goes in 10m, if the database agrees" in page.text
    for path in "/resources", "/cleanups", "/cleanups?view=coming":
        assert (await site.get(path)).text.count("in 10m (grace), if the database agrees") == 1
    assert f"1 resource may stay, because {ASKED}" in (await site.follow("/r/default/row", "/do/now")).text
    site.wait(600_001)
    assert "It goes now, if the database agrees" in (await site.get("/r/default/row")).text


async def test_only_the_next_of_several_cleanups_asks_first(site):
    async def end_of(name):
        return (await fields(site.api, f"resource get {name}"))["expected_end"]

    await site.lease("early", "row1", "file1", release=True)
    await site.lease("late", "file2", "row2", release=True)
    assert "asks_first" in await end_of("early")
    assert "asks_first" not in await end_of("late")
    assert "the database is asked before cleanup 2" in (await end_of("late"))["description"]
    site.wait(2_001)
    for name in "early", "late":
        site.api.gateway.apply(ReportCleanup("default", name, claim(site.api, name).token, ReportResult.DONE))
    assert "asked" not in (await end_of("early"))["description"]
    assert "asks_first" in await end_of("late")


@pytest.mark.parametrize(
    ("handler", "statement", "whom"),
    [
        ("app", "keep_if", "the database"),
        ("app", "unless", "the database"),
        ("app", "observe", ""),
        ("app", "removed", ""),
        ("deciding", "", "a worker"),
        ("obedient", "", ""),
        ("unknown", "", ""),
    ],
)
def test_the_configuration_shows_who_is_asked(handler, statement, whom):
    statements = {
        query: {
            "parameters": {"id": "integer"},
            "target": f"{query}/:id",
            query: "SELECT 1 FROM uploads WHERE id = :id",
            "steps": [{"sql": "DELETE FROM uploads WHERE id = :id AND fencing_token < :fencing_token"}],
        }
        for query in ("keep_if", "unless", "observe")
    }
    settings = [
        HandlerSettings(
            name="app", kind="sql", options={"dsn": "postgresql://u@localhost/a", "statements": statements}
        ),
        HandlerSettings(name="deciding", kind="worker", options={"may_keep": True}),
        HandlerSettings(name="obedient", kind="worker", options={}),
    ]
    resolver = RegistryResolver(build_registry(settings, run_blocking=run_directly))
    assert resolver.who_is_asked(CleanupSpec(handler, (("id", "1"), ("statement", statement)), "sql:/a")) == whom
