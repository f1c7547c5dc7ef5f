"""The jobs that a child process does for a place. They block, and raise `SurveyError`."""

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import NamedTuple

from garbagetruck.base.references import Declaration
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.survey.rounds.orders import Order, Owner, Report
from garbagetruck.survey.rounds.ownership import RivalError, require_no_rival
lazy from garbagetruck.survey.databases.interface import Database
lazy from garbagetruck.survey.places.interface import PlaceStore
lazy from garbagetruck.survey.rounds.asking import find_naming_columns
lazy from garbagetruck.survey.rounds.running import run_round


def _measure_ms(began_ns: int) -> int:
    return (time.monotonic_ns() - began_ns) // NS_PER_MS


class Openers(NamedTuple):
    store: Callable[[], PlaceStore]
    databases: Sequence[Callable[[], Database]]
    """One for each declaration."""
    measure_ms: Callable[[int], int] = _measure_ms
    """Returns the time since a monotonic time. In a test cluster, none passes during a survey."""


def take_round(openers: Openers, order: Order, began_ns: int) -> Report | RivalError:
    """`began_ns` is the monotonic time at `order.began_ms`."""
    with _open(openers) as (store, databases):
        try:
            return run_round(order, store, databases, partial(openers.measure_ms, began_ns))
        except RivalError as rival:
            return rival


def ask_rows(
    openers: Openers, declarations: Sequence[Declaration], owner: Owner, paths: Collection[str]
) -> dict[str, str] | RivalError:
    with _open(openers) as (store, databases):
        try:
            require_no_rival(store, owner, paths)
        except RivalError as rival:
            return rival
        return find_naming_columns(paths, store, databases, declarations)


@contextmanager
def _open(openers: Openers) -> Iterator[tuple[PlaceStore, list[Database]]]:
    with ExitStack() as stack:
        store = stack.enter_context(closing(openers.store()))
        yield store, [stack.enter_context(closing(each())) for each in openers.databases]
