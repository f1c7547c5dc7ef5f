"""The calls behind `truck.sessions`, `truck.resources`, `truck.cleanups`, `truck.namespaces` and `truck.access`.

These classes keep no state. Besides the errors that each method lists, any call can raise `Unavailable`,
`InvalidArgument`, `PermissionDenied` or `Unauthenticated`. A change that times out can raise `OutcomeUnknown`, and a
read `DeadlineExceeded`.
"""

import datetime as dt
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, replace

from garbagetruck.base.forecasts import PERIOD_MS, UNKNOWN, Change, Forecast
from garbagetruck.base.references import PlacePreview
from garbagetruck.client.connection.caller import Listing, Service, build_message, hide_attributes, to_read_consistency
from garbagetruck.client.connection.connection import Reply, parse_batch_item_errors
from garbagetruck.client.errors import FieldViolation, GarbageTruckError, InvalidArgument, invalid
from garbagetruck.client.records.history import History, HistoryCause, HistoryOutcome, HistoryRow
from garbagetruck.client.records.leases import (
    NOTHING,
    CleanupOutcome,
    Duration,
    PendingCleanup,
    Resource,
    ResourceState,
    SessionRecord,
    Verdict,
)
from garbagetruck.client.records.overview import (
    AcceptedStores,
    Brake,
    CleanupSettings,
    GrantsCheck,
    Identity,
    Limits,
    Namespace,
)
from garbagetruck.client.records.places import PlaceApproval
from garbagetruck.client.records.story import Story
from garbagetruck.client.records.translate import (
    cleanup_outcome_to_proto,
    record_from_message,
    records_from_messages,
    resource_state_to_proto,
    to_milliseconds,
    verdict_to_proto,
)
from garbagetruck.client.world import user_at_host
from garbagetruck.v1 import access_pb2, cleanup_pb2, cluster_pb2, history_pb2, namespace_pb2, resource_pb2, session_pb2

PAGE_ROWS_MAX = 1_000


