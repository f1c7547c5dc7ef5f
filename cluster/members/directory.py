"""Keeps track of the members' addresses as the membership changes.

`MemberDirectory` follows the member records in the replicated state, and notifies the connections of changes. It also
saves the addresses in the `AddressBook` for the next start. `MemberFinder` searches for members whose addresses have
changed.

Invariants:
- Until this node has caught up with a leader, it keeps every member that is in the address book or the configuration.
  Replayed records may be outdated, and if this node disconnected from the leader it would never receive newer ones.
- After that, only the member records and this node itself are used. While no leader is known, addresses that peers
  report are used too, with the lowest priority. They are dropped once the records include the leader.
- Nothing in this module makes a node a member or a voter.
"""

import asyncio
import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import override

import structlog

from garbagetruck.base.pacing import sleep_in_step
from garbagetruck.cluster.fatal import CopyServed
from garbagetruck.cluster.gateway import PeerUnreachable
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import MemberRecord
from garbagetruck.cluster.members.address_book import AddressBook, MemberAddresses, SavedAddresses
from garbagetruck.cluster.raft.log import LogStatus
from garbagetruck.cluster.raft.settings import RaftMember
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.replication.peers.mesh import PeerMesh
from garbagetruck.cluster.replication.peers.wire import WireAddresses

# -- The directory -----------------------------------------------------------------------------------------------------

REPORTED_MEMBERS_MAX = 32
"""The most members whose addresses are remembered from peers' reports. Any further ones are dropped."""

AddressListener = Callable[[Sequence[MemberAddresses]], None]

_log = structlog.get_logger(__name__)


def merge_addresses(*lists: Iterable[MemberAddresses]) -> tuple[MemberAddresses, ...]:
    """Merge lists of members into one, sorted by id. If two entries share an id or an address, the earlier one wins."""
    found: dict[str, MemberAddresses] = {}
    taken: set[str] = set()
    for member in itertools.chain.from_iterable(lists):
        if member.id not in found and not taken & member.addresses():
            found[member.id] = member
            taken |= member.addresses()
    return tuple(found[node_id] for node_id in sorted(found))


