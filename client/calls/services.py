"""The calls behind `truck.sessions`, `.resources`, `.cleanups`, `.namespaces` and `.access`. They keep no state."""

import datetime as dt
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, replace

from garbagetruck.client.connection import Reply, item_errors
from garbagetruck.client.connection.caller import Listing, Service, build_message, consistency, hiding
from garbagetruck.client.errors import FeatureNotBuilt, FieldViolation, GarbageTruckError, InvalidArgument, invalid
from garbagetruck.client.logs import logger_of
from garbagetruck.client.records import (
    NOTHING,
    CleanupOutcome,
    Duration,
    PendingCleanup,
    Resource,
    ResourceState,
    SessionRecord,
    Verdict,
)
from garbagetruck.client.records.history import History, HistoryCause, HistoryOutcome, HistoryRow
from garbagetruck.client.records.overview import (
    AcceptedStores,
    Brake,
    CleanupSettings,
    GrantsCheck,
    Identity,
    Limits,
    Namespace,
)
from garbagetruck.client.records.story import Story
from garbagetruck.client.records.translate import (
    cleanup_outcome_value,
    milliseconds,
    record_of,
    records_of,
    resource_state_value,
    verdict_value,
)
from garbagetruck.client.world import user_at_host
from garbagetruck.v1 import access_pb2, cleanup_pb2, cluster_pb2, history_pb2, namespace_pb2, resource_pb2, session_pb2

END_WAIT_LEVEL = 10
IF_SILENT_LEVEL = 12
SETTING_LEVELS = {"silence_wait_ms": 11, "scratch_grace_ms": 11}
PAGE_ROWS_MAX = 1_000

logger = logger_of("cleanups")


@hiding("call_open", "call_renew")
class Sessions(Service):
    """The sessions of one namespace."""

    async def open(self, *, holder: str, ttl: Duration, timeout: float | None = None) -> SessionRecord:
        """Open a session that you must renew yourself; `Truck.session` renews automatically.

        Raises `InvalidArgument`, `QuotaExceeded`, `NamespaceNotFound`; `Unavailable`, `OutcomeUnknown`.
        """
        answer = await self.call_open(holder, ttl, timeout)
        return record_of(SessionRecord, answer.message.session)

    async def renew(self, session_id: str, *, timeout: float | None = None) -> float:
        """Renew a session; returns its TTL in seconds. Raises `SessionEnded`, `SessionNotFound`."""
        answer = await self.call_renew(session_id, timeout)
        return answer.message.remaining_ms / 1_000

    async def close(
        self, session_id: str, *, on_behalf: bool = True, if_silent: bool = False, timeout: float | None = None
    ) -> int:
        """Close a session and release its leases; returns how many it had.

        The cleanups wait for what was left of the session. Its holder itself says `on_behalf=False`.
        Raises `SessionNotFound`, and `SessionEnded` when it had expired. A second close is no error.

        `if_silent` only ends the wait for a silent holder, and overrules no lock. If the holder is connected, or may
        be, it raises `PreconditionFailed` with the reason `SESSION_NOT_SILENT`.
        """
        if if_silent:
            if not on_behalf:
                problem = "does not go with on_behalf=False, because a holder that calls is not silent; leave one out"
                raise InvalidArgument(f"if_silent: {problem}", violations=(FieldViolation("if_silent", problem),))
            return await self._close_if_silent(session_id, timeout)
        return await self.call_close(session_id, timeout, on_behalf=on_behalf, actor=user_at_host() * on_behalf)

    async def _close_if_silent(self, session_id: str, timeout: float | None) -> int:
        answer = await self._caller.mutate(
            lambda stubs: stubs.session.CloseSilentSession,
            await self._caller.require_level(IF_SILENT_LEVEL, "if_silent", timeout),
            session_pb2.CloseSilentSessionRequest,
            session_id=session_id,
            actor=user_at_host(),
        )
        return answer.message.lease_count

    async def call_close(self, session_id: str, timeout: float | None, *, on_behalf: bool, actor: str = "") -> int:
        """A holder names no `actor`. That would make its close an operator's, which overrules the locks of blocks."""
        answer = await self._caller.mutate(
            lambda stubs: stubs.session.CloseSession,
            timeout,
            session_pb2.CloseSessionRequest,
            session_id=session_id,
            on_behalf=on_behalf,
            actor=actor,
        )
        return answer.message.lease_count

    async def get(self, session_id: str, *, stale: bool = False, timeout: float | None = None) -> SessionRecord:
        """Read one session, also for some time after it ended; raises `SessionNotFound`."""
        answer = await self._caller.read(
            lambda stubs: stubs.session.GetSession,
            timeout,
            session_pb2.GetSessionRequest,
            consistency=consistency(stale=stale),
            session_id=session_id,
        )
        return record_of(SessionRecord, answer.message.session)

    def list(
        self, *, holder: str = "", page_size: int = 0, stale: bool = False, timeout: float | None = None
    ) -> Listing[SessionRecord]:
        """List the active sessions, of one holder or of all. `timeout` is for each page."""
        return self._caller.listing(
            lambda stubs: stubs.session.ListSessions,
            timeout,
            lambda: self._caller.request(
                session_pb2.ListSessionsRequest, consistency=consistency(stale=stale), holder=holder
            ),
            lambda answer: records_of(SessionRecord, answer.message.sessions),
            page_size,
        )

    async def call_open(
        self, holder: str, ttl: Duration, timeout: float | None, *, replaces: str = "", ticket: str = ""
    ) -> Reply[session_pb2.OpenSessionResponse]:
        """As `open`, but return the response with its send times. All calls that replace one session open one."""
        return await self._caller.mutate(
            lambda stubs: stubs.session.OpenSession,
            timeout,
            session_pb2.OpenSessionRequest,
            request_id=replaces and f"after-{replaces}",
            holder=holder,
            ttl_ms=milliseconds(ttl, "ttl_ms"),
            resumes=bool(replaces),
            ticket=ticket,
        )

    async def call_renew(self, session_id: str, timeout: float | None) -> Reply[session_pb2.RenewSessionResponse]:
        """As `renew`, but return the response with its send times."""
        caller = self._caller
        request = caller.request(session_pb2.RenewSessionRequest, session_id=session_id)
        request.request_id = caller.world.new_request_id()
        return await caller.connection.call(
            lambda stubs: stubs.session.RenewSession,
            request,
            timeout_s=caller.within_s(timeout),
            mutates=True,
            renews=True,
        )


