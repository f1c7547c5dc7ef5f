"""`Plan`, a place that can be surveyed, and what the replicated state has of its surveys. This module does no I/O."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property

from garbagetruck.base.commands import PROGRAM, argument_words, format_inline
from garbagetruck.base.references import Declaration
from garbagetruck.cluster.cleanup.references.jobs import Openers
from garbagetruck.cluster.cleanup.references.locating import Site
from garbagetruck.cluster.handlers.references import DeclaresPlaces, HoldsPlaces
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.survey.rounds.orders import Owner, Policy


@dataclass(frozen=True)
class Plan:
    """It stays equal for as long as the place's declarations and handlers do."""

    target: str
    site: Site = field(compare=False)
    declarations: Sequence[Declaration]
    store: HoldsPlaces
    databases: Sequence[DeclaresPlaces]
    """One for each declaration."""

    @property
    def location(self) -> str:
        return self.declarations[0].place

    @property
    def handler(self) -> str:
        return self.declarations[0].handler

    @cached_property
    def policy(self) -> Policy:
        return Policy.of(self.declarations)

    def describe(self) -> Openers:
        store = self.store.describe_place(self.site.root.parameters, self.site.folder)
        return Openers(store, [each.describe_database() for each in self.databases])


def build_owner(machine: Machine, target: str) -> Owner:
    return Owner(
        key=machine.survey_key(),
        cluster_id=machine.cluster_id,
        incarnation=machine.incarnation,
        overruled=machine.surveys_of(target).overruled,
    )


def describe_rival(rival: str, handler: str) -> str:
    accept = format_inline(PROGRAM, "handler", "accept", *argument_words(handler))
    return (
        f"{rival} has marked the place as its own, so this one changes nothing there; if that cluster is gone for good,"
        f" and this one has the database that the application uses, run {accept}"
    )
