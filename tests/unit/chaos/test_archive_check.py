"""The check reports an archive that does not restore correctly."""

import pytest

from garbagetruck.chaos.simulator.archive_check import ArchiveCheck
from garbagetruck.chaos.simulator.remote_storage import run_without_loop
from garbagetruck.storage.memory import KeptArchive, MemoryStorage, Vault
from garbagetruck.storage.records import ArchivedEntry, Incarnation, Writer
from tests.support.machine_driver import MachineDriver

LIFE = Incarnation(1, "5f0c")
LOGS_OWN = 2
"""Entries at the beginning that carry nothing."""


class Stand:
    """A history of a few entries, all archived, and a check that knows it."""

    def __init__(self) -> None:
        self.vault = Vault()
        self.failures: list[str] = []
        self.driver = MachineDriver().begin()
        self.digests = {LOGS_OWN + len(self.driver.payloads): self.driver.machine.digest()}
        self.payloads = [None, *[b""] * LOGS_OWN, *self.driver.payloads]
        """By index."""
        self.storage = MemoryStorage(self.vault, "c1")
        run_without_loop(self.storage.incarnations.reserve(LIFE, by="n1"))
        writer = Writer(LIFE, 1)
        run_without_loop(self.storage.archive.begin_span(writer, 1))
        entries = [ArchivedEntry(index, 1, each or b"", 0) for index, each in enumerate(self.payloads) if index]
        run_without_loop(self.storage.archive.append(writer, entries))
        self.archive_check = ArchiveCheck(
            self.storage,
            known=lambda: self.end,
            payload_at=lambda index: self.payloads[index],
            digest_after=self.digests.get,
            fail=self.failures.append,
        )

    @property
    def end(self) -> int:
        return len(self.payloads) - 1

    @property
    def archive(self) -> KeptArchive:
        return self.vault.clusters["c1"].archives[1]


@pytest.fixture
def stand() -> Stand:
    return Stand()


def test_intact_archive_restores_without_failure(stand: Stand) -> None:
    stand.archive_check.check_at_end(stand.end)
    assert (stand.failures, stand.archive_check.restores) == ([], 1)


def test_i3_detects_wrong_archived_payload(stand: Stand) -> None:
    stand.payloads[stand.end] = b"what was applied"
    stand.archive_check.check_restore()
    assert stand.failures == [f"I3: entry {stand.end} in the archive differs from the entry that the nodes applied"]


def test_i3_detects_wrong_restored_state(stand: Stand) -> None:
    stand.digests[stand.end] += 1
    stand.archive_check.check_restore()
    assert stand.failures == [f"I3: the restored state differs from the nodes' state after entry {stand.end}"]


def test_i4_detects_unarchived_entry(stand: Stand) -> None:
    stand.archive_check.check_at_end(stand.end + 1)
    assert stand.failures == [f"I4: {stand.end} of {stand.end + 1} entries are archived, long after the last fault"]


def test_unapplied_entry_is_compared_later(stand: Stand) -> None:
    """The log's thread may be ahead of the loop that applies."""
    known = stand.payloads.pop()
    stand.archive_check.check_restore()
    assert stand.failures == []
    stand.payloads.append(b"another" if known is None else known[::-1])
    stand.archive_check.check_restore()
    assert len(stand.failures) == 1


def test_empty_storage_reports_no_failure() -> None:
    failures: list[str] = []
    archive_check = ArchiveCheck(
        MemoryStorage(Vault(), "c1"),
        known=lambda: 0,
        payload_at=lambda _index: None,
        digest_after=lambda _index: None,
        fail=failures.append,
    )
    archive_check.check_restore()
    assert (failures, archive_check.restores) == ([], 0)
