"""Deliberately planted bugs (mutants), each of which breaks a guarantee that the client gives to programs."""

import asyncio
from dataclasses import replace
from typing import Any

from garbagetruck.chaos.mutants.mutant import make_programs_catcher, mutant
from garbagetruck.chaos.mutants.patch import Patch
from garbagetruck.client.session import Session, recovery
from garbagetruck.client.session.holdings import Holdings
from garbagetruck.client.session.leaked_leases import LeakedLeases
from garbagetruck.client.session.state import SessionState
from garbagetruck.client.session.tracked_lease import TrackedLease
from garbagetruck.client.temporary.creating import Creation
from garbagetruck.client.temporary.leasing import Leasing
from garbagetruck.cluster.api import places, temporary
from garbagetruck.cluster.cleanup import store_watch
from garbagetruck.cluster.machine.cleaning import reports
from garbagetruck.cluster.machine.holders import lockouts, overdue
from garbagetruck.cluster.machine.holders.brakes import missing_holders
from garbagetruck.cluster.machine.keeping import keeps, lookups, unkeeping
from garbagetruck.cluster.machine.leasing import admissions, comebacks
from garbagetruck.cluster.machine.targets import TargetQueries, embargoes
from garbagetruck.cluster.machine.targets.standings import Ownership

DELETED_IN_USE = "I15: .* under a running block|I1: .* while lease"
DELETED_THOUGH_KEPT = "I14: .* then deleted"
LEFT_BEHIND = "I4: .* gone"


@mutant(
    guard="keeps: the cluster remembers what was kept",
    breaks="I14",
    catcher=make_programs_catcher("upload", "scratch", "slow", names=DELETED_THOUGH_KEPT),
)
def keeps_are_not_remembered(patch: Patch) -> None:
    """The cluster forgets keeps, so a retried job that fails deletes the file that its first run kept."""
    patch.setattr(keeps, "remember", lambda state, resource: None)


@mutant(
    guard="keeps: a folder that contains a kept file is not cleaned",
    breaks="I14",
    catcher=make_programs_catcher("photo", "folder", "slow", names=DELETED_THOUGH_KEPT),
)
def a_folder_around_a_keep_is_cleaned(patch: Patch) -> None:
    """A folder is cleaned although a file in it was kept."""
    patch.setattr(lookups, "contains_kept", lambda *_, **__: False)


@mutant(
    guard="keeps: unkeep", breaks="I4", catcher=make_programs_catcher("upload", "erase", "crash", names=LEFT_BEHIND)
)
def a_keep_cannot_be_taken_back(patch: Patch) -> None:
    """A kept file stays although it was erased with `unkeep`."""
    patch.setattr(unkeeping, "unkeep", lambda state, resource: None)


@mutant(
    guard="keeps: readers",
    breaks="I15",
    catcher=make_programs_catcher("photo", "view", "erase", "slow", names=DELETED_IN_USE),
)
def an_erasure_ignores_readers_under_other_names(patch: Patch) -> None:
    """A kept folder is deleted while a `with` block reads one of its files under another resource name."""
    patch.setattr(unkeeping, "record_reader", lambda state, key: None)


@mutant(
    guard="client: heartbeats for open blocks",
    breaks="I15",
    catcher=make_programs_catcher("scratch", "no_majority", names=DELETED_IN_USE),
)
def heartbeats_stop_at_the_local_deadline(patch: Patch) -> None:
    """The client stops its heartbeats during a cluster outage, so the files of running blocks are deleted
    afterwards.
    """
    patch.setattr(SessionState, "needs_heartbeat", lambda self: not self.detect_session_loss())


@mutant(guard="the silence wait", breaks="I18", catcher=make_programs_catcher("temp", "silence", names=DELETED_IN_USE))
def silence_counts_as_an_exit(patch: Patch) -> None:
    """A program that is suspended for longer than its TTL and grace is treated as exited, and its files are deleted."""
    patch.setattr(overdue, "extend_for_silence_wait", lambda state, session: False)


@mutant(
    guard="client: a lost lease is not released while its `with` block is still running",
    breaks="I15",
    catcher=make_programs_catcher("scratch", "no_majority", names=DELETED_IN_USE),
)
def a_heartbeat_releases_lost_blocks(patch: Patch) -> None:
    """A heartbeat releases the lost lease of a block that is still running."""
    patch.setattr(TrackedLease, "is_lost_and_unused", property(lambda self: self.lease.lost.is_set()))


