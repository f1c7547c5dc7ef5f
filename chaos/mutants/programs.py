"""Mutants that break a promise to programs."""

import asyncio
from dataclasses import replace
from typing import Any

from garbagetruck.chaos.mutants.mutant import in_programs, mutant
from garbagetruck.chaos.mutants.patch import Patch
from garbagetruck.client.session import Session, recovery
from garbagetruck.client.session.holdings import Holdings
from garbagetruck.client.session.leaked_leases import LeakedLeases
from garbagetruck.client.session.state import SessionState
from garbagetruck.client.session.tracked_lease import TrackedLease
from garbagetruck.client.temporary.blocks import New, Temporary
from garbagetruck.client.temporary.leasing import Leasing
from garbagetruck.cluster.api import places
from garbagetruck.cluster.cleanup import store_watch
from garbagetruck.cluster.machine import brakes, cleanups, comebacks, keeps, lockouts, overdue, queries, resources
from garbagetruck.cluster.machine.standings import Ownership, find_ownership

DELETED_IN_USE = "I15: .* under a running block|I1: .* while lease"
DELETED_THOUGH_KEPT = "I14: .* then deleted"
LEFT = "I4: .* gone"


@mutant(
    guard="the memory of keeps",
    breaks="I14",
    catcher=in_programs("upload", "scratch", "slow", names=DELETED_THOUGH_KEPT),
)
def keeps_are_not_remembered(patch: Patch) -> None:
    """A retried job that fails deletes what its first run confirmed."""
    patch.setattr(keeps, "remember", lambda state, resource: None)


@mutant(
    guard="keeps: a folder around one",
    breaks="I14",
    catcher=in_programs("photo", "folder", "slow", names=DELETED_THOUGH_KEPT),
)
def a_folder_around_a_keep_is_cleaned(patch: Patch) -> None:
    """A folder is cleaned although a file in it was kept."""
    patch.setattr(keeps, "contains_kept", lambda *_, **__: False)


@mutant(guard="keeps: unkeep", breaks="I4", catcher=in_programs("upload", "erase", "crash", names=LEFT))
def a_keep_cannot_be_taken_back(patch: Patch) -> None:
    """A kept file stays although it was erased with `unkeep`."""
    patch.setattr(keeps, "unkeep", lambda state, resource: None)


@mutant(
    guard="keeps: readers", breaks="I15", catcher=in_programs("photo", "view", "erase", "slow", names=DELETED_IN_USE)
)
def an_erasure_ignores_readers_under_other_names(patch: Patch) -> None:
    """An album is erased while a block reads one of its photos."""
    patch.setattr(keeps, "record_reader", lambda state, key: None)


@mutant(
    guard="client: heartbeats for open blocks",
    breaks="I15",
    catcher=in_programs("scratch", "no_majority", names=DELETED_IN_USE),
)
def heartbeats_stop_at_the_local_deadline(patch: Patch) -> None:
    """After an outage of the cluster, the files of running blocks are deleted."""
    patch.setattr(SessionState, "needs_heartbeat", lambda self: not self.check_loss())


@mutant(guard="the silence wait", breaks="I18", catcher=in_programs("temp", "silence", names=DELETED_IN_USE))
def silence_counts_as_an_exit(patch: Patch) -> None:
    """The files of a program that is stopped for longer than TTL and grace are deleted."""
    patch.setattr(overdue, "extend_for_silence_wait", lambda state, session: False)


@mutant(
    guard="client: a lost lease stays with its block",
    breaks="I15",
    catcher=in_programs("scratch", "no_majority", names=DELETED_IN_USE),
)
def a_heartbeat_releases_lost_blocks(patch: Patch) -> None:
    """A heartbeat releases the lost lease of a block that is still running."""
    patch.setattr(TrackedLease, "is_dropped", property(lambda self: self.lease.lost.is_set()))


