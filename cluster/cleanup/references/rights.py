"""Tests for `config check` whether a node could clean the declared places. This does blocking I/O, and changes nothing.

A warning names what would fail, with its remedy. A note names what could not be tested (I17).
"""

import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from garbagetruck.base.references import Declaration
from garbagetruck.cluster.cleanup.references.checks import locate_declaration
from garbagetruck.cluster.cleanup.references.locating import Site
from garbagetruck.cluster.cleanup.references.places import list_declarations
from garbagetruck.cluster.cleanup.references.plans import describe_rival
from garbagetruck.cluster.cleanup.registry import Registered, build_registry
from garbagetruck.cluster.cleanup.wrappers import Retirable
from garbagetruck.cluster.config.up_folder import find_root_of_up
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.bucket_store import BucketStore
from garbagetruck.cluster.handlers.examining import Findings
from garbagetruck.cluster.handlers.file import FileHandler
from garbagetruck.cluster.handlers.file.place_check import check_undo, examine_folder_place
from garbagetruck.cluster.handlers.references import HoldsPlaces
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.rounds.orders import Policy
from garbagetruck.survey.rounds.ownership import describe_evident_rival


class Claimant(NamedTuple):
    """The cluster whose node is checked, as far as it is known without the replicated state."""

    cluster_id: str
    incarnation: int
    is_new: bool
    """True if the node has no data yet, so that it may be about to found its cluster."""


def examine_places(
    handlers: Mapping[str, HandlerSettings], data_dir: Path, broken: Collection[str], claimant: Claimant
) -> Iterator[tuple[str, Findings]]:
    """Yield the key of each place's first declaration, with what was found. `check_places` reports misplaced ones.

    `broken` has the names of the handlers whose own check has failed.
    """
    registry = build_registry(
        handlers.values(), run_blocking=run_directly, trial_root=find_root_of_up(data_dir), faults=[]
    )
    by_name = {each.settings.name: each for each in registry.handlers}
    places: dict[str, tuple[Site, list[Declaration]]] = {}
    for declaration, _ in list_declarations(registry.handlers):
        located = locate_declaration(declaration, registry)
        if located.site is not None:
            places.setdefault(located.target, (located.site, []))[1].append(declaration)
    for site, declarations in places.values():
        key = f"handlers.{declarations[0].handler}.references.{declarations[0].name}"
        registered = by_name[site.handler]
        if handler := registered.file_handler:
            found = _examine_folder(handler, site, declarations, data_dir)
        elif site.handler in broken:
            found = Findings(notes=[f"cannot test the place, until the error of handlers.{site.handler} is mended"])
        else:
            found = _examine_bucket(registered, site, declarations)
        yield key, _judge_marks(found, claimant, declarations[0].handler)


def _judge_marks(found: Findings, claimant: Claimant, handler: str) -> Findings:
    rivals = {describe_evident_rival(each, claimant.cluster_id, claimant.incarnation) for each in found.marks}
    warnings = [describe_rival(each, handler) for each in sorted(rivals) if each]
    notes = [*found.notes]
    if "" in rivals and claimant.is_new:
        notes.append(
            f"cannot tell whether the cluster {claimant.cluster_id!r} that has marked the place is this node's, because"
            " the node has no data yet; a newly founded cluster deletes nothing there, and `garbagetruck status` says so"
        )
    return Findings(warnings=[*found.warnings, *warnings], notes=notes)


def _needs_undo(declarations: list[Declaration]) -> bool:
    return not all(each.irreversible for each in declarations)


def _examine_folder(handler: FileHandler, site: Site, declarations: list[Declaration], data_dir: Path) -> Findings:
    root = site.root
    found = examine_folder_place(root.real, site.folder, Policy.of(declarations).is_excepted)
    warnings = [*found.warnings]
    if _needs_undo(declarations):
        warnings += check_undo(root.real, handler.get_retention(root.name))
    return Findings(warnings=warnings, notes=[*found.notes, *_describe_other_user(data_dir)], marks=found.marks)


def _describe_other_user(data_dir: Path) -> Iterator[str]:
    """The owner of the data folder is the node's user, unless a pod's volume gives it to root."""
    with suppress(OSError):
        owner = data_dir.stat().st_uid
        if owner not in (0, os.geteuid()):
            yield (
                f"cannot tell whether the node may delete there, because this check runs as user {os.geteuid()}, and"
                f" {data_dir} belongs to user {owner}; run it as that user"
            )


def _examine_bucket(registered: Registered, site: Site, declarations: list[Declaration]) -> Findings:
    handler = registered.handler.inner if isinstance(registered.handler, Retirable) else registered.handler
    if not isinstance(handler, HoldsPlaces):
        return Findings(notes=[f"cannot test a place of the handler {site.handler!r}"])
    try:
        store = handler.describe_place(site.root.parameters, site.folder)()
        assert isinstance(store, BucketStore), "a place is in a folder or in a bucket"
        with closing(store):
            return store.examine(Policy.of(declarations).is_excepted, needs_undo=_needs_undo(declarations))
    except SurveyError as error:
        return Findings(warnings=[str(error)])