@mutant(
    guard="client: abandoned acquires",
    breaks="I4",
    catcher=make_programs_catcher("preview", "cancel", names=LEFT_BEHIND),
)
def a_cancelled_acquire_leaves_its_lease(patch: Patch) -> None:
    """A cancelled acquire leaves a lease that the program never received, and the session keeps renewing it."""
    patch.setattr(Holdings, "abandon", lambda self, tracked: None)


@mutant(
    guard="client: unknown acquires",
    breaks="I4",
    catcher=make_programs_catcher("preview", "cut_off", names=LEFT_BEHIND),
)
def a_failed_acquire_leaves_its_lease(patch: Patch) -> None:
    """An acquire whose response was lost leaves a lease behind for as long as its session lives."""
    patch.setattr(LeakedLeases, "record_unknown_acquires", lambda self, *request_ids: None)


@mutant(
    guard="client: closing a session while blocks are running",
    breaks="I15",
    catcher=make_programs_catcher("scratch", "close", names=DELETED_IN_USE),
)
def closing_releases_open_blocks_at_once(patch: Patch) -> None:
    """Closing the session on SIGTERM deletes the files of running blocks, without notifying those blocks."""
    close = Session._close

    async def close_ignoring_blocks(self: Session) -> None:
        for tracked in self._state.tracked.values():
            tracked.in_block = False
        await close(self)

    patch.setattr(Session, "_close", close_ignoring_blocks)


@mutant(
    guard="client: a lost lease is acquired again only for the same generation",
    breaks="I14",
    catcher=make_programs_catcher("duplicate", "reset_client", names="I14: .* then confirmed"),
)
def taking_back_ignores_the_generation(patch: Patch) -> None:
    """A program that was cut off leases its resource again, and keeps a file that was deleted in the meantime."""
    replacement = recovery.build_replacement_request

    def build_request_for_any_generation(lease: Any, asked: Any, *more: Any) -> Any:
        request = replacement(lease, asked, *more)
        return replace(asked, unkeep=False) if request and request.existing else request

    patch.setattr(recovery, "build_replacement_request", build_request_for_any_generation)


@mutant(
    guard="a denied heartbeat is a sign of life",
    breaks="I12",
    catcher=make_programs_catcher("scratch", "refuse", names=f"I12: |{DELETED_IN_USE}"),
)
def a_refused_program_counts_as_dead(patch: Patch) -> None:
    """While a program's token is refused, the files of its running blocks are deleted."""
    patch.setattr(lockouts, "hold_if_locked_out", lambda state, lease: None)
    patch.setattr(lockouts, "_find_expired_leases", lambda state, refusal: ())


@mutant(guard="comebacks", breaks="I12", catcher=make_programs_catcher("disk_alarm", "scratch", names=DELETED_IN_USE))
def a_comeback_is_a_new_request(patch: Patch) -> None:
    """An active alarm rejects a holder that returns within the grace, as if it were asking for a new lease."""
    patch.setattr(comebacks, "is_comeback", lambda state, operation: False)


@mutant(
    guard="stores: a handler's store must match the recorded store",
    breaks="I16",
    catcher=make_programs_catcher("reconfigure", "scratch", names="I16: "),
)
def stores_are_not_compared(patch: Patch) -> None:
    """A node that restarts with a handler that points to the wrong store deletes things in that store."""
    compare = vars(store_watch)["compare_with_record"]
    patch.setattr(store_watch, "compare_with_record", lambda *given: replace(compare(*given), problem=""))


@mutant(
    guard="keeps: other names",
    breaks="I14",
    catcher=make_programs_catcher("retract", "slow", names=DELETED_THOUGH_KEPT),
)
def an_unkeep_ends_the_keeps_of_others(patch: Patch) -> None:
    """An `unkeep` under one resource name deletes a file that is also kept under another name."""
    patch.setattr(unkeeping, "_check_keeps_of_other_names", lambda *_: None)


@mutant(
    guard="keeps: embargoes",
    breaks="I14",
    catcher=make_programs_catcher("workers", "record", "slow", names="cannot be read"),
)
def a_keep_leaves_its_embargo(patch: Patch) -> None:
    """The embargo is not lifted when a worker keeps a thing, so no program can read that thing."""
    patch.setattr(embargoes, "lift_embargo", lambda *_: None)


