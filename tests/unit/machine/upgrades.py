"""Random histories that begin at a released feature level, and upgrade midway.

Before, during and after the upgrade, machines are loaded from snapshots, and the cluster is restored. A restore reads a
backup that may be from before the upgrade, and the entries after it.
"""

from dataclasses import dataclass, field
from typing import override

import msgspec
from msgspec.structs import replace

from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.backlog import has_backlog
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import LaterEntry, Succession, codec, features
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import EnterEpoch, RegisterMember, ResumeCleanups
from garbagetruck.cluster.machine.snapshots import capturing, chunk_format
from tests.support import integrity
from tests.support.integrity import state_of
from tests.support.machine_driver import MachineDriver, announcements, leader_defaults, member
from tests.unit.machine.replicas import Replicas
from tests.unit.machine.walker import TTLS_MS, WEIGHTS, Walker

SWEEPS_MAX = 300
"""One sweep may fire a single timer, and the wait for a silent holder alone takes 90 of them."""


@dataclass
class BackedUp(Replicas):
    """Writes only what a leader of `level` can write, in the same bytes, and keeps a backup."""

    level: int = LEVEL_NEWEST
    steps: list[tuple[str, bytes, int]] = field(default_factory=list)
    """Each entry or succession, with the digest after it."""
    backup: list[bytes] = field(default_factory=list)
    archive: list[bytes] = field(default_factory=list)
    """The entries after the backup."""

    @override
    def write(self, epoch, at_ms, *operations):
        self.unix_ms *= features.for_level(self.level).time_of_day
        return super().write(
            epoch, at_ms, *(each for each in operations if features.required_feature_level(each) <= self.level)
        )

    @override
    def _encoded(self, batch):
        return codec.encode_batch(batch, lowest_format=True)

    @override
    def _write_bytes(self, payload):
        applied = super()._write_bytes(payload)
        self.archive.append(payload)
        self.steps.append(("apply", payload, self.leader.digest()))
        return applied

    def back_up(self):
        self.backup, self.archive = list(capturing.write(state_of(self.leader), 1, 1)), []

    def restore_from_backup(self):
        """A founder of `level` builds its state from the backup. The other machines must come to the same one."""
        founder = replace(member(1, disk_id="restored"), feature_level=self.level)
        succession = Succession(self.leader.incarnation + 1, (founder,), "a test", f"{self.sequence:032x}")
        opening = restoring.encode_header(
            chunk_format.decode_header(self.backup[0]), 1 + len(self.archive), 1, succession
        )
        later = restoring.encode_later_entries(
            [LaterEntry(index, each) for index, each in enumerate(self.archive, start=2)]
        )
        self.backup, self.archive = [opening, *self.backup, later, restoring.encode_end_marker(1)], []
        built = Machine(restoring.read(self.backup, self.level))
        self.restore(succession)
        assert built.digest() == self.leader.digest(), "I3: the backup gives another state"
        integrity.check(built)
        self.late.append(built)
        self.steps.append(("restore", msgspec.json.encode(succession.fields_to_write()), built.digest()))


class UpgradeWalker(Walker):
    def __init__(self, rng, level):
        super().__init__(BackedUp(level=level), rng)
        self.begin(level)
        self.replicas.back_up()
        # Each history has its favourite operations, and so reaches states that an even mix seldom does.
        self.operations += tuple(rng.sample(list(WEIGHTS), 2)) * 30 + ("acquire", "renew") * rng.choice((0, 60))

    def walk(self, steps):
        """About one in sixty steps is a restore."""
        for _ in range(steps):
            self.step()
            chance = self.rng.random()
            if chance < 0.015:
                self.restore()
            elif chance < 0.05:
                self.replicas.back_up()
            elif chance < 0.2 and self.level < LEVEL_NEWEST:
                self.upgrade_a_copy()

    def upgrade_a_copy(self):
        """Most of what an older level wrote is soon renewed or replaced. In the copy, all of it expires as it is."""
        log = MachineDriver(integrity.restored(self.replicas.leader), self.at_ms, self.epoch)
        log.many(*announcements(log.machine, LEVEL_NEWEST), *leader_defaults(LEVEL_NEWEST, self.at_ms))
        assert log.machine.level_used == LEVEL_NEWEST
        _let_all_expire(log.machine, log.advance)
        integrity.check(log.machine)

    def restore(self):
        self.replicas.restore_from_backup()
        self.epoch += 1
        self.write(EnterEpoch("n1"))
        if self.rng.random() < 0.5:
            self.write(ResumeCleanups(self.at_ms, "", "", "op", "looked"))

    def upgrade_midway(self):
        """One member at a time, or by a restore onto the new version. A new node always begins from an old snapshot."""
        self.replicas.add_late_machine()
        self.level = self.replicas.level = LEVEL_NEWEST
        if self.rng.random() < 0.3:
            self.restore()
        for each in self.replicas.leader.members():
            self.walk(self.rng.choice((0, 0, 3)))
            self.write(RegisterMember(replace(each, feature_level=LEVEL_NEWEST)))
        self.upgrade()
        self.replicas.add_late_machine()

    def let_all_expire(self):
        def advance(ms):
            self.at_ms += ms
            self.write()

        _let_all_expire(self.replicas.leader, advance)


def _let_all_expire(machine, advance):
    state = state_of(machine)
    for _ in range(SWEEPS_MAX):
        if not (state.leases or state.sessions or state.draining):
            return
        advance(max(TTLS_MS))
        for _ in range(SWEEPS_MAX):  # as a leader does, or timers that look again every minute would take every sweep
            if not has_backlog(state):
                break
            advance(0)
    raise AssertionError("I4: a lease or a session never ends")