class MemberDirectory(ApplyListener):
    """Maintains the current addresses of all members. It runs on the node's main loop, with `run` as a background task.

    `configured` lists the members in the configuration, including this node. `saved` is the content of the address book
    when the node started.
    """

    def __init__(
        self,
        *,
        node_id: str,
        machine: Machine,
        applied_index: Callable[[], int],
        configured: Sequence[MemberAddresses],
        saved: SavedAddresses | None,
        book: AddressBook,
        run_blocking: RunBlocking,
    ) -> None:
        self._machine = machine
        self._applied_index = applied_index
        self._own = next(each for each in configured if each.id == node_id)
        self._configured = configured
        self._saved = saved or SavedAddresses(0, ())
        self._book = book
        self._run_blocking = run_blocking
        self._caught_up = False
        self._records: tuple[MemberRecord, ...] = ()
        self._reported_by_peers: tuple[MemberAddresses, ...] = ()
        """The members' addresses that peers have reported, for at most `REPORTED_MEMBERS_MAX` members."""
        self._leader_known = False
        self.elsewhere: frozenset[str] = frozenset()
        """The ids of the members that are dialled at their configured address, instead of their last known address."""
        self._listeners: list[AddressListener] = []
        self.disks: Mapping[str, str] = {}
        """The recorded disk id of each member, by node id."""
        self._needs_saving = asyncio.Event()
        self.stored = asyncio.Event()
        """An event that is set while the address book on disk is up to date."""
        self.stored.set()
        self.places = merge_addresses((self._own,), self._saved.places, configured)
        """The addresses of this node, and of all nodes that it should connect to."""
        self.api_addresses = {each.id: each.api for each in self.places}
        """The API address of each member, by node id. It is updated in place, so others may keep a reference to it."""

    def add_listener(self, listener: AddressListener) -> None:
        """Add a callback for when the members' addresses or disk ids change. Call this before the log starts."""
        self._listeners.append(listener)

    def mark_caught_up(self) -> None:
        """Record that this node has caught up with a leader.

        From now on, only the member records in the replicated state are trusted for the members' addresses.
        """
        self._caught_up = True
        self._records = ()
        self._reported_by_peers = ()
        self.on_progress()

    def add_reported_addresses(self, places: Sequence[MemberAddresses]) -> None:
        """Add the members' addresses that a peer has reported. They are ignored while a leader is known."""
        reported = merge_addresses(places, self._reported_by_peers)[:REPORTED_MEMBERS_MAX]
        if not self._leader_known and reported != self._reported_by_peers:
            self._reported_by_peers = reported
            self._refresh_addresses()

    def use_configured_addresses(self, missing: AbstractSet[str]) -> None:
        """Dial the members in `missing` at the addresses in the configuration, and all others at their last known ones.

        The choice lasts until the next call. It helps if all addresses have changed at the same time, for example
        because the machines were moved: only the configuration then has the new ones.
        """
        known = {each.id: (each.raft, each.peer) for each in self.places}
        elsewhere = frozenset(
            each.id
            for each in self._configured
            if each.id in missing and known.get(each.id, (each.raft, each.peer)) != (each.raft, each.peer)
        )
        if elsewhere != self.elsewhere:
            self.elsewhere = elsewhere
            self._notify_listeners()

    def find_configuration_mismatches(self) -> Iterator[str]:
        """Yield a warning for each difference between the setting `cluster.members` and the addresses saved on disk.

        Where the two differ, the saved addresses are used.
        """
        known = {member.id: member for member in self._saved.places}
        named = {member.id: member for member in self._configured}
        if not known:
            return
        for node_id in sorted(known.keys() | named.keys()):
            if node_id not in known and node_id != self._own.id:
                yield f"cluster.members names {node_id}, which is no longer a member"
            elif node_id not in named:
                yield f"cluster.members does not name {node_id}, which has become a member"
            elif node_id != self._own.id and known[node_id] != named[node_id]:
                yield (
                    f"the addresses of {node_id} in cluster.members differ from the cluster's record; the recorded"
                    " addresses are used while they work"
                )

    async def run(self) -> None:
        """Write the address book to disk whenever it changes, until cancelled. Raise `DiskFailed` if a write fails."""
        while True:
            await self._needs_saving.wait()
            self._needs_saving.clear()
            await self._run_blocking(functools.partial(self._book.store, self._saved))
            if not self._needs_saving.is_set():
                self.stored.set()

    # -- ApplyListener -------------------------------------------------------------------------------------------------

    @override
    def on_restored(self) -> None:
        self.on_progress()

    @override
    def on_status(self, status: LogStatus) -> None:
        """Drop the member addresses that were learned from peers, once they are no longer needed.

        That is when this node has caught up with the log, and its member records include the leader.
        """
        self._leader_known = status.leader is not None
        if self._reported_by_peers and self._caught_up and any(each.id == status.leader for each in self._records):
            self._reported_by_peers = ()
            self._refresh_addresses()

    @override
    def on_progress(self) -> None:
        records = self._machine.members()
        if not records or records == self._records:
            return
        self._records = records
        self._refresh_addresses()

    def _refresh_addresses(self) -> None:
        """Recompute the members' addresses from all sources, and notify the listeners if anything has changed."""
        records = self._records
        disks = {each.id: each.disk_id for each in records if each.disk_id}
        recorded = self._addresses_from_records(records)
        if self._caught_up and records:
            own = next((each for each in recorded if each.id == self._own.id), self._own)
            places = merge_addresses((own,), recorded)
            if places != self._saved.places:
                self._saved = SavedAddresses(self._applied_index(), places)
                self.stored.clear()
                self._needs_saving.set()
            places = merge_addresses(places, self._reported_by_peers)
        elif self._applied_index() >= self._saved.index:
            places = merge_addresses(
                (self._own,), recorded, self._saved.places, self._configured, self._reported_by_peers
            )
        else:
            places = merge_addresses(
                (self._own,), self._saved.places, recorded, self._configured, self._reported_by_peers
            )
        if (places, disks) != (self.places, self.disks):
            self.places = places
            self.disks = disks
            self.api_addresses.clear()
            self.api_addresses.update((each.id, each.api) for each in places)
            self._notify_listeners()

    def _notify_listeners(self) -> None:
        configured = {each.id: each for each in self._configured if each.id in self.elsewhere}
        places = []
        for member in self.places:
            if member.id in configured:
                alternative = configured[member.id]
                places.append(replace(member, raft=alternative.raft, peer=alternative.peer))
            else:
                places.append(member)
        for listener in self._listeners:
            listener(places)

    def _addresses_from_records(self, records: Sequence[MemberRecord]) -> list[MemberAddresses]:
        """Return the addresses in the member records.

        If a record has no `peer` address, it is taken from the address book or the configuration.
        """
        peers = {each.id: each.peer for each in (*self._configured, *self._saved.places)}
        return [
            MemberAddresses(each.id, each.api, each.http, each.raft, each.peer or peers.get(each.id, ""))
            for each in records
        ]