@mutant(guard="client: abandoned acquires", breaks="I4", catcher=in_programs("preview", "cancel", names=LEFT))
def a_cancelled_acquire_leaves_its_lease(patch: Patch) -> None:
    """The session renews a lease that its program never got."""
    patch.setattr(Holdings, "abandon", lambda self, tracked: None)


@mutant(guard="client: unknown acquires", breaks="I4", catcher=in_programs("preview", "cut_off", names=LEFT))
def a_failed_acquire_leaves_its_lease(patch: Patch) -> None:
    """An acquire whose answer was lost leaves a lease for as long as its session lives."""
    patch.setattr(LeakedLeases, "add_acquires", lambda self, *request_ids: None)


@mutant(
    guard="client: closing under blocks", breaks="I15", catcher=in_programs("scratch", "close", names=DELETED_IN_USE)
)
def closing_releases_open_blocks_at_once(patch: Patch) -> None:
    """A close on SIGTERM deletes the files of running blocks, and tells them nothing."""
    close = Session._close

    async def without_blocks(self: Session) -> None:
        for tracked in self._state.tracked.values():
            tracked.in_block = False
        await close(self)

    patch.setattr(Session, "_close", without_blocks)


@mutant(
    guard="client: taking back names the generation",
    breaks="I14",
    catcher=in_programs("duplicate", "reset_client", names="I14: .* then confirmed"),
)
def taking_back_ignores_the_generation(patch: Patch) -> None:
    """A program that was cut off leases its resource anew, and confirms a file that was deleted meanwhile."""
    replacement = recovery.build_replacement_request

    def anew(lease: Any, asked: Any, *more: Any) -> Any:
        request = replacement(lease, asked, *more)
        return replace(asked, unkeep=False) if request and request.existing else request

    patch.setattr(recovery, "build_replacement_request", anew)


@mutant(
    guard="a denied heartbeat is a sign of life",
    breaks="I12",
    catcher=in_programs("scratch", "refuse", names=f"I12: |{DELETED_IN_USE}"),
)
def a_refused_program_counts_as_dead(patch: Patch) -> None:
    """While a program's token is refused, the files of its running blocks are deleted."""
    patch.setattr(lockouts, "hold_if_locked_out", lambda state, lease: None)
    patch.setattr(lockouts, "_find_expired_leases", lambda state, refusal: ())


@mutant(guard="comebacks", breaks="I12", catcher=in_programs("disk_alarm", "scratch", names=DELETED_IN_USE))
def a_comeback_is_a_new_request(patch: Patch) -> None:
    """An alarm refuses a holder that comes back within the grace."""
    patch.setattr(comebacks, "is_comeback", lambda state, operation: False)


@mutant(guard="the record of stores", breaks="I16", catcher=in_programs("reconfigure", "scratch", names="I16: "))
def stores_are_not_compared(patch: Patch) -> None:
    """A node that starts with another place cleans there."""
    compare = vars(store_watch)["compare_with_record"]
    patch.setattr(store_watch, "compare_with_record", lambda *given: replace(compare(*given), problem=""))


@mutant(guard="keeps: other names", breaks="I14", catcher=in_programs("retract", "slow", names=DELETED_THOUGH_KEPT))
def an_unkeep_ends_the_keeps_of_others(patch: Patch) -> None:
    """One name erases a file that another name keeps, too."""
    patch.setattr(keeps, "_check_keeps_of_other_names", lambda *_: None)


@mutant(
    guard="keeps: embargoes", breaks="I14", catcher=in_programs("workers", "record", "slow", names="cannot be read")
)
def a_keep_leaves_its_embargo(patch: Patch) -> None:
    """Nobody can read a thing that a worker has kept."""
    patch.setattr(resources, "lift_embargo", lambda *_: None)


@mutant(guard="lost answers", breaks="I13", catcher=in_programs("restarts", "scratch", names="called already gone"))
def a_lost_deletion_is_called_already_gone(patch: Patch) -> None:
    """A file whose deletion lost its report goes into the history as "nothing was there"."""
    patch.setattr(cleanups, "_record_possible_deletion", lambda state, resource, *_, **__: resource)


