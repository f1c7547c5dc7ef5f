"""The lists of leases, sessions and holders."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from garbagetruck.base.kinds import LeaseKind
from garbagetruck.cluster.machine import erasure_marks, holders, leasing
from garbagetruck.cluster.machine.reads import pages
from garbagetruck.cluster.machine.reads.pages import Page
from garbagetruck.cluster.machine.records import Labels, Lease, Session
from garbagetruck.cluster.machine.records.outcomes import LeaseView, SessionView
from garbagetruck.cluster.machine.state.reader import StateReader

HOLDER_SAMPLE_MAX = 8
"""How many of a holder's leases are read to compute its `HolderView`."""


@dataclass(frozen=True, slots=True)
class LeaseFilter:
    """The criteria for listing a namespace's leases.

    An empty field matches every lease, and all `labels` must match.
    """

    namespace: str
    resource: str = ""
    holder: str = ""
    session_id: str = ""
    labels: Labels = ()


class HolderView(NamedTuple):
    """A summary of one holder's leases. The times are computed from its `HOLDER_SAMPLE_MAX` oldest leases."""

    name: str
    leases: int
    silent_ms: int
    remaining_ms: int
    is_silent: bool
    """True if the holder has stopped renewing: two thirds of a heartbeat lease's TTL have passed without a renewal.

    Clients normally renew three times per TTL.
    """


class LeaseLists(StateReader):
    """Lists the leases, sessions and holders of a namespace."""

    def leases(
        self, wanted: LeaseFilter, after: int, limit: int, clock_ms: int, matches: Callable[[Lease], bool] = bool
    ) -> Page[LeaseView]:
        """Return a page of the leases that satisfy both `wanted` and `matches`.

        A lease whose session has ended is still listed, as ended, until the state machine gets to removing it.
        """
        labels = frozenset(wanted.labels)

        def view_if_matching(lease: Lease) -> LeaseView | None:
            fits = (
                (not labels or labels.issubset(lease.labels))
                and lease.namespace == wanted.namespace
                and wanted.resource in ("", lease.resource)
                and wanted.holder in ("", lease.holder)
                and wanted.session_id in ("", lease.session_id)
                and matches(lease)
            )
            return leasing.view_lease(self._state, lease, clock_ms) if fits else None

        return pages.build_page(self._lease_candidates(wanted, after), view_if_matching, after, limit)

    def _lease_candidates(self, wanted: LeaseFilter, after: int) -> Iterator[tuple[int, Lease]]:
        """Iterate over (token, lease) for the leases that may match the filter, using the narrowest suitable index.

        Only the index by namespace can seek to `after`. The indexes by session and by holder are scanned from their
        start, so they are used only if they are short.
        """
        state = self._state
        resource = state.resources.get((wanted.namespace, wanted.resource))
        holder = (wanted.namespace, wanted.holder)
        if wanted.resource:
            ids = iter(erasure_marks.list_leases(state, resource) if resource is not None else ())
        elif wanted.session_id and state.leases_by_session.count(wanted.session_id) <= pages.SCANNED_ROWS_MAX:
            ids = state.leases_by_session.values(wanted.session_id)
        elif wanted.holder and state.leases_by_holder.count(holder) <= pages.SCANNED_ROWS_MAX:
            ids = state.leases_by_holder.values(holder)
        else:
            return state.leases.iter_by_numbers(state.lease_tokens.after(wanted.namespace, after))
        leases = map(state.leases.rows.__getitem__, ids)
        return ((each.token, each) for each in leases if each.token > after)

    def sessions(
        self,
        namespace: str,
        holder: str,
        after: int,
        limit: int,
        clock_ms: int,
        matches: Callable[[Session], bool] = bool,
    ) -> Page[SessionView]:
        """Return a page of the namespace's open sessions that satisfy `matches`.

        An empty `holder` means all holders.
        """

        def view_if_matching(session: Session) -> SessionView | None:
            fits = holder in ("", session.holder) and matches(session)
            return leasing.view_session(self._state, session, clock_ms) if fits else None

        tokens = self._state.session_tokens.after(namespace, after)
        return pages.build_page(self._state.sessions.iter_by_numbers(tokens), view_if_matching, after, limit)

    def list_holders(
        self,
        namespace: str,
        after: str,
        limit: int,
        clock_ms: int,
        holder: str = "",
        matches: Callable[[str], bool] = bool,
    ) -> tuple[tuple[HolderView, ...], str]:
        """Return a page of the namespace's holders sorted by name, and the value of `after` for the next page.

        On the last page, that value is "".
        """
        state = self._state

        def view_if_matching(name: str) -> HolderView | None:
            count = state.leases_by_holder.count((namespace, name))
            if not count or not matches(name):
                return None
            ids = islice(state.leases_by_holder.values((namespace, name)), HOLDER_SAMPLE_MAX)
            sample = [leasing.view_lease(state, state.leases[each], clock_ms) for each in ids]
            silent_ms = max(0, clock_ms - max(map(last_renewal_ms, sample)))
            misses_heartbeats = any(
                each.kind is LeaseKind.HEARTBEAT and silent_ms > 2 * each.remaining_ms for each in sample
            )
            silences = [holders.find_silence(state, each.session_id) for each in sample]
            remaining_ms = min(
                silence.until_ms - clock_ms if silence else lease.remaining_ms
                for lease, silence in zip(sample, silences, strict=True)
            )
            is_in_silence_wait = any(silences) and silent_ms > min(each.ttl_ms for each in sample)
            return HolderView(name, count, silent_ms, remaining_ms, misses_heartbeats or is_in_silence_wait)

        def last_renewal_ms(lease: LeaseView) -> int:
            if lease.session_id in state.overdue:
                return state.overdue[lease.session_id].heard_ms
            return lease.renewed_ms or max(lease.created_ms, lease.ended_ms - lease.ttl_ms)

        names = [holder] if holder else list(islice(state.holders.after(namespace, after), pages.SCANNED_ROWS_MAX + 1))
        page_size_max = 1 + pages.SCANNED_ROWS_MAX // HOLDER_SAMPLE_MAX  # Each holder on the page reads several leases.
        page = pages.build_page(enumerate(names, 1), view_if_matching, 0, min(limit, page_size_max))
        next_after = names[page.next_after - 1] if page.next_after else ""
        return page.items, next_after
