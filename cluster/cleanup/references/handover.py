"""Acts on the report of a survey that the cluster has noted: makes orphans, and brings files back (I19).

Invariants:

- Making an orphan deletes nothing: its cleanup passes the gate like any other.
- No file comes back that is marked for erasure or claimed, and no erasure begins while its file comes back (I20).
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from itertools import batched

import structlog

from garbagetruck.base.commands import PROGRAM, format_inline
from garbagetruck.cluster.cleanup.ledger import CleanupOperation, Ledger
from garbagetruck.cluster.cleanup.references import naming
from garbagetruck.cluster.cleanup.references.child import JobError
from garbagetruck.cluster.cleanup.references.plans import Plan
from garbagetruck.cluster.cleanup.registry import HandlerDisabledError, HandlerFaultError, HandlerRegistry
from garbagetruck.cluster.config.executor import GROUP_MAX
from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.references import NotBroughtBackError
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import CleanupSpec, Resource
from garbagetruck.cluster.machine.records.operations import NoteReturn, OrphanDropped
from garbagetruck.cluster.machine.records.outcomes import DroppedKept, DroppedOrphaned, Reason, Refused
from garbagetruck.cluster.machine.records.validation import RESOURCE_BYTES_MAX
from garbagetruck.cluster.machine.references.place_relations import is_within
from garbagetruck.survey.rounds.orders import Return

ORPHANS_MAX = 10_000
"""The most orphans of one place that wait for their cleanup. Further files stay due."""
QUOTA_SHARE = 0.1
"""The share of its namespace's `resources_max` that those orphans may take."""

_log = structlog.get_logger(__name__)


class Handover:
    """The handover of one plan. Runs on the leader's main loop. Its methods raise `JobError` or `ProposalError`."""

    def __init__(self, plan: Plan, *, machine: Machine, ledger: Ledger, registry: HandlerRegistry) -> None:
        self._plan = plan
        self._namespace = plan.policy.namespace
        self._machine = machine
        self._ledger = ledger
        self._registry = registry
        self.kept: list[str] = []
        """The due files that have got no orphan and never will, for the next survey to remember."""
        self.returning = ""
        """The target that is being brought back."""

    def count_room(self, waiting_orphans: int) -> int:
        """Return how many orphans a survey may make now. While cleanups wait, the files stay due without one."""
        namespace = self._machine.namespace(self._namespace)
        if namespace is None:
            raise JobError(f"its namespace {self._namespace!r} does not exist; create it with `namespace set`")
        if self._ledger.is_paused(self._namespace) or self._machine.wait_left_ms(self._namespace) is not None:
            return 0
        quota = namespace.limits.resources_max
        free = quota - self._machine.usage(self._namespace).resources
        return max(0, min(min(ORPHANS_MAX, max(1, int(quota * QUOTA_SHARE))) - waiting_orphans, free))

    def describe_full_quota(self) -> str:
        """Return the remedy if the namespace can take no further resource, or else ""."""
        name = self._namespace
        namespace = self._machine.namespace(name)
        if namespace is None or self._machine.usage(name).resources < namespace.limits.resources_max:
            return ""
        raising = format_inline(PROGRAM, "namespace", "set", name, "--resources-max", "NUMBER")
        return f"its namespace {name} has as many resources as its quota allows; raise that with {raising}"

    async def make_orphans(self, paths: Iterable[str], on_made: Callable[[Resource], None]) -> None:
        for group in batched(paths, GROUP_MAX):
            cleanups = {path: self._build_cleanup(path) for path in group}
            self.kept += [path for path, cleanup in cleanups.items() if cleanup is None]
            operations = {
                path: OrphanDropped(self._namespace, self._name(path), cleanup)
                for path, cleanup in cleanups.items()
                if cleanup is not None
            }
            outcomes = await self._ledger.propose([*operations.values()]) if operations else ()
            for (path, operation), outcome in zip(operations.items(), outcomes, strict=True):
                orphan = self._machine.resource(operation.namespace, operation.resource)
                is_invalid = isinstance(outcome, Refused) and outcome.reason is Reason.INVALID_ARGUMENT
                if is_invalid or isinstance(outcome, DroppedKept):
                    self.kept.append(path)
                elif isinstance(outcome, DroppedOrphaned) and isinstance(orphan, Resource):
                    on_made(orphan)

    async def bring_back(self, returns: Sequence[Return], is_current: Callable[[], bool]) -> int:
        """Return how many files have come back. One that the store refuses does not keep the others away."""
        count = 0
        refusal = ""
        for each in returns:
            try:
                count += await self._bring_back(each, is_current)
            except NotBroughtBackError as error:
                refusal = refusal or str(error)
            finally:
                self.returning = ""
        if refusal:
            raise JobError(f"a row names a deleted file again, which cannot be brought back: {refusal}")
        return count

    async def _bring_back(self, wanted: Return, is_current: Callable[[], bool]) -> bool:
        path = wanted.copy.file.path
        cleanup = self._build_cleanup(path)
        if cleanup is None or not is_current():
            return False
        owner = self._machine.find_ownership(cleanup.target).owner
        if owner is not None and (owner.erasure_id or owner.claim is not None):
            return False
        self.returning = cleanup.target
        if not await self._plan.store.bring_back(dict(cleanup.parameters), wanted.copy.handle, self._ledger.is_leading):
            return False
        name = self._name(path)
        # Log first: if the proposal is lost, this line is the only record.
        _log.info("file_brought_back", namespace=self._namespace, resource=name, column=wanted.column)
        because = f"it was deleted, and has come back, because a row refers to it in {wanted.column}"
        note: CleanupOperation = NoteReturn(self._namespace, name, cleanup, because)
        await self._ledger.propose([note])
        return True

    def _build_cleanup(self, path: str) -> CleanupSpec | None:
        """Return the cleanup of a file, or None unless one leads back to exactly this path."""
        site = self._plan.site
        if not _is_text(path):
            return None
        try:
            cleanup = self._registry.resolve_cleanup(site.handler, site.build_parameters(path))
        except InvalidParametersError:
            return None
        except (HandlerDisabledError, HandlerFaultError) as error:
            raise JobError(str(error)) from error
        if not is_within(cleanup.target, self._plan.target):
            raise JobError(f"the store of the handler {site.handler!r} has just changed")
        return cleanup if naming.to_path(cleanup.target, self._plan.target) == path else None

    def _name(self, path: str) -> str:
        """Return the file's path or URL. One that is too long for a name keeps its start, and ends with a hash."""
        name = self._plan.location + path
        if len(name.encode()) <= RESOURCE_BYTES_MAX and name.isprintable():
            return name
        start = "".join(filter(str.isprintable, name)).encode()[: RESOURCE_BYTES_MAX // 2].decode(errors="ignore")
        return f"{start}~{hashlib.sha256(name.encode()).hexdigest()[:32]}"


def _is_text(path: str) -> bool:
    return path == path.encode(errors="replace").decode()
