"""An attempt acts only in the stores that its handler had when it began (I16)."""

import pytest

from garbagetruck.cluster.config.executor import BreakerSettings, ExecutorSettings
from garbagetruck.cluster.handlers.interface import CleanupResult, ObservationError, WrongStore
from garbagetruck.cluster.machine.records import ReportResult
from tests.unit.cleanup.fakes import FakeLedger, due
from tests.unit.cleanup.stage import Stage, leading, turns


@pytest.fixture
def stage():
    return Stage(FakeLedger(due("a")), settings=ExecutorSettings(breaker=BreakerSettings(failures_min=1)))


def disable(stage):
    stage.registry._disabled["probe"] = "its volume is missing"


def replace_store(stage):
    stage.registry.get_usable_stores = lambda _: -1


CHANGES = pytest.mark.parametrize("change", [disable, replace_store])


@pytest.mark.parametrize(("hook", "results"), [("on_observe", {}), ("on_clean", {"a": [ReportResult.NOT_ATTEMPTED]})])
async def test_i16_wrong_store_is_no_failure(stage, hook, results):
    async def answer(_):
        raise WrongStore("the root has another id")

    setattr(stage.handlers["probe"], hook, answer)
    async with leading(stage):
        looked = []
        stage.registry.poll_now = looked.append
        await turns(50)
    assert (looked, stage.ledger.results(), stage.ledger.breakers) == (["probe"], results, {})
    assert len(stage.ledger.claims) == len(results)


@CHANGES
@pytest.mark.parametrize("fails", [False, True])
async def test_i16_no_claim_after_a_change(stage, change, fails):
    observed = []

    async def observe(parameters):
        observed.append(parameters)
        change(stage)
        if fails:
            raise ObservationError("it hangs")
        return "v1"

    stage.handlers["probe"].on_observe = observe
    async with leading(stage):
        await turns(50)
    assert (len(observed), stage.ledger.proposals) == (1, [])


@CHANGES
async def test_i16_claim_is_given_back_after_a_change(stage, change):
    async def after_proposal(_):
        change(stage)

    stage.ledger.after_proposal = after_proposal
    async with leading(stage):
        await stage.ledger.reports_reach(1)
    assert (stage.handlers["probe"].calls, stage.ledger.results()) == ([], {"a": [ReportResult.NOT_ATTEMPTED]})


@pytest.mark.parametrize(("change", "counts"), [(disable, False), (replace_store, False), (lambda _: None, True)])
async def test_i16_change_stops_effects_and_opens_no_breaker(stage, change, counts):
    allowed = []

    async def clean(call):
        change(stage)
        allowed.append(call.may_proceed())
        return CleanupResult.failed("it hangs")

    stage.handlers["probe"].on_clean = clean
    async with leading(stage):
        await stage.ledger.reports_reach(1)
        await turns()
    assert (allowed, bool(stage.ledger.breakers)) == ([counts], counts)


async def test_call_has_the_nodes_own_spelling(stage):
    stage.ledger.is_kept = lambda target: target == "probe:/d"
    stage.ledger.due.clear()
    stage.ledger.add(due("d/a"))
    async with leading(stage):
        stage.registry.to_current_target = lambda _, target: target.replace("/d", "/moved")
        await stage.ledger.reports_reach(1)
    (call,) = stage.handlers["probe"].calls
    assert (call.target, call.within_kept) == ("probe:/moved/a", "probe:/moved")
