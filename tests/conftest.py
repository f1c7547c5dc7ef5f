"""What every test gets: a seed that is printed and can be repeated, and fair sharing of the machine between workers.

Duty: fixtures and settings that know nothing of the product. It must not know: any module of `garbagetruck`.
"""

import gc
import importlib.metadata
import logging
import os
import secrets
import signal
import socket
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any

import pytest
import structlog
import typer.testing
import xdist
from hypothesis import HealthCheck, is_hypothesis_test, settings

from garbagetruck.base.forking import turn_fork_handlers_off
from garbagetruck.base.pods import POD_VARIABLE
from tests import durations, fixed_disk, folders
from tests.metadata_services import keep_on_loopback
from tests.programs import LEFT_OUT

turn_fork_handlers_off()  # as in a node; the tests import gRPC before a client connects
keep_on_loopback(os.environ)
os.environ.pop(POD_VARIABLE, None)  # the tests expect the usual remedies, also if they run in a pod themselves

# Before any other conftest imports one of them: pytest shall explain failed assertions in shared modules as well.
pytest.register_assert_rewrite(
    "tests.support", *(f"tests.unit.machine.{each}" for each in ("promises", "replicas", "upgrades"))
)

# A shell that starts the tests in the background has them ignore Ctrl-C, and with them every command that they start.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# A pytest that a test starts would delete the temporary folders of earlier runs at its end, which can take minutes.
os.environ["PYTEST_ADDOPTS"] = f"{os.environ.get('PYTEST_ADDOPTS', '')} -o tmp_path_retention_count=1000000"

# The runner would build all commands anew for each call, which costs more than most calls.
typer.testing._get_command = cache(typer.testing._get_command)


@cache
def _entry_points(_search_path, entry_points=importlib.metadata.entry_points, **selection):
    return entry_points(**selection)


# Each node looks for plug-ins in the metadata of every package. A test that adds one changes the search path.
importlib.metadata.entry_points = lambda **selection: _entry_points(tuple(sys.path), **selection)

SEED_VARIABLE = "GARBAGETRUCK_TEST_SEED"

_LONG_TIMEOUT_S = 1_200
"""It only catches a hang. On a busy host a long test may take ten times its usual minute or two."""
_TESTS = Path(__file__).parent
_FAILED = pytest.StashKey[bool]()
_YOUNG_OBJECTS_MAX = 20_000
"""With the default of 700, the garbage collector takes a good part of the tests' time."""
_ORDER = (
    "end_to_end",
    "deploy",
    "hosts",
    "applications",
    "integration",
    "contract",
    "released",
    "simulation",
    "unit/client",
    "architecture",
    "unit",
)
"""Tests that wait start first. Short ones that only compute come last, and keep every core busy to the end."""
_WITH_ONE_NODE = {
    "test_client_contract",
    "test_client_transport",
    "test_comebacks",
    "test_node_client",
    "test_node_temporary",
    "test_serve",
    "test_both_clients",
    "test_both_keep_as",
    "test_both_places",
}
"""These end-to-end tests start no cluster that could lose its leader, so they need not wait for those that do."""

# The machine that runs the tests may be busy, so that no example has a deadline; a failure prints how to repeat it.
settings.register_profile(
    "garbagetruck",
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize=SEED_VARIABLE in os.environ,
)
settings.load_profile("garbagetruck")


@pytest.fixture
def seed() -> int:
    """The seed of everything random in a test, shown when it fails; `GARBAGETRUCK_TEST_SEED` repeats it."""
    chosen = os.environ.get(SEED_VARIABLE)
    value = secrets.randbits(32) if chosen is None else int(chosen)
    print(f"{SEED_VARIABLE}={value} repeats this run")
    return value


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A port of 127.0.0.1 that refuses connections, and that nobody else can take meanwhile."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