@mutant(guard="tickets: failed blocks", breaks="I1", catcher=in_programs("temp", "take_over", "slow", names="a ticket"))
def a_block_that_raised_ends_its_ticket(patch: Patch) -> None:
    """A job fails, and its thing is gone when the queue delivers the ticket again."""
    leave = Temporary._exit
    patch.setattr(Temporary, "_exit", lambda self, error: leave(self, None))


@mutant(guard="tickets: their end", breaks="I4", catcher=in_programs("temp", "take_over", "slow", names=LEFT))
def a_completed_block_leaves_its_ticket(patch: Patch) -> None:
    """A thing that was taken over stays until its ticket expires."""
    patch.setattr(Leasing, "end_ticket", lambda *_: asyncio.sleep(0))


@mutant(guard="tickets: timers", breaks="I4", catcher=in_programs("temp", "slow", names="towards the brake"))
def tickets_count_for_the_brake(patch: Patch) -> None:
    """A ticket that expires looks like a holder that was cut off."""
    patch.setattr(brakes, "is_timer", lambda state, lease: False)


@mutant(guard="owners by target", breaks="I15", catcher=in_programs("temp", "use", "slow", names=DELETED_IN_USE))
def use_takes_no_lease_for_a_part(patch: Patch) -> None:
    """A folder is deleted while a block uses a file in it."""
    patch.setattr(
        queries, "find_ownership", lambda *asked: Ownership() if (found := find_ownership(*asked)).is_part else found
    )


@mutant(guard="tickets: limits", breaks="I12", catcher=in_programs("disk_alarm", "temp", "take_over", names="I12: "))
def an_alarm_refuses_a_ticket(patch: Patch) -> None:
    """An alarm keeps consumers from their uploads, until the tickets have expired."""
    patch.setattr(comebacks, "ticket_admits", lambda *_: False)


@mutant(guard="tickets: lost answers", breaks="I15", catcher=in_programs("temp", "cancel", names=LEFT))
def a_failed_hand_over_leaves_its_ticket(patch: Patch) -> None:
    """A ticket that nobody got holds its thing until it expires."""
    patch.setattr(Leasing, "end_undelivered_ticket", lambda *_: asyncio.sleep(0))


@mutant(
    guard="keeps by target",
    breaks="I14",
    catcher=in_programs("keep_found", "folder", "slow", names=DELETED_THOUGH_KEPT),
)
def a_keep_without_a_lease_is_not_recorded(patch: Patch) -> None:
    """`keep` returns for a file that nobody tracks, and the cleanup of the folder around it deletes the file."""
    patch.setattr(Leasing, "keep", lambda self, place, *_, **__: asyncio.sleep(0, place))


@mutant(
    guard="keys of a lacking handler",
    breaks="I17",
    catcher=in_programs("no_handler", "hand_over", "temp", "use", names="I15: "),
)
def a_lacking_handler_makes_things_permanent(patch: Patch) -> None:
    """At a node without the bucket's handler, `use` takes no lease."""
    patch.setattr(places, "_refuse_unknown_key", lambda call, place: None)
    patch.setattr(places, "require_bucket_known", lambda call, place, **_: asyncio.sleep(0))


@mutant(guard="a new thing is where its cleanup points", breaks="I4", catcher=in_programs("temp", "slow", names=LEFT))
def a_place_is_derived_twice(patch: Patch) -> None:
    """The client takes a new key from the folder as it was typed, and its cleanup from the node's spelling."""
    begin = New._begin

    async def as_typed(self: New) -> None:
        await begin(self)
        place = self._entered_place()
        place.path = str(self._folder).removeprefix(f"{place.root}/") + place.path.partition("/")[2]

    patch.setattr(New, "_begin", as_typed)