def list_members_to_dial(
    own: RaftMember,
    places: Iterable[MemberAddresses],
    address_of: Callable[[MemberAddresses], str],
    routes: Mapping[str, object],
    disks: Mapping[str, str],
) -> list[RaftMember]:
    """Return the members to connect to, each with its disk id and the address that `address_of` selects.

    The list begins with `own`. An address in `routes` overrides the recorded one. Members without an address are left
    out. Members with an invalid address are also left out, and an error is logged.
    """
    found = [own]
    for member in places:
        address = str(routes.get(member.id) or address_of(member))
        if member.id == own.node_id or not address:
            continue
        try:
            found.append(RaftMember(member.id, address, disks.get(member.id, "")))
        except ValueError as error:
            _log.error("member_left_out", member=member.id, reason=str(error))
    return found


# -- Finding members that have moved -----------------------------------------------------------------------------------

ASK_EVERY_S = 1.0
"""The interval at which `MemberFinder` polls the peers for the members' addresses."""
ANSWER_S_MAX = 1.0
ELSEWHERE_ONE_IN = 4
"""How often a disconnected member is tried at the address in the configuration file: once in this many polls."""


COPY_CHECK_ONE_IN = 3
"""While a leader is known, the peers are polled only in one of this many rounds.

These polls detect another process that runs on a copy of this node's data folder. See `PeerRuns`.
"""


@dataclass(kw_only=True, eq=False)
class MemberFinder:
    """Polls the connected peers for the members' addresses while no leader is known. It runs on the node's main loop.

    This is needed because a node that was down during a membership change has an outdated address book. While a leader
    is known, the peers are polled less often, and only to detect a copy of this node's data folder.
    """

    status: Callable[[], LogStatus]
    connected: Callable[[], Iterable[str]]
    peers: PeerMesh
    directory: MemberDirectory

    async def run(self) -> None:
        """Poll until cancelled. Raise `CopyServed` if a peer sees another process with a copy of this node's folder."""
        for number in itertools.count(1):
            await sleep_in_step(ASK_EVERY_S)
            self.choose_dial_addresses(elsewhere=number % ELSEWHERE_ONE_IN == 0)
            if self.status().leader is None or number % COPY_CHECK_ONE_IN == 0:
                await self.poll_peers()

    def choose_dial_addresses(self, *, elsewhere: bool) -> None:
        """Choose which address to dial for each disconnected member.

        If `elsewhere` is True, use the address in the configuration. Otherwise use the last known address.

        A member that was reached at its configured address keeps that address while it is connected. Switching back
        would close the connection, and the last known address may not work.
        """
        connected = self.status().connected & {*self.connected()}
        found = self.directory.elsewhere & connected
        missing = {each.id for each in self.directory.places} - connected
        at_configured_address = (found | missing) if elsewhere else found
        self.directory.use_configured_addresses(at_configured_address)

    async def poll_peers(self) -> None:
        """Request the members' addresses from each connected peer, and skip peers that do not respond in time.

        Raise `CopyServed` if a peer sees another process with a copy of this node's data folder.
        """
        for node_id in sorted(self.connected()):
            try:
                async with asyncio.timeout(ANSWER_S_MAX):
                    answer = await self.peers.request_status(node_id)
            except PeerUnreachable, TimeoutError:
                continue
            if answer.is_second:
                raise CopyServed(f"{node_id} sees another process with this disk id")
            self.directory.add_reported_addresses([MemberAddresses(*each) for each in answer.places])


def to_wire_addresses(places: Iterable[MemberAddresses]) -> tuple[WireAddresses, ...]:
    """Convert the members' addresses to the tuples that are sent to peers."""
    return tuple((each.id, each.api, each.http, each.raft, each.peer) for each in places)
