"""Restores the machine of a `MachineDriver` from its own state."""

from garbagetruck.cluster.machine.records import MemberRecord, Succession
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.restoring import begin_incarnation
from tests.support.integrity import restored, state_of


def restore(log, *, resume=True, level=LEVEL_NEWEST, **fields):
    """`level` is the founder's, and `fields` are those of the succession."""
    founder = MemberRecord("n9", "127.0.0.1:7109", "127.0.0.1:7209", "127.0.0.1:7309", "", "disk-9", level)
    begin_incarnation(state_of(log.machine), Succession(log.machine.incarnation + 1, (founder,), "a test", **fields))
    log.machine = restored(log.machine)
    log.enter_epoch("n9")
    if resume:
        log.one(log.resuming())