@mutant(
    guard="lost answers",
    breaks="I13",
    catcher=make_programs_catcher("restarts", "scratch", names="called already gone"),
)
def a_lost_deletion_is_called_already_gone(patch: Patch) -> None:
    """If the report of a deletion is lost, the history wrongly records that the file was already gone."""
    patch.setattr(reports, "record_possible_deletion", lambda state, resource, *_, **__: resource)


@mutant(
    guard="tickets: their end",
    breaks="I4",
    catcher=make_programs_catcher("temp", "receive", "slow", names=LEFT_BEHIND),
)
def a_completed_block_leaves_its_ticket(patch: Patch) -> None:
    """A successful job does not end its ticket, so its file stays until the ticket expires."""
    patch.setattr(Leasing, "end_ticket", lambda *_: asyncio.sleep(0))


@mutant(guard="tickets: timers", breaks="I4", catcher=make_programs_catcher("temp", "slow", names="towards the brake"))
def tickets_count_for_the_brake(patch: Patch) -> None:
    """An expired ticket counts towards the brake, as if it were a holder that was cut off."""
    patch.setattr(missing_holders, "is_timer", lambda state, lease: False)


@mutant(
    guard="owners by target", breaks="I15", catcher=make_programs_catcher("temp", "use", "slow", names=DELETED_IN_USE)
)
def use_takes_no_lease_for_a_part(patch: Patch) -> None:
    """A folder is deleted while a block uses a file in it."""
    find_ownership = TargetQueries.find_ownership

    def find_ownership_except_parts(*arguments: Any) -> Ownership:
        found = find_ownership(*arguments)
        return Ownership() if found.is_part else found

    patch.setattr(TargetQueries, "find_ownership", find_ownership_except_parts)


@mutant(
    guard="tickets: limits",
    breaks="I12",
    catcher=make_programs_catcher("disk_alarm", "temp", "receive", names="I12: "),
)
def an_alarm_refuses_a_ticket(patch: Patch) -> None:
    """An active alarm stops consumers from using their uploads, until the tickets have expired."""
    patch.setattr(admissions, "ticket_admits", lambda *_: False)


@mutant(guard="tickets: lost answers", breaks="I15", catcher=make_programs_catcher("temp", "cancel", names=LEFT_BEHIND))
def a_failed_hand_over_leaves_its_ticket(patch: Patch) -> None:
    """A ticket that was never delivered protects its file until the ticket expires."""
    patch.setattr(Leasing, "end_undelivered_ticket", lambda *_: asyncio.sleep(0))


@mutant(
    guard="keeps by target",
    breaks="I14",
    catcher=make_programs_catcher("keep_found", "folder", "slow", names=DELETED_THOUGH_KEPT),
)
def a_keep_without_a_lease_is_not_recorded(patch: Patch) -> None:
    """`keep` records nothing for an untracked file, so the cleanup of the enclosing folder deletes the file."""
    patch.setattr(Leasing, "keep", lambda self, place, *_, **__: asyncio.sleep(0, place))


@mutant(
    guard="a node rejects keys for which it has no handler",
    breaks="I17",
    catcher=make_programs_catcher("no_handler", "hand_over", "temp", "use", names="I15: "),
)
def a_lacking_handler_makes_things_permanent(patch: Patch) -> None:
    """A node that lacks the bucket's handler treats its objects as permanent, so `use` takes no lease."""
    patch.setattr(places, "_refuse_unknown_key", lambda call, place: None)
    patch.setattr(places, "require_no_missing_bucket_handler", lambda call, place, **_: asyncio.sleep(0))
    patch.setattr(temporary, "_explain_deletion_risk", lambda call, thing: "")  # a doubt would refuse the `use`, too


@mutant(
    guard="a new temporary object has the same path as its cleanup",
    breaks="I4",
    catcher=make_programs_catcher("temp", "slow", names=LEFT_BEHIND),
)
def a_place_is_derived_twice(patch: Patch) -> None:
    """A new key uses the folder as typed, but its cleanup uses the node's spelling, so the cleanup misses it."""
    begin = Creation.begin

    async def begin_with_folder_as_typed(self: Creation) -> None:
        await begin(self)
        place = self._block.place
        place.path = str(self._folder).removeprefix(f"{place.root}/") + place.path.partition("/")[2]

    patch.setattr(Creation, "begin", begin_with_folder_as_typed)
