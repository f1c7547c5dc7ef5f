"""Machine, executor and file handler together: from the last lease's end to the file's."""

# ruff: noqa: ASYNC240 - the loop has nothing else to do while a test looks at its files

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest

from garbagetruck.cluster.cleanup.executor import CleanupExecutor
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, build_registry
from garbagetruck.cluster.config.executor import MARGIN_MS, ExecutorSettings
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records import ResourceState, Tombstone
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason
from tests.integration.cleanup.calls import names_in
from tests.integration.cleanup.machine_ledger import MachineLedger
from tests.integration.clock import loop_clock
from tests.support.machine_driver import MachineDriver, accepted, refused
from tests.support.waiting import eventually
from tests.unit.cleanup.fakes import CountingMeter


@pytest.fixture
def root(tmp_path: Path) -> Path:
    path = tmp_path / "root"
    path.mkdir()
    return path


@pytest.fixture
async def registry(root: Path) -> AsyncIterator[HandlerRegistry]:
    settings = [HandlerSettings(name="file", kind="file", options={"roots": [str(root)], "trash": "0s"})]
    made = build_registry(settings, run_blocking=run_directly)
    await made.start()
    yield made
    await made.stop()


@pytest.fixture
def ledger() -> MachineLedger:
    return MachineLedger(MachineDriver().begin())


@pytest.fixture
def meter() -> CountingMeter:
    return CountingMeter()


@pytest.fixture
async def executor(
    ledger: MachineLedger, registry: HandlerRegistry, meter: CountingMeter
) -> AsyncIterator[CleanupExecutor]:
    errors: list[BaseException] = []
    made = CleanupExecutor(
        node_id="n1",
        ledger=ledger,
        registry=registry,
        settings=ExecutorSettings(slots_max=16, attempt_timeout_ms=5_000),
        monotonic_ns=loop_clock(),
        random=Random(1),
        on_fatal=errors.append,
        meter=meter,
    )
    made.started_leading(1)
    yield made
    await made.stop()
    assert errors == []


def acquire(
    ledger: MachineLedger, registry: HandlerRegistry, path: str, holder: str = "h", ttl_ms: int = 10_000
) -> str:
    spec = registry.resolve_cleanup("file", {"path": path})
    operation = ledger.driver.acquiring(path, holder, ttl_ms, cleanup=spec)
    (outcome,) = ledger.apply(operation)
    return accepted(outcome, LeaseGranted).lease.id


def state_of(ledger: MachineLedger, path: str) -> ResourceState:
    found = ledger.driver.machine.resource("default", path)
    if isinstance(found, Tombstone):
        return ResourceState.CLEANED
    assert found is not None
    return found.state


async def test_i4_only_files_of_expired_leases_are_removed(
    root: Path, ledger: MachineLedger, registry: HandlerRegistry, executor: CleanupExecutor, meter: CountingMeter
) -> None:
    for number in range(100):
        (root / str(number)).write_text("x")
        acquire(ledger, registry, str(number), ttl_ms=10_000 if number % 2 else 60_000)
    ledger.advance(20_000)
    await eventually(
        lambda: sum(state_of(ledger, str(number)) is ResourceState.CLEANED for number in range(100)) == 50,
        10,
        period_s=0,
    )
    assert names_in(root) == {str(number) for number in range(0, 100, 2)}
    await eventually(lambda: len(meter.lateness_s) == 50, 10, period_s=0)


async def test_i1_file_stays_until_last_lease_ends(
    root: Path, ledger: MachineLedger, registry: HandlerRegistry, executor: CleanupExecutor
) -> None:
    (root / "42").write_text("x")
    acquire(ledger, registry, "42", "one", 10_000)
    acquire(ledger, registry, "42", "two", 60_000)
    ledger.advance(30_000)
    for _ in range(50):
        await asyncio.sleep(0)
    assert (root / "42").exists()
    ledger.advance(60_000)
    await eventually(lambda: state_of(ledger, "42") is ResourceState.CLEANED, 10, period_s=0)
    assert not (root / "42").exists()


async def test_i5_new_generation_keeps_its_file(
    root: Path, ledger: MachineLedger, registry: HandlerRegistry, executor: CleanupExecutor
) -> None:
    for _ in range(5):
        (root / "42").write_text("x")
        lease = acquire(ledger, registry, "42")
        ledger.apply(ledger.driver.releasing(lease))
        ledger.advance(1)
        await eventually(lambda: state_of(ledger, "42") is ResourceState.CLEANED, 10, period_s=0)
        assert names_in(root) == set()
    (root / "42").write_text("kept")
    acquire(ledger, registry, "42")
    for _ in range(50):
        await asyncio.sleep(0)
    assert (root / "42").read_text() == "kept"


async def test_i4_permanent_failure_becomes_dead_letter(
    root: Path, ledger: MachineLedger, registry: HandlerRegistry, executor: CleanupExecutor
) -> None:
    (root / "folder").mkdir()
    (root / "folder" / "keep").touch()
    ledger.apply(ledger.driver.releasing(acquire(ledger, registry, "folder")))
    ledger.advance(1)
    await eventually(lambda: state_of(ledger, "folder") is ResourceState.DEAD_LETTER, 10, period_s=0)
    assert "is a directory" in ledger.driver.resource("folder").last_error
    assert (root / "folder" / "keep").exists()


async def test_i4_missing_root_uses_up_no_attempt(
    root: Path, ledger: MachineLedger, registry: HandlerRegistry, executor: CleanupExecutor
) -> None:
    away = root.with_name("away")
    (root / "42").write_text("x")
    lease = acquire(ledger, registry, "42")
    root.rename(away)
    ledger.apply(ledger.driver.releasing(lease))
    ledger.advance(1)
    await eventually(lambda: "root" in registry.disabled.get("file", ""))
    assert (state_of(ledger, "42"), ledger.driver.resource("42").failures) == (ResourceState.DUE, 0)
    away.rename(root)
    registry.poll_now("file")
    await eventually(lambda: state_of(ledger, "42") is ResourceState.CLEANED)
    assert names_in(root) == set()


async def test_i1_claimed_resource_cannot_be_acquired(
    root: Path,
    ledger: MachineLedger,
    registry: HandlerRegistry,
    executor: CleanupExecutor,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The refusal tells when the claim is over: the attempt has stopped by then, since it counts from proposing."""
    (root / "42").write_text("x")
    spec = registry.resolve_cleanup("file", {"path": "42"})
    lease = acquire(ledger, registry, "42")
    registered = registry.find("file")
    assert registered is not None
    entered, release = asyncio.Event(), asyncio.Event()
    really_clean = registered.handler.clean_all

    async def clean_later(calls, answer):
        entered.set()
        await release.wait()
        await really_clean(calls, answer)

    monkeypatch.setattr(registered.handler, "clean_all", clean_later)
    ledger.apply(ledger.driver.releasing(lease))
    ledger.advance(1)
    await asyncio.wait_for(entered.wait(), 10)
    (outcome,) = ledger.apply(ledger.driver.acquiring("42", cleanup=spec))
    refusal = refused(outcome, Reason.RESOURCE_BEING_CLEANED)
    assert 0 < refusal.retry_after_ms <= 5_000 + MARGIN_MS
    release.set()
    await eventually(lambda: state_of(ledger, "42") is ResourceState.CLEANED, 10, period_s=0)
    acquire(ledger, registry, "42")