@hide_attributes("call_open", "call_renew")
class Sessions(Service):
    """The low-level calls for the sessions of one namespace, available as `truck.sessions`.

    For a session that renews itself, use `Truck.session`.
    """

    async def open(self, *, holder: str, ttl: Duration, timeout: float | None = None) -> SessionRecord:
        """Open a session that you must renew yourself. For a session that renews itself, use `Truck.session`.

        Args:
            holder: The name of the holder of the session and of its leases.
            ttl: How long the session lasts without a renewal.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Returns:
            The cluster's record of the new session.

        Raises:
            InvalidArgument: The holder's name or the TTL is invalid.
            QuotaExceeded: A limit of the namespace has been reached.
            NamespaceNotFound: The namespace does not exist.
            Unavailable: The cluster did not answer in time, and nothing was changed.
            OutcomeUnknown: The request was sent but not answered in time, so it may have been applied.
        """
        answer = await self.call_open(holder, ttl, timeout)
        return record_from_message(SessionRecord, answer.message.session)

    async def renew(self, session_id: str, *, timeout: float | None = None) -> float:
        """Renew a session, and with it all its leases.

        Args:
            session_id: The session's id.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Returns:
            The session's TTL, in seconds.

        Raises:
            SessionEnded: The session has ended.
            SessionNotFound: The cluster does not know the session.
        """
        answer = await self.call_renew(session_id, timeout)
        return answer.message.remaining_ms / 1_000

    async def close(
        self, session_id: str, *, on_behalf: bool = True, if_silent: bool = False, timeout: float | None = None
    ) -> int:
        """Close a session and release its leases. Closing a session twice is not an error.

        Args:
            session_id: The session's id.
            on_behalf: Whether the cleanups wait until the session would have expired. Pass False if you are the holder.
            if_silent: Close the session only if its holder is silent, to end the cluster's wait for that holder. Files
                that are locked stay protected. This cannot be combined with `on_behalf=False`.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Returns:
            The number of leases that the session had, or 0 if it was already closed.

        Raises:
            SessionEnded: The session had already expired.
            SessionNotFound: The cluster does not know the session.
            PreconditionFailed: `if_silent` was given, but the holder may be connected. The reason is
                `SESSION_NOT_SILENT`.
        """
        if if_silent:
            if not on_behalf:
                problem = (
                    "cannot be combined with on_behalf=False, which says that the holder itself is calling, and so"
                    " cannot be silent; omit one of the two arguments"
                )
                raise InvalidArgument(f"if_silent: {problem}", violations=(FieldViolation("if_silent", problem),))
            return await self._close_if_silent(session_id, timeout)
        actor = user_at_host() if on_behalf else ""
        return await self.call_close(session_id, timeout, on_behalf=on_behalf, actor=actor)

    async def _close_if_silent(self, session_id: str, timeout: float | None) -> int:
        answer = await self._caller.mutate(
            lambda stubs: stubs.session.CloseSilentSession,
            timeout,
            session_pb2.CloseSilentSessionRequest,
            session_id=session_id,
            actor=user_at_host(),
        )
        return answer.message.lease_count

    async def call_close(self, session_id: str, timeout: float | None, *, on_behalf: bool, actor: str = "") -> int:
        """Send the close request, and return the number of leases that the session had. For internal use.

        A holder that closes its own session must not pass `actor`. Otherwise the cluster would treat the close as an
        operator's action, and would delete even files that open `with` blocks have locked.
        """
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
        """Read a session. A session can still be read for some time after it has ended.

        Args:
            session_id: The session's id.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            SessionNotFound: There is no such session, or it ended too long ago.
        """
        answer = await self._caller.read(
            lambda stubs: stubs.session.GetSession,
            timeout,
            session_pb2.GetSessionRequest,
            consistency=to_read_consistency(stale=stale),
            session_id=session_id,
        )
        return record_from_message(SessionRecord, answer.message.session)

    def list(
        self, *, holder: str = "", page_size: int = 0, stale: bool = False, timeout: float | None = None
    ) -> Listing[SessionRecord]:
        """List the active sessions.

        Args:
            holder: Only the sessions of this holder.
            page_size: The maximum number of items on a page, up to 1,000. 0 means 100.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout for each page, in seconds. None uses the client's default.
        """
        return self._caller.build_listing(
            lambda stubs: stubs.session.ListSessions,
            timeout,
            lambda: self._caller.build_request(
                session_pb2.ListSessionsRequest, consistency=to_read_consistency(stale=stale), holder=holder
            ),
            lambda answer: records_from_messages(SessionRecord, answer.message.sessions),
            page_size,
        )

    async def call_open(
        self, holder: str, ttl: Duration, timeout: float | None, *, replaces: str = "", ticket: str = ""
    ) -> Reply[session_pb2.OpenSessionResponse]:
        """Open a session, and return the raw response with the times at which the request was sent. For internal use.

        `replaces` is the id of an ended session that the new one replaces. The request id is derived from `replaces`,
        so that repeating this call does not open a second replacement.
        """
        request_id = f"after-{replaces}" if replaces else ""
        return await self._caller.mutate(
            lambda stubs: stubs.session.OpenSession,
            timeout,
            session_pb2.OpenSessionRequest,
            request_id=request_id,
            holder=holder,
            ttl_ms=to_milliseconds(ttl, "ttl_ms"),
            resumes=bool(replaces),
            ticket=ticket,
        )

    async def call_renew(self, session_id: str, timeout: float | None) -> Reply[session_pb2.RenewSessionResponse]:
        """Renew a session, and return the raw response with its send times. For internal use."""
        caller = self._caller
        request = caller.build_request(session_pb2.RenewSessionRequest, session_id=session_id)
        request.request_id = caller.world.new_request_id()
        return await caller.connection.call(
            lambda stubs: stubs.session.RenewSession,
            request,
            timeout_s=caller.resolve_timeout_s(timeout),
            mutates=True,
            renews=True,
        )


