"""Mutants in final erasures."""

from dataclasses import replace

from msgspec.structs import replace as replace_fields

from garbagetruck.chaos.mutants.mutant import make_programs_catcher, mutant
from garbagetruck.chaos.mutants.patch import Patch
from garbagetruck.chaos.mutants.programs import DELETED_IN_USE
from garbagetruck.cluster.cleanup import attempt
from garbagetruck.cluster.handlers.interface import CleanupCall
from garbagetruck.cluster.machine import erasure_marks
from garbagetruck.cluster.machine.erasing import cancelling


@mutant(
    guard="erasures: no new lease",
    breaks="I20",
    catcher=make_programs_catcher("erasures", "preview", "slow", names="I20: .* was granted"),
)
def an_erasure_admits_new_leases(patch: Patch) -> None:
    """A thing that is being erased can be leased, so that programs can put its erasure off for ever."""
    patch.setattr(erasure_marks, "refuse_acquire", lambda *_, **__: None)


@mutant(
    guard="erasures: no copy",
    breaks="I20",
    catcher=make_programs_catcher("erasures", "scratch", "slow", names="I20: .* was called erased"),
)
def an_erasure_leaves_old_versions(patch: Patch) -> None:
    """The handler is not told that a deletion is final, so it leaves its copies."""
    patch.setattr(attempt, "CleanupCall", lambda **fields: replace(CleanupCall(**fields), is_final=False))


@mutant(
    guard="erasures: running programs finish first",
    breaks="I1",
    catcher=make_programs_catcher("erasures", "temp", "slow", names=DELETED_IN_USE),
)
def an_erasure_does_not_wait_for_blocks(patch: Patch) -> None:
    """An erasure sets the lease of an open block aside, as if it were a ticket."""
    patch.setattr(erasure_marks, "finishes_first", lambda state, lease: False)


@mutant(
    guard="erasures: a cancellation",
    breaks="I1",
    catcher=make_programs_catcher("erasures", "temp", "slow", names="I1: .* while a ticket|I1: .* while lease"),
)
def a_cancelled_erasure_loses_tickets(patch: Patch) -> None:
    """A cancellation does not give the tickets and long timers back, so their thing is cleaned."""
    copy_without_mark = vars(cancelling)["_copy_without_mark"]
    patch.setattr(
        cancelling,
        "_copy_without_mark",
        lambda state, resource, erasure: copy_without_mark(state, resource, replace_fields(erasure, set_aside=())),
    )