class Resources(Service):
    """The resources of one namespace."""

    async def get(self, resource: str, *, stale: bool = False, timeout: float | None = None) -> Resource:
        """Read one resource with its leases and holds; raises `ResourceNotFound`."""
        answer = await self._caller.read(
            lambda stubs: stubs.resource.GetResource,
            timeout,
            resource_pb2.GetResourceRequest,
            consistency=consistency(stale=stale),
            resource=resource,
        )
        return record_of(Resource, answer.message.resource)

    def list(
        self,
        *,
        states: Collection[ResourceState] = (),
        name_prefix: str = "",
        labels: Mapping[str, str] = NOTHING,
        search: str = "",
        page_size: int = 0,
        stale: bool = False,
        timeout: float | None = None,
    ) -> Listing[Resource]:
        """List the resources that match every filter given, the oldest first. `timeout` is for each page.

        `search`: only those with this text in their name, in a label (written `key=value`) or in the holder of an
        active lease, whatever its case. It raises `FeatureNotBuilt` at a node before version 0.3.
        """

        def resources_of(answer: Reply[resource_pb2.ListResourcesResponse]) -> tuple[Resource, ...]:
            page = answer.message
            if search and page.resources and not page.searched:  # the node ignored the field, and listed everything
                raise FeatureNotBuilt(f"node {page.header.node_id} cannot search; upgrade it to version 0.3")
            return records_of(Resource, page.resources)

        return self._caller.listing(
            lambda stubs: stubs.resource.ListResources,
            timeout,
            lambda: self._caller.request(
                resource_pb2.ListResourcesRequest,
                consistency=consistency(stale=stale),
                states=map(resource_state_value, states),
                name_prefix=name_prefix,
                labels=labels,
                search=search,
            ),
            resources_of,
            page_size,
        )

    async def hold(
        self,
        resource: str,
        *,
        reason: str,
        hold_id: str = "",
        duration: Duration | None = None,
        timeout: float | None = None,
    ) -> str:
        """Forbid a resource's cleanup until `unhold`. Returns `hold_id`, which the cluster chooses if it is empty.

        With `duration`, in seconds, the hold ends by itself, and the resource's grace follows. The same id and reason
        again can make it last longer, and never shorten it. Raises `ResourceNotFound`, `ResourceBeingCleaned`,
        `HoldConflict`, `QuotaExceeded`, `FeatureNotEnabled`.
        """
        duration_ms = 0 if duration is None else milliseconds(duration, "duration")
        if duration is not None and duration_ms <= 0:
            raise invalid("duration", f"is {duration!r}; give at least a millisecond, or None for a hold without end")
        answer = await self._caller.mutate(
            lambda stubs: stubs.resource.Hold,
            timeout,
            resource_pb2.HoldRequest,
            resource=resource,
            hold_id=hold_id,
            reason=reason,
            duration_ms=duration_ms,
        )
        placed = answer.message
        if duration_ms and not placed.timed:
            raise GarbageTruckError(
                f"hold {placed.hold_id} was placed without an end, because node {placed.header.node_id} is older than "
                "version 0.4; remove it when its time is over",
                metadata={"hold_id": placed.hold_id},
            )
        return placed.hold_id

    async def unhold(self, resource: str, hold_id: str, *, timeout: float | None = None) -> None:
        """Take a hold away; raises `ResourceNotFound`, `HoldNotFound`."""
        await self._caller.mutate(
            lambda stubs: stubs.resource.Unhold, timeout, resource_pb2.UnholdRequest, resource=resource, hold_id=hold_id
        )

    async def forget(
        self,
        resource: str,
        *,
        reason: str,
        generation: int = 0,
        force: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Stop tracking a resource, so that it is never cleaned. A leased one needs `force`, which ends its leases.

        `generation` 0 means the current one. Raises `ResourceNotFound`, `ResourceInUse`, `ResourceBeingCleaned`,
        `HoldConflict`.
        """
        await self._caller.mutate(
            lambda stubs: stubs.resource.Forget,
            timeout,
            resource_pb2.ForgetRequest,
            resource=resource,
            generation=generation,
            reason=reason,
            force=force,
            actor=user_at_host(),
        )

    async def explain(self, resource: str, *, stale: bool = False, timeout: float | None = None) -> Story:
        """Explain why a resource was, was not, or will be cleaned; raises `ResourceNotFound` if nothing is known."""
        answer = await self._caller.read(
            lambda stubs: stubs.resource.Explain,
            timeout,
            resource_pb2.ExplainRequest,
            consistency=consistency(stale=stale),
            resource=resource,
        )
        return record_of(Story, answer.message)

    async def bound_stories(self, age: Duration, *, timeout: float | None = None) -> None:
        """Forget what ended more than `age` seconds ago, in the whole cluster. `Truck.status` shows the setting."""
        await self._caller.mutate(
            lambda stubs: stubs.resource.BoundStories,
            timeout,
            resource_pb2.BoundStoriesRequest,
            age_ms=milliseconds(age, "age"),
        )


class Cleanups(Service):
    """The cleanups of one namespace, each keyed by the name of its resource."""

    async def get(self, resource: str, *, stale: bool = False, timeout: float | None = None) -> PendingCleanup:
        """Read the cleanup of one orphan.

        Raises `ResourceNotFound`, or `CleanupNotFound` if the resource has holders or no cleanup.
        """
        answer = await self._caller.read(
            lambda stubs: stubs.cleanup.GetCleanup,
            timeout,
            cleanup_pb2.GetCleanupRequest,
            consistency=consistency(stale=stale),
            resource=resource,
        )
        return record_of(PendingCleanup, answer.message.cleanup)

    def list(  # noqa: PLR0913  # one keyword for each filter
        self,
        *,
        states: Collection[ResourceState] = (),
        handler: str = "",
        name_prefix: str = "",
        error_contains: str = "",
        orphaned_for: Duration = 0,
        resource: str = "",
        target: str = "",
        outcomes: Collection[CleanupOutcome] = (),
        since: dt.datetime | None = None,
        until: dt.datetime | None = None,
        all_namespaces: bool = False,
        page_size: int = 0,
        stale: bool = False,
        timeout: float | None = None,
    ) -> Listing[PendingCleanup]:
        """List cleanups, the oldest resource first.

        `states`: any of ORPHANED, DUE, CLAIMED, DEAD_LETTER; empty means all but ORPHANED. `orphaned_for`: only those
        whose last lease ended at least this many seconds ago. `target`: only those whose target contains this text, or
        is a folder or prefix above it. `timeout` is for each page.

        CLEANED alone lists the record of deletions, the oldest first, between `since` and `until` (local time unless
        they have a zone). Old ones are forgotten: each `Page`, and `Truck.status`, says how far back it reaches.
        """
        return self._caller.listing(
            lambda stubs: stubs.cleanup.ListCleanups,
            timeout,
            lambda: self._caller.request(
                cleanup_pb2.ListCleanupsRequest,
                all_namespaces=all_namespaces,
                consistency=consistency(stale=stale),
                states=map(resource_state_value, states),
                handler=handler,
                name_prefix=name_prefix,
                error_contains=error_contains,
                orphaned_for_ms=milliseconds(orphaned_for, "orphaned_for_ms"),
                resource=resource,
                target=target,
                outcomes=map(cleanup_outcome_value, outcomes),
                since_wall_ms=_wall_ms(since),
                until_wall_ms=_wall_ms(until),
            ),
            lambda answer: records_of(PendingCleanup, answer.message.cleanups),
            page_size,
            reach=lambda response: (response.record_since_ms, response.record_since_wall_ms),
        )

    async def history(  # noqa: PLR0913  # one keyword for each filter
        self,
        resource: str = "",
        *,
        name_prefix: str = "",
        target: str = "",
        outcomes: Collection[HistoryOutcome] = (),
        causes: Collection[HistoryCause] = (),
        since: dt.datetime | None = None,
        until: dt.datetime | None = None,
        all_namespaces: bool = False,
        limit: int | None = None,
        page_token: str = "",
        timeout: float | None = None,
    ) -> History:
        """Search the storage's record of how cleanups ended, the latest first. The filters are those of `list`.

        It reads every match, or `limit` of them; `page_token` continues such a search. `timeout` is for each call.
        Raises `PreconditionFailed` without a storage, and `FeatureNotBuilt` at a node before version 0.3, or with
        `causes` before 0.4.
        """
        if limit is not None and limit < 1:
            raise invalid("limit", f"is {limit}; give at least 1, or None for every match")
        rows: list[HistoryRow] = []
        try:
            wanted = [history_pb2.HistoryOutcome.Value(f"HISTORY_OUTCOME_{each.upper()}") for each in outcomes]
        except ValueError as error:
            raise invalid("outcomes", f"is {outcomes!r}; give a list of HistoryOutcome") from error
        try:
            names = [HistoryCause(each).name.replace("UNKNOWN", "UNSPECIFIED") for each in causes]
        except ValueError as error:
            raise invalid("causes", f"is {causes!r}; give a list of HistoryCause") from error
        while True:
            try:
                answer = await self._caller.read(
                    lambda stubs: stubs.cleanup.ListHistory,
                    timeout,
                    history_pb2.ListHistoryRequest,
                    all_namespaces=all_namespaces,
                    resource=resource,
                    name_prefix=name_prefix,
                    target=target,
                    outcomes=wanted,
                    causes=[history_pb2.HistoryCause.Value(f"HISTORY_CAUSE_{name}") for name in names],
                    since_wall_ms=_wall_ms(since),
                    until_wall_ms=_wall_ms(until),
                    page_size=PAGE_ROWS_MAX if limit is None else min(PAGE_ROWS_MAX, limit - len(rows)),
                    page_token=page_token,
                )
            except FeatureNotBuilt as error:
                raise FeatureNotBuilt("the node has no history; upgrade it to version 0.3, or ask another") from error
            if names and not answer.message.with_causes:
                raise FeatureNotBuilt("the node cannot search by cause; upgrade it to version 0.4, or ask another")
            page = record_of(History, answer.message)
            rows += page.rows
            if not (page_token := page.next_page_token) or len(rows) == limit:
                return replace(page, rows=tuple(rows))

    def preview(
        self,
        *,
        within: Duration,
        labels: Mapping[str, str] | None = None,
        with_timers: bool = True,
        page_size: int = 0,
        stale: bool = False,
        timeout: float | None = None,
    ) -> Listing[PendingCleanup]:
        """List what is being cleaned, or would be `within` seconds if nothing changed, the oldest resource first.

        `blocked_by` names an obstacle that lasts longer than that. `with_timers` includes what is still leased, if its
        timer or ticket ends in time. A node before version 0.4 lists none of those, which is logged, and `labels`
        raises `FeatureNotBuilt` there. `timeout` is for each page.
        """

        def cleanups_of(answer: Reply[cleanup_pb2.PreviewResponse]) -> tuple[PendingCleanup, ...]:
            page = answer.message
            if labels and not all(each.HasField("expected_end") for each in page.cleanups):
                raise FeatureNotBuilt(f"node {page.header.node_id} cannot preview by label; upgrade it to version 0.4")
            if with_timers and not page.with_timers and not page.next_page_token:
                logger.warning("node %s is older than version 0.4, so its preview lacks timers", page.header.node_id)
            return records_of(PendingCleanup, page.cleanups)

        return self._caller.listing(
            lambda stubs: stubs.cleanup.Preview,
            timeout,
            lambda: self._caller.request(
                cleanup_pb2.PreviewRequest,
                consistency=consistency(stale=stale),
                within_ms=milliseconds(within, "within_ms"),
                with_timers=with_timers,
                labels=dict(labels or {}),
            ),
            cleanups_of,
            page_size,
        )

    async def retry(
        self, resource: str, *, actor: str = "", retarget: bool = False, timeout: float | None = None
    ) -> None:
        """Make a dead letter due again and reset its attempts; raises `ResourceNotFound`, `NotDeadLetter`.

        `retarget`: clean its `new_target` instead, if it has one; whatever lies at the old target stays. That also
        raises `TargetInUse`, `TargetOverlaps`, `ResourceBeingCleaned` and `ResourceChanged`.
        """
        if retarget:
            seen = [await self.get(resource, timeout=timeout)]
            (error,) = await self.settle_many(
                seen, Verdict.RETRY, reason="", actor=actor, retarget=True, timeout=timeout
            )
            if error is not None:
                raise error
            return
        await self._caller.mutate(
            lambda stubs: stubs.cleanup.Retry, timeout, cleanup_pb2.RetryRequest, resource=resource, actor=actor
        )

    async def discard(self, resource: str, *, reason: str = "", actor: str = "", timeout: float | None = None) -> None:
        """Abandon a dead letter and forget its resource; raises `ResourceNotFound`, `NotDeadLetter`."""
        await self._caller.mutate(
            lambda stubs: stubs.cleanup.Discard,
            timeout,
            cleanup_pb2.DiscardRequest,
            resource=resource,
            reason=reason,
            actor=actor,
        )

    async def settle(
        self,
        resource: str,
        verdict: Verdict,
        *,
        reason: str,
        actor: str,
        generation: int = 0,
        timeout: float | None = None,
    ) -> bool:
        """Apply an operator's verdict to a cleanup that is due, claimed or a dead letter. No handler runs.

        Returns whether the verdict waits: while an attempt may still take effect, DONE and ABANDONED apply only after
        the claim's deadline. `generation` 0 means the current one. Raises `ResourceNotFound`, `ResourceChanged`,
        `ResourceInUse`, `HoldConflict`, and `NotDeadLetter` (during the grace, or for RETRY of anything else).
        """
        answer = await self._caller.mutate(
            lambda stubs: stubs.cleanup.Settle,
            timeout,
            cleanup_pb2.SettleRequest,
            resource=resource,
            verdict=verdict_value(verdict),
            reason=reason,
            actor=actor,
            generation=generation,
        )
        return answer.message.waits

    async def now(
        self, resource: str, *, reason: str, actor: str = "", generation: int = 0, timeout: float | None = None
    ) -> None:
        """End the grace of an orphan; for many, use `settle_many` with `Verdict.NOW`.

        Holds, pauses, brakes and circuit breakers still count. Raises `ResourceNotFound`, `ResourceChanged`,
        `ResourceInUse`, `NotInGrace`.
        """
        actor = actor or user_at_host()
        await self.settle(resource, Verdict.NOW, reason=reason, actor=actor, generation=generation, timeout=timeout)

    async def settle_many(
        self,
        cleanups: Sequence[PendingCleanup],
        verdict: Verdict,
        *,
        reason: str,
        actor: str,
        retarget: bool = False,
        timeout: float | None = None,
    ) -> Sequence[GarbageTruckError | None]:
        """Apply one verdict to up to a thousand cleanups. A cleanup that changed since it was listed is left alone.

        `retarget` goes with RETRY, as for `retry`. Returns an error, or None, for each.
        """
        answer = await self._caller.mutate(
            lambda stubs: stubs.cleanup.BatchSettle,
            timeout,
            cleanup_pb2.BatchSettleRequest,
            verdict=verdict_value(verdict),
            reason=reason,
            actor=actor,
            items=[
                cleanup_pb2.SettleItem(
                    resource=each.resource,
                    generation=each.generation,
                    revision=each.revision,
                    new_target=each.new_target if retarget else "",
                )
                for each in cleanups
            ],
        )
        refused = item_errors(answer)
        return [refused.get(position) for position in range(len(cleanups))]

    async def pause(self, *, all_namespaces: bool = False, reason: str = "", timeout: float | None = None) -> None:
        """Stop new claims, in this namespace or in the whole cluster. Running attempts continue."""
        await self._caller.mutate(
            lambda stubs: stubs.cleanup.Pause,
            timeout,
            cleanup_pb2.PauseRequest,
            all_namespaces=all_namespaces,
            reason=reason,
        )

    async def resume(
        self,
        *,
        all_namespaces: bool = False,
        release_brake: bool = False,
        end_wait: bool = False,
        reason: str = "",
        timeout: float | None = None,
    ) -> None:
        """Allow claims again; raises `NotPaused`.

        `release_brake` also approves the cleanups that a brake holds back: it releases this namespace's brake, or with
        `all_namespaces` the fleet's. `end_wait` only ends the wait after a restore, here or in all namespaces.
        """
        if end_wait:  # an older node would lift a pause instead
            timeout = await self._caller.require_level(END_WAIT_LEVEL, "end_wait", timeout)
        await self._caller.mutate(
            lambda stubs: stubs.cleanup.Resume,
            timeout,
            cleanup_pb2.ResumeRequest,
            all_namespaces=all_namespaces,
            release_brake=release_brake,
            end_wait=end_wait,
            reason=reason,
        )

    async def close_breaker(self, handler: str, *, reason: str = "", timeout: float | None = None) -> None:
        """Close a handler's circuit breaker in the whole cluster; raises `NotPaused`."""
        await self._caller.mutate(
            lambda stubs: stubs.cleanup.CloseBreaker,
            timeout,
            cleanup_pb2.CloseBreakerRequest,
            handler=handler,
            reason=reason,
        )

    async def accept_stores(self, *handlers: str, timeout: float | None = None) -> tuple[AcceptedStores, ...]:
        """Let these handlers clean where they lead now, because their things have moved. Raises `StoresDiffer`."""
        answer = await self._caller.mutate(
            lambda stubs: stubs.cleanup.AcceptStores, timeout, cleanup_pb2.AcceptStoresRequest, handlers=handlers
        )
        return records_of(AcceptedStores, answer.message.handlers)

    async def set_fleet_brake(
        self,
        *,
        enabled: bool | None = None,
        holders_min: int | None = None,
        share: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """Change the given settings of the fleet's brake. Returns its revision."""
        answer = await self._caller.mutate(
            lambda stubs: stubs.cleanup.SetFleetBrake,
            timeout,
            cleanup_pb2.SetFleetBrakeRequest,
            enabled=enabled,
            holders_min=holders_min,
            share=share,
        )
        return answer.message.revision


def _wall_ms(moment: dt.datetime | None) -> int:
    return 0 if moment is None else max(1, milliseconds(moment.timestamp(), "since"))


class Namespaces(Service):
    """The namespaces of the cluster."""

    async def get(self, name: str = "", *, stale: bool = False, timeout: float | None = None) -> Namespace:
        """Read one namespace; raises `NamespaceNotFound`. Empty: the one that this truck is in."""
        answer = await self._caller.read(
            lambda stubs: stubs.namespace.Get,
            timeout,
            namespace_pb2.NamespaceServiceGetRequest,
            namespace=name,
            consistency=consistency(stale=stale),
        )
        return record_of(Namespace, answer.message.namespace)

    def list(self, *, page_size: int = 0, stale: bool = False, timeout: float | None = None) -> Listing[Namespace]:
        """List all namespaces, ordered by name. `timeout` is for each page."""
        return self._caller.listing(
            lambda stubs: stubs.namespace.List,
            timeout,
            lambda: self._caller.request(
                namespace_pb2.NamespaceServiceListRequest, consistency=consistency(stale=stale)
            ),
            lambda answer: records_of(Namespace, answer.message.namespaces),
            page_size,
        )

    async def set(
        self,
        name: str = "",
        *,
        limits: Limits | None = None,
        cleanup: CleanupSettings | None = None,
        brake: Brake | None = None,
        revision: int = 0,
        timeout: float | None = None,
    ) -> int:
        """Change the given settings, and create the namespace if it does not exist. Returns its revision.

        `revision`: only if the namespace has this one, else `NamespaceChanged`; 0 = whichever it has. Raises
        `InvalidArgument`.
        """
        for setting, level in SETTING_LEVELS.items():
            if getattr(cleanup, setting, None) is not None:  # an older node would ignore it
                timeout = await self._caller.require_level(level, setting, timeout)
        answer = await self._caller.mutate(
            lambda stubs: stubs.namespace.Set,
            timeout,
            namespace_pb2.NamespaceServiceSetRequest,
            namespace=name,
            limits=build_message("limits", namespace_pb2.NamespaceLimits, **asdict(limits)) if limits else None,
            cleanup=build_message("cleanup", namespace_pb2.CleanupSettings, **asdict(cleanup)) if cleanup else None,
            brake=build_message("brake", namespace_pb2.Brake, **asdict(brake)) if brake else None,
            revision=revision,
        )
        return answer.message.revision

    async def delete(self, name: str, *, timeout: float | None = None) -> None:
        """Remove a namespace without resources and sessions. Raises `NamespaceNotFound`, `NamespaceNotEmpty`."""
        await self._caller.mutate(
            lambda stubs: stubs.namespace.Delete, timeout, namespace_pb2.NamespaceServiceDeleteRequest, namespace=name
        )

    async def set_limits(
        self,
        *,
        namespaces_max: int | None = None,
        leases_per_resource_max: int | None = None,
        holds_per_resource_max: int | None = None,
        history_mib_max: int | None = None,
        keeps_mib_max: int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Change the given limits of the whole cluster. `Truck.status` shows them in `bounds`.

        Lowering `keeps_mib_max` forgets the oldest keeps, and 0 forgets all.
        """
        await self._caller.mutate(
            lambda stubs: stubs.cluster.SetLimits,
            timeout,
            cluster_pb2.SetLimitsRequest,
            namespaces_max=namespaces_max,
            leases_per_resource_max=leases_per_resource_max,
            holds_per_resource_max=holds_per_resource_max,
            history_mib_max=history_mib_max,
            keeps_mib_max=keeps_mib_max,
        )


class Access(Service):
    """The grants of the answering node."""

    async def who(self, *, timeout: float | None = None) -> Identity:
        """Show this client's grant. Raises `Unauthenticated`."""
        answer = await self._caller.read(lambda stubs: stubs.access.WhoAmI, timeout, access_pb2.WhoAmIRequest)
        return record_of(Identity, answer.message)

    async def check(self, content: bytes, *, timeout: float | None = None) -> GrantsCheck:
        """Say what a grants file with this content would do. Changes nothing. Raises `InvalidArgument`."""
        answer = await self._caller.read(
            lambda stubs: stubs.access.CheckGrants, timeout, access_pb2.CheckGrantsRequest, content=content
        )
        return record_of(GrantsCheck, answer.message)