@pytest.fixture(autouse=True)
def _logging_as_it_was(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A command that a test runs in this process sets logging up for a process of its own: the next test has it as it
    was.

    And it keeps its loggers as it made them; here it does not, or they would be so for all tests that follow.
    """
    root = logging.getLogger()
    level, handlers = root.level, root.handlers[:]
    configure = structlog.configure

    def configure_without_keeping(**settings: Any) -> None:
        configure(**settings | {"cache_logger_on_first_use": False})

    monkeypatch.setattr(structlog, "configure", configure_without_keeping)
    configure(logger_factory=structlog.PrintLoggerFactory(sys.__stderr__))  # not into a command's captured output
    yield
    structlog.reset_defaults()
    root.setLevel(level)
    root.handlers[:] = handlers
    for each in logging.root.manager.loggerDict.values():
        if isinstance(each, logging.Logger):
            each.disabled = False  # a library that sets logging up disables all that there are


def pytest_addoption(parser):
    parser.addoption("--record-durations", action="store_true", help="write each test's time into tests/durations.txt")


def pytest_configure(config):
    if fixed_disk.VARIABLE not in os.environ:  # a worker has the fixed disk from its start
        places = tempfile.gettempdir(), "/tmp", Path(config.getoption("basetemp") or _TESTS).absolute().parent
        os.environ[fixed_disk.VARIABLE] = " ".join(str(Path(each).stat().st_dev) for each in places)
        fixed_disk.install()


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """What collection creates lives until the end, so the garbage collector need not scan it, now or later."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(_YOUNG_OBJECTS_MAX)
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Order the tests, and group those that one worker of pytest-xdist runs in turn."""
    parts = {path: path.relative_to(_TESTS).with_suffix("").parts for path in {item.path for item in items}}
    # The users of the shared cluster follow each other, because it costs processor time even while idle.
    items.sort(key=lambda item: (_position(parts[item.path]), "_shared_cluster" in item.fixturenames))
    recorded = durations.recorded()
    for item in items:
        if durations.is_slow(item.nodeid, recorded):
            item.add_marker("slow")
        if parts[item.path][0] == "hosts":  # only `make deploy-check` runs them
            item.add_marker("long")
            item.add_marker("deploy")
        own = item.get_closest_marker("timeout")
        if item.get_closest_marker("long") and (own is None or own.args[0] < _LONG_TIMEOUT_S):
            item.add_marker(pytest.mark.timeout(_LONG_TIMEOUT_S), append=False)
        if "seed" in item.fixturenames or is_hypothesis_test(item.obj):
            item.add_marker("randomized")
        if item.get_closest_marker("xdist_group") is None:
            item.add_marker(pytest.mark.xdist_group(_group(parts[item.path])))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Empty the folder of a test that has passed. The folders of all tests together would take 11 GiB."""
    report = yield
    item.stash[_FAILED] = item.stash.get(_FAILED, False) or report.failed
    folder = item.funcargs.get("tmp_path") if call.when == "teardown" and not item.stash[_FAILED] else None
    if folder:
        folders.empty(folder)
    return report


def pytest_sessionfinish(session):
    if session.config.getoption("record_durations") and not xdist.is_xdist_worker(session):
        reporter = session.config.pluginmanager.get_plugin("terminalreporter")
        durations.record(durations.measured(chain(*reporter.stats.values())))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter):
    """Say where the time went, and name the programs that were missing, after all other summaries."""
    results = yield
    if measured := durations.measured(chain(*terminalreporter.stats.values())):
        terminalreporter.line(f"The tests' time: {durations.by_folder(measured)}")
    reasons = (report.longrepr[2] for report in terminalreporter.stats.get("skipped", ()))
    if missing := Counter(reason.partition(LEFT_OUT)[2] for reason in reasons if LEFT_OUT in reason):
        terminalreporter.section("LEFT OUT, because programs are missing")
        for name, count in sorted(missing.items()):
            terminalreporter.line(f"{name}: {count} of the tests")
        terminalreporter.line("CONTRIBUTING.md says how to install them. With CI=true this is an error.")
    return results


def _position(parts: tuple[str, ...]) -> int:
    subfolder = "/".join(parts[:2])
    return _ORDER.index(subfolder if subfolder in _ORDER else parts[0])


def _group(parts: tuple[str, ...]) -> str:
    match parts[0]:
        case "end_to_end" if parts[1] in {"test_table", "outages"}:  # one node, and most of their time is waiting
            return "table"
        case "end_to_end" if parts[1] in _WITH_ONE_NODE:
            return "clients"
        case "end_to_end" | "deploy" | "hosts":  # two clusters on two cores starve each other
            return "clusters"
        case "contract" | "released":  # they share a PostgreSQL server
            return "storage"
        case "architecture":  # they share the syntax trees
            return "architecture"
        case "integration":  # each folder shares its servers
            return ".".join(parts[:2])
        case "unit" if parts[1] == "client":  # they wait a lot, so the other workers shall compute meanwhile
            return "unit.client"
        case _:  # each file builds its fixtures once
            return ".".join(parts)
