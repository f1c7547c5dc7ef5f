"""Collects the notices of all rules that hold cleanups back, in the order in which operators read them."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.notices import (
    brakes,
    breakers,
    cleanups,
    doubts,
    erasures,
    handlers,
    keeps,
    lockouts,
    pauses,
    quarantine,
    reused_roots,
    silent_holders,
    witnesses,
)
from garbagetruck.cluster.notices.notice import Notice


def held_back_notices(
    machine: Machine,
    clock_ms: int,
    unknown_handlers: Mapping[str, int],
    disabled_handlers: Iterable[tuple[str, str, str]],
    absent_workers: Iterable[tuple[str, int]] = (),
    *,
    discarding: Collection[str] = (),
    of_places: Collection[Notice] = (),
    may_name: Callable[[str], bool] = lambda _: False,
) -> Iterator[Notice]:
    """Yield a notice for everything that holds cleanups back, except the holds that users place on single resources.

    Each of `disabled_handlers` is (handler, reason, the command that resumes its cleanups or ""). `discarding` names
    the handlers that discard the cleanups of absent hosts. `of_places` has the notices about places whose files are
    held by rows. `may_name` returns whether the reader may see the names of the resources in a namespace.
    """
    yield from pauses.build_cluster_pause_notices(machine)
    yield from quarantine.build_restore_wait_notices(machine, clock_ms)
    yield from pauses.build_namespace_pause_notices(machine)
    yield from doubts.build_lost_keep_notices(machine, may_name)
    yield from silent_holders.build_silent_holder_notices(machine, clock_ms)
    yield from witnesses.build_locked_orphan_notices(machine, clock_ms, may_name)
    yield from brakes.build_brake_notices(machine, clock_ms)
    yield from breakers.build_open_breaker_notices(machine, clock_ms)
    for handler, number in unknown_handlers.items():
        yield handlers.build_unknown_handler_notice(handler, number)
    for handler, reason, advice in disabled_handlers:
        yield handlers.build_disabled_handler_notice(handler, reason, advice)
    if machine.reused_roots():
        yield reused_roots.build_reused_root_notice()
    for handler, number in absent_workers:
        yield handlers.build_missing_worker_notice(handler, number, discards=handler in discarding)
    yield from of_places
    yield from erasures.build_erasure_notices(machine, clock_ms, may_name)
    yield from _build_unfinished_cleanup_notices(machine)
    # A blocked place postpones its cleanups too. Those do not go on by themselves, and no handler has put them off.
    if not any(each.kind == Wait.PLACE for each in of_places):
        yield from cleanups.build_postponed_notices(machine)


def _build_unfinished_cleanup_notices(machine: Queries) -> Iterator[Notice]:
    """Yield notices about single cleanups that cannot finish, such as dead letters."""
    for name in (each.name for each in machine.namespaces()):
        usage = machine.usage(name)
        yield from lockouts.build_refused_holder_notices(machine, name, usage)
        if usage.contains_kept:
            yield keeps.build_contains_kept_notice(name, usage.contains_kept)
        if usage.dead_letters:
            yield cleanups.build_dead_letter_notice(machine, name, usage.dead_letters)