class Resources(Service):
    """The calls for the resources of one namespace, available as `truck.resources`."""

    async def get(self, resource: str, *, stale: bool = False, timeout: float | None = None) -> Resource:
        """Read a resource, including its leases and holds.

        Args:
            resource: The name of the resource.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            ResourceNotFound: There is no such resource.
        """
        answer = await self._caller.read(
            lambda stubs: stubs.resource.GetResource,
            timeout,
            resource_pb2.GetResourceRequest,
            consistency=to_read_consistency(stale=stale),
            resource=resource,
        )
        return record_from_message(Resource, answer.message.resource)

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
        """List the resources that match all the given filters, the oldest first. Cleaned resources are not listed.

        Args:
            states: Only resources in one of these states.
            name_prefix: Only resources whose name starts with this text.
            labels: Only resources that have all these labels.
            search: Only resources that contain this text in their name, in a label (written `key=value`), or in the
                holder of an active lease. Case is ignored.
            page_size: The maximum number of items on a page, up to 1,000. 0 means 100.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout for each page, in seconds. None uses the client's default.
        """
        return self._caller.build_listing(
            lambda stubs: stubs.resource.ListResources,
            timeout,
            lambda: self._caller.build_request(
                resource_pb2.ListResourcesRequest,
                consistency=to_read_consistency(stale=stale),
                states=map(resource_state_to_proto, states),
                name_prefix=name_prefix,
                labels=labels,
                search=search,
            ),
            lambda answer: records_from_messages(Resource, answer.message.resources),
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
        """Place a hold on a resource, which prevents its cleanup even if it has no leases.

        Placing a hold again with the same id and reason can extend the hold, but never shortens it.

        Args:
            resource: The name of the resource.
            reason: Why the resource must not be cleaned.
            hold_id: The id of the hold. If it is empty, the cluster generates one.
            duration: How long the hold lasts. The resource's grace starts afterwards. None means until `unhold`.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Returns:
            The id of the hold, which `unhold` takes.

        Raises:
            ResourceNotFound: There is no such resource. If it was kept, it needs no hold, and the error's `metadata`
                has the key "kept".
            ResourceBeingCleaned: The resource's cleanup has already started.
            HoldConflict: The resource has a hold with this id and a different reason.
            QuotaExceeded: The resource has too many holds.
        """
        duration_ms = 0 if duration is None else to_milliseconds(duration, "duration")
        if duration is not None and duration_ms <= 0:
            raise invalid("duration", f"is {duration!r}; give at least a millisecond, or None for an indefinite hold")
        answer = await self._caller.mutate(
            lambda stubs: stubs.resource.Hold,
            timeout,
            resource_pb2.HoldRequest,
            resource=resource,
            hold_id=hold_id,
            reason=reason,
            duration_ms=duration_ms,
        )
        return answer.message.hold_id

    async def unhold(self, resource: str, hold_id: str, *, timeout: float | None = None) -> None:
        """Remove a hold from a resource.

        Args:
            resource: The name of the resource.
            hold_id: The id that `hold` returned.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            ResourceNotFound: There is no such resource.
            HoldNotFound: The resource has no hold with this id.
        """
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
        """Remove a resource from the cluster's records without running its cleanup.

        Args:
            resource: The name of the resource.
            reason: Why the resource is forgotten, for the audit trail.
            generation: Forget only this generation of the resource. 0 means the current one.
            force: Forget the resource even if it has leases, which ends them.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            ResourceNotFound: There is no such resource.
            ResourceInUse: The resource has leases, and `force` is False.
            ResourceBeingCleaned: The resource's cleanup has already started.
            HoldConflict: The resource has a hold.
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
        """Explain why a resource was cleaned, will be cleaned, or is not being cleaned.

        Args:
            resource: The name of the resource. If no resource has that name, it may also be the absolute path or the
                URL of a thing that is tracked, was cleaned or is kept. `Story.owner` then names its resource.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Returns:
            The resource's state, what blocks its cleanup, and its recent events.

        Raises:
            ResourceNotFound: The cluster has no record of this name.
        """
        answer = await self._caller.read(
            lambda stubs: stubs.resource.Explain,
            timeout,
            resource_pb2.ExplainRequest,
            consistency=to_read_consistency(stale=stale),
            resource=resource,
        )
        return record_from_message(Story, answer.message)

    async def bound_stories(self, age: Duration, *, timeout: float | None = None) -> None:
        """Set how long the whole cluster remembers cleaned resources, ended leases and sessions, and failures.

        `Truck.status` shows the setting as `bounds.stories_ms_max`.

        Args:
            age: The retention time, from a minute to ten years.
            timeout: The timeout in seconds, retries included. None uses the client's default.
        """
        await self._caller.mutate(
            lambda stubs: stubs.resource.BoundStories,
            timeout,
            resource_pb2.BoundStoriesRequest,
            age_ms=to_milliseconds(age, "age"),
        )


class Cleanups(Service):
    """The calls for the cleanups of one namespace, available as `truck.cleanups`.

    A cleanup has no id of its own. It is identified by the name of its resource.
    """

    async def get(self, resource: str, *, stale: bool = False, timeout: float | None = None) -> PendingCleanup:
        """Read the cleanup of a resource whose last lease has ended.

        Args:
            resource: The name of the resource.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            ResourceNotFound: There is no such resource.
            CleanupNotFound: The resource still has leases, or has no cleanup.
        """
        answer = await self._caller.read(
            lambda stubs: stubs.cleanup.GetCleanup,
            timeout,
            cleanup_pb2.GetCleanupRequest,
            consistency=to_read_consistency(stale=stale),
            resource=resource,
        )
        return record_from_message(PendingCleanup, answer.message.cleanup)

    def list(  # noqa: PLR0913  # Each filter is a keyword argument.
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
        """List the cleanups that match all the given filters, in the order in which their resources were created.

        With `states=[ResourceState.CLEANED]`, this lists the recently finished cleanups instead, the oldest first. The
        cluster forgets old ones. Each `Page`, and `Truck.status`, shows how far back its record reaches.

        Args:
            states: Any of ORPHANED, DUE, CLAIMED and DEAD_LETTER, or CLEANED by itself. Empty means DUE, CLAIMED and
                DEAD_LETTER.
            handler: Only cleanups of this handler.
            name_prefix: Only cleanups of resources whose name starts with this text.
            error_contains: Only cleanups whose last error contains this text. Case is ignored.
            orphaned_for: Only cleanups of resources whose last lease ended at least this long ago.
            resource: Only cleanups of the resource with this name.
            target: Only cleanups whose target contains this text, or is a folder or prefix above it.
            outcomes: Only cleanups with one of these outcomes.
            since: With CLEANED, only cleanups that finished at or after this time. A naive datetime is local time.
            until: With CLEANED, only cleanups that finished at or before this time. A naive datetime is local time.
            all_namespaces: List the cleanups of all namespaces.
            page_size: The maximum number of items on a page, up to 1,000. 0 means 100.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout for each page, in seconds. None uses the client's default.
        """
        return self._caller.build_listing(
            lambda stubs: stubs.cleanup.ListCleanups,
            timeout,
            lambda: self._caller.build_request(
                cleanup_pb2.ListCleanupsRequest,
                all_namespaces=all_namespaces,
                consistency=to_read_consistency(stale=stale),
                states=map(resource_state_to_proto, states),
                handler=handler,
                name_prefix=name_prefix,
                error_contains=error_contains,
                orphaned_for_ms=to_milliseconds(orphaned_for, "orphaned_for_ms"),
                resource=resource,
                target=target,
                outcomes=map(cleanup_outcome_to_proto, outcomes),
                since_wall_ms=_to_wall_ms(since),
                until_wall_ms=_to_wall_ms(until),
            ),
            lambda answer: records_from_messages(PendingCleanup, answer.message.cleanups),
            page_size,
            reach=lambda response: (response.record_since_ms, response.record_since_wall_ms),
        )

    async def history(  # noqa: PLR0913  # Each filter is a keyword argument.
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
        """Search the history of finished cleanups in the backup storage, the latest first.

        Args:
            resource: Only cleanups of the resource with this name.
            name_prefix: Only cleanups of resources whose name starts with this text.
            target: Only cleanups whose target contains this text, or is a folder or prefix above it.
            outcomes: Only cleanups with one of these outcomes.
            causes: Only cleanups with one of these causes.
            since: Only cleanups that ended at or after this time. A naive datetime is local time.
            until: Only cleanups that ended at or before this time. A naive datetime is local time.
            all_namespaces: Search all namespaces.
            limit: The maximum number of rows to return. None returns all matches.
            page_token: The `next_page_token` of an earlier result, to continue that search.
            timeout: The timeout for each request, in seconds. None uses the client's default.

        Returns:
            The matching rows, and the period that the history covers.

        Raises:
            PreconditionFailed: The node has no storage, or the storage refused the request.
        """
        if limit is not None and limit < 1:
            raise invalid("limit", f"is {limit}; give at least 1, or None for every match")
        rows: list[HistoryRow] = []
        try:
            outcome_values = [history_pb2.HistoryOutcome.Value(f"HISTORY_OUTCOME_{each.upper()}") for each in outcomes]
        except ValueError as error:
            raise invalid("outcomes", f"is {outcomes!r}; give a list of HistoryOutcome") from error
        try:
            names = [HistoryCause(each).name.replace("UNKNOWN", "UNSPECIFIED") for each in causes]
        except ValueError as error:
            raise invalid("causes", f"is {causes!r}; give a list of HistoryCause") from error
        while True:
            page_size = PAGE_ROWS_MAX if limit is None else min(PAGE_ROWS_MAX, limit - len(rows))
            answer = await self._caller.read(
                lambda stubs: stubs.cleanup.ListHistory,
                timeout,
                history_pb2.ListHistoryRequest,
                all_namespaces=all_namespaces,
                resource=resource,
                name_prefix=name_prefix,
                target=target,
                outcomes=outcome_values,
                causes=[history_pb2.HistoryCause.Value(f"HISTORY_CAUSE_{name}") for name in names],
                since_wall_ms=_to_wall_ms(since),
                until_wall_ms=_to_wall_ms(until),
                page_size=page_size,
                page_token=page_token,
            )
            page = record_from_message(History, answer.message)
            rows += page.rows
            page_token = page.next_page_token
            if not page_token or len(rows) == limit:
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
        """List the cleanups that are running, are dead letters, or would start soon if nothing changed.

        The oldest resource comes first. If something blocks a cleanup for longer than `within`, its `blocked_by` is
        set. A file in its undo window has no resource yet: the first page's `places` counts such files.

        Args:
            within: How far to look ahead.
            labels: Only cleanups of resources that have all these labels.
            with_timers: Include resources that are still leased, if their timer or ticket runs out in time.
            page_size: The maximum number of items on a page, up to 1,000. 0 means 100.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout for each page, in seconds. None uses the client's default.
        """
        return self._caller.build_listing(
            lambda stubs: stubs.cleanup.Preview,
            timeout,
            lambda: self._caller.build_request(
                cleanup_pb2.PreviewRequest,
                consistency=to_read_consistency(stale=stale),
                within_ms=to_milliseconds(within, "within_ms"),
                with_timers=with_timers,
                labels=dict(labels or {}),
            ),
            lambda answer: records_from_messages(PendingCleanup, answer.message.cleanups),
            page_size,
            places=lambda page: records_from_messages(PlacePreview, page.places),
        )

    async def forecast(self, change: Change, *, timeout: float | None = None) -> Forecast:
        """Say what will be deleted within the hour if an operator makes a change. The call itself changes nothing.

        Args:
            change: What the operator is about to do.
            timeout: The timeout in seconds, retries included. None uses the client's default.
        """
        fields = asdict(change)
        everywhere = fields.pop("all_namespaces")
        fields["verdict"] = f"VERDICT_{change.verdict.upper() or 'UNSPECIFIED'}"
        answer = await self._caller.read(
            lambda stubs: stubs.cleanup.Preview,
            timeout,
            cleanup_pb2.PreviewRequest,
            within_ms=PERIOD_MS,
            change=cleanup_pb2.Change(**fields),
            all_namespaces=everywhere,
        )
        if not answer.message.HasField("forecast"):
            return UNKNOWN
        return record_from_message(Forecast, answer.message.forecast)

    async def retry(
        self, resource: str, *, actor: str = "", retarget: bool = False, timeout: float | None = None
    ) -> None:
        """Retry a dead letter: make its cleanup due again, and reset its count of attempts.

        Args:
            resource: The name of the resource.
            actor: The operator's name, for the audit trail.
            retarget: Clean the cleanup's `new_target` instead, if it has one. The old target is not deleted.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            ResourceNotFound: There is no such resource.
            NotDeadLetter: The cleanup is not a dead letter.
            TargetInUse: With `retarget`, another resource owns the new target.
            TargetOverlaps: With `retarget`, the new target overlaps the target of another resource.
            ResourceBeingCleaned: With `retarget`, an attempt may still be running.
            ResourceChanged: With `retarget`, the cleanup changed during this call.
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
        """Give up on a dead letter. The cluster forgets the resource, and does not delete its target.

        Args:
            resource: The name of the resource.
            reason: Why the cleanup is discarded, for the audit trail.
            actor: The operator's name, for the audit trail.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            ResourceNotFound: There is no such resource.
            NotDeadLetter: The cleanup is not a dead letter.
            HoldConflict: The resource has a hold.
        """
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
        """Apply an operator's decision to a cleanup that is due, claimed or a dead letter. This call runs no handler.

        `Verdict.NOW` also applies during the grace.

        Args:
            resource: The name of the resource.
            verdict: The decision.
            reason: Why, for the audit trail.
            actor: The operator's name, for the audit trail.
            generation: Apply the decision only to this generation of the resource. 0 means the current one.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Returns:
            True if the decision is delayed. While an attempt may still be running, DONE and ABANDONED take effect only
            after the claim's deadline.

        Raises:
            ResourceNotFound: There is no such resource.
            ResourceChanged: The resource is in another generation.
            ResourceInUse: The resource has leases.
            HoldConflict: The resource has a hold.
            NotDeadLetter: The cleanup's state does not allow this decision, for example during the grace.
        """
        answer = await self._caller.mutate(
            lambda stubs: stubs.cleanup.Settle,
            timeout,
            cleanup_pb2.SettleRequest,
            resource=resource,
            verdict=verdict_to_proto(verdict),
            reason=reason,
            actor=actor,
            generation=generation,
        )
        return answer.message.waits

    async def now(
        self, resource: str, *, reason: str, actor: str = "", generation: int = 0, timeout: float | None = None
    ) -> None:
        """End the grace of an orphan, so that its cleanup can start now. The cleanup bypasses any trash.

        Holds, pauses, brakes and circuit breakers still apply. For many resources, use `settle_many` with
        `Verdict.NOW`.

        Args:
            resource: The name of the resource.
            reason: Why, for the audit trail.
            actor: The operator's name, for the audit trail. The default is `user@host`.
            generation: End the grace only of this generation of the resource. 0 means the current one.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            ResourceNotFound: There is no such resource.
            ResourceChanged: The resource is in another generation.
            ResourceInUse: The resource has leases.
            NotInGrace: The resource has no cleanup, or no grace that could be ended.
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
        """Apply one decision to many cleanups. A cleanup that has changed since it was read is refused.

        Args:
            cleanups: Up to 1,000 cleanups, as returned by `list` or `get`.
            verdict: The decision.
            reason: Why, for the audit trail.
            actor: The operator's name, for the audit trail.
            retarget: With `Verdict.RETRY`, clean each cleanup's `new_target` instead, if it has one.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Returns:
            For each cleanup, in order, None or the error that `settle` would have raised.
        """
        answer = await self._caller.mutate(
            lambda stubs: stubs.cleanup.BatchSettle,
            timeout,
            cleanup_pb2.BatchSettleRequest,
            verdict=verdict_to_proto(verdict),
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
        refused = parse_batch_item_errors(answer)
        return [refused.get(position) for position in range(len(cleanups))]

    async def pause(self, *, all_namespaces: bool = False, reason: str = "", timeout: float | None = None) -> None:
        """Pause cleanups, so that no new attempts start. Running attempts continue.

        Args:
            all_namespaces: Pause the whole cluster instead of only this namespace.
            reason: Why cleanups are paused.
            timeout: The timeout in seconds, retries included. None uses the client's default.
        """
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
        """Resume cleanups after a pause.

        Args:
            all_namespaces: Apply to the whole cluster instead of only this namespace. Namespaces that were paused
                individually stay paused.
            release_brake: Also release the namespace's brake, or with `all_namespaces` the cluster-wide brake. This
                approves the deletions that the brake holds back.
            end_wait: Instead of lifting a pause, end the waiting period that follows a restore.
            reason: Why, for the audit trail.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            NotPaused: There is no pause, brake or wait to end.
        """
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
        """Close a handler's circuit breaker, so that its cleanups continue in the whole cluster.

        Args:
            handler: The handler's name.
            reason: Why, for the audit trail.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            NotPaused: The handler's breaker is not open.
        """
        await self._caller.mutate(
            lambda stubs: stubs.cleanup.CloseBreaker,
            timeout,
            cleanup_pb2.CloseBreakerRequest,
            handler=handler,
            reason=reason,
        )

    async def accept_stores(
        self,
        *handlers: str,
        end_places: Sequence[str] = (),
        take_over: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> tuple[AcceptedStores, ...]:
        """Confirm that the data of these handlers has moved to the stores that are now configured for them.

        The cluster records the new stores, and cleans existing resources there.

        Args:
            *handlers: The handlers' names.
            end_places: The targets of the places whose declarations may be ended, which `Truck.handlers` shows as
                `removed`.
            take_over: The `rival` that `Truck.handlers` shows, by the target of each place that this cluster is to
                take over. That happens only if the call accepts nothing else.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Returns:
            What was recorded for each handler, in order.

        Raises:
            StoresDiffer: No majority of the voting nodes answered, or those that answered see different stores.
                Or a place would be ended that `end_places` does not name.
        """
        answer = await self._caller.mutate(
            lambda stubs: stubs.cleanup.AcceptStores,
            timeout,
            cleanup_pb2.AcceptStoresRequest,
            handlers=handlers,
            end_places=end_places,
            take_over=[cleanup_pb2.Takeover(target=target, rival=rival) for target, rival in (take_over or {}).items()],
        )
        return records_from_messages(AcceptedStores, answer.message.handlers)

    async def approve(
        self, handler: str, shown: Sequence[PlaceApproval] | None = None, *, timeout: float | None = None
    ) -> tuple[PlaceApproval, ...]:
        """Show what waits for an operator in a handler's places, or approve what an earlier call has shown.

        Args:
            handler: The handler's name.
            shown: Results of an earlier call, which are approved. With None, the call changes nothing.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Returns:
            Without `shown`, what waits. With it, the `values`, `returning` and `missing` that this call has approved.
        """
        send = self._caller.read if shown is None else self._caller.mutate
        approvals = [
            cleanup_pb2.Approval(name=each.name, token=each.token, returning=each.returning, missing=each.missing)
            for each in shown or ()
        ]
        answer = await send(
            lambda stubs: stubs.cleanup.Approve,
            timeout,
            cleanup_pb2.ApproveRequest,
            handler=handler,
            dry_run=shown is None,
            approvals=approvals,
        )
        return records_from_messages(PlaceApproval, answer.message.places)

    async def set_fleet_brake(
        self,
        *,
        enabled: bool | None = None,
        holders_min: int | None = None,
        share: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """Configure the cluster-wide brake, which pauses cleanups when many holders go missing at the same time.

        Args:
            enabled: Whether the brake may engage. None leaves this setting unchanged, as for the next two.
            holders_min: The minimum number of missing holders that engages the brake.
            share: The fraction of all holders that the missing holders must also exceed, between 0 and 1.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Returns:
            The new revision of the brake's settings.
        """
        answer = await self._caller.mutate(
            lambda stubs: stubs.cleanup.SetFleetBrake,
            timeout,
            cleanup_pb2.SetFleetBrakeRequest,
            enabled=enabled,
            holders_min=holders_min,
            share=share,
        )
        return answer.message.revision


def _to_wall_ms(moment: dt.datetime | None) -> int:
    """Convert the time of a filter to milliseconds since 1970.

    None becomes 0, which the API reads as "no limit". The result for an actual time is therefore at least 1.
    """
    if moment is None:
        return 0
    return max(1, to_milliseconds(moment.timestamp(), "since"))


class Namespaces(Service):
    """The calls that manage the cluster's namespaces, available as `truck.namespaces`."""

    async def get(self, name: str = "", *, stale: bool = False, timeout: float | None = None) -> Namespace:
        """Read a namespace's settings and usage.

        Args:
            name: The name of the namespace. The default is this client's namespace.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            NamespaceNotFound: There is no such namespace.
        """
        answer = await self._caller.read(
            lambda stubs: stubs.namespace.Get,
            timeout,
            namespace_pb2.NamespaceServiceGetRequest,
            namespace=name,
            consistency=to_read_consistency(stale=stale),
        )
        return record_from_message(Namespace, answer.message.namespace)

    def list(self, *, page_size: int = 0, stale: bool = False, timeout: float | None = None) -> Listing[Namespace]:
        """List all namespaces, ordered by name.

        Args:
            page_size: The maximum number of items on a page, up to 1,000. 0 means 100.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout for each page, in seconds. None uses the client's default.
        """
        return self._caller.build_listing(
            lambda stubs: stubs.namespace.List,
            timeout,
            lambda: self._caller.build_request(
                namespace_pb2.NamespaceServiceListRequest, consistency=to_read_consistency(stale=stale)
            ),
            lambda answer: records_from_messages(Namespace, answer.message.namespaces),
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
        """Change a namespace's settings, and create the namespace if it does not exist.

        Settings that are None stay unchanged.

        Args:
            name: The name of the namespace. The default is this client's namespace.
            limits: The quotas to change.
            cleanup: The cleanup settings to change.
            brake: The brake settings to change.
            revision: Apply the change only if the namespace still has this revision. 0 means any revision.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Returns:
            The new revision of the namespace.

        Raises:
            NamespaceChanged: The namespace has another revision than `revision`.
            InvalidArgument: A setting is out of range.
            QuotaExceeded: The cluster has too many namespaces.
        """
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
        """Delete an empty namespace.

        Args:
            name: The name of the namespace.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            NamespaceNotFound: There is no such namespace.
            NamespaceNotEmpty: The namespace still has resources, sessions or keeps.
        """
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
        """Change limits that apply to the whole cluster. `Truck.status` shows them in `bounds`.

        Limits that are None stay unchanged.

        Args:
            namespaces_max: The maximum number of namespaces.
            leases_per_resource_max: The maximum number of leases on one resource.
            holds_per_resource_max: The maximum number of holds on one resource.
            history_mib_max: The MiB of memory that each node uses to remember deletions, ended leases and resources'
                events.
            keeps_mib_max: The MiB of memory that each node uses to remember keeps. Lowering it makes the cluster forget
                the oldest keeps, and 0 makes it forget all.
            timeout: The timeout in seconds, retries included. None uses the client's default.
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
    """The calls that inspect access control on the node that answers, available as `truck.access`."""

    async def who(self, *, timeout: float | None = None) -> Identity:
        """Return the grant with which the node has authenticated this client.

        Args:
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            Unauthenticated: The node enforces access control, and the client has no valid token or certificate.
        """
        answer = await self._caller.read(lambda stubs: stubs.access.WhoAmI, timeout, access_pb2.WhoAmIRequest)
        return record_from_message(Identity, answer.message)

    async def check(self, content: bytes, *, timeout: float | None = None) -> GrantsCheck:
        """Report how a new grants file would affect the existing leases, without changing anything.

        Args:
            content: The content of the grants file, at most 1 MiB.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            InvalidArgument: The file is not a valid grants file.
        """
        answer = await self._caller.read(
            lambda stubs: stubs.access.CheckGrants, timeout, access_pb2.CheckGrantsRequest, content=content
        )
        return record_from_message(GrantsCheck, answer.message)
