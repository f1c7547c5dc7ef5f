"""What every test gets: a seed that is printed and can be repeated, and fair sharing of the machine between workers.

Duty: fixtures and settings that know nothing of the product. It must not know: any module of `garbagetruck`.
"""

import gc
import logging
import os
import secrets
import signal
import socket
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog
import xdist
from hypothesis import HealthCheck, is_hypothesis_test, settings

from garbagetruck.base.forking import turn_fork_handlers_off
from tests import durations
from tests.programs import LEFT_OUT

turn_fork_handlers_off()  # as in a node; the tests import gRPC before a client connects

# Before any other conftest imports one of them: pytest shall explain failed assertions in shared modules as well.
pytest.register_assert_rewrite("tests.support", "tests.unit.machine.promises")

# A shell that starts the tests in the background has them ignore Ctrl-C, and with them every command that they start.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# A pytest that a test starts would delete the temporary folders of earlier runs at its end, which can take minutes.
os.environ["PYTEST_ADDOPTS"] = f"{os.environ.get('PYTEST_ADDOPTS', '')} -o tmp_path_retention_count=1000000"

SEED_VARIABLE = "GARBAGETRUCK_TEST_SEED"

_TESTS = Path(__file__).parent
_ORDER = ("end_to_end", "deploy", "hosts", "integration", "contract", "released", "simulation", "architecture", "unit")
"""Tests that wait start first. Short ones that only compute come last, and keep every core busy to the end."""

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
    parser.addoption("--record-durations", action="store_true", help="write the slow tests into tests/durations.txt")


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """What collection creates lives until the end, so the garbage collector need not scan it, now or later."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Order the tests, and group those that one worker of pytest-xdist runs in turn."""
    parts = {path: path.relative_to(_TESTS).with_suffix("").parts for path in {item.path for item in items}}
    # The users of the shared cluster follow each other, because it costs processor time even while idle.
    items.sort(key=lambda item: (_ORDER.index(parts[item.path][0]), "_shared_cluster" in item.fixturenames))
    slow = durations.recorded()
    for item in items:
        if durations.is_slow(item.nodeid, slow):
            item.add_marker("slow")
        if parts[item.path][0] == "hosts":  # only `make deploy-check` runs them
            item.add_marker("long")
            item.add_marker("deploy")
        if "seed" in item.fixturenames or is_hypothesis_test(item.obj):
            item.add_marker("randomized")
        if item.get_closest_marker("xdist_group") is None:
            item.add_marker(pytest.mark.xdist_group(_group(parts[item.path])))


def pytest_sessionfinish(session):
    if session.config.getoption("record_durations") and not xdist.is_xdist_worker(session):
        reporter = session.config.pluginmanager.get_plugin("terminalreporter")
        durations.record(each for reports in reporter.stats.values() for each in reports)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter):
    """Name the programs that were missing, after all other summaries."""
    results = yield
    reasons = (report.longrepr[2] for report in terminalreporter.stats.get("skipped", ()))
    if missing := Counter(reason.partition(LEFT_OUT)[2] for reason in reasons if LEFT_OUT in reason):
        terminalreporter.section("LEFT OUT, because programs are missing")
        for name, count in sorted(missing.items()):
            terminalreporter.line(f"{name}: {count} of the tests")
        terminalreporter.line("CONTRIBUTING.md says how to install them. With CI=true this is an error.")
    return results


def _group(parts: tuple[str, ...]) -> str:
    match parts[0]:
        case "end_to_end" | "deploy" | "hosts":  # two clusters on two cores starve each other
            return "clusters"
        case "contract" | "released":  # they share a PostgreSQL server
            return "storage"
        case "architecture":  # they share the syntax trees
            return "architecture"
        case "integration":  # each folder shares its servers
            return ".".join(parts[:2])
        case _:  # each file builds its fixtures once
            return ".".join(parts)
