"""The members' addresses, as membership changes.

`MemberDirectory` follows the member records and notifies the connections. It keeps the `AddressBook` for the
next start. `MemberFinder` looks for members that have moved.

Invariants:
- Until this node has caught up with a leader, it drops no member that the address book or the configuration
  names. Replayed records may be outdated, and a dropped leader could never send newer ones.
- After that, only the records and this node itself count. While no leader is known, addresses from peers (`hear`) are
  used too, with the lowest priority. They are forgotten once the records name the leader.
- Nothing here makes a node a member or a voter.
"""

import asyncio
import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace

import structlog
from typing_extensions import override

from garbagetruck.cluster.fatal import CopyServed
from garbagetruck.cluster.gateway import PeerUnreachable
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import MemberRecord
from garbagetruck.cluster.members.address_book import AddressBook, MemberAddresses, SavedAddresses
from garbagetruck.cluster.raft.log import LogStatus
from garbagetruck.cluster.raft.settings import RaftMember
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.replication.peers.mesh import PeerMesh
from garbagetruck.cluster.replication.peers.wire import WireAddresses

# -- The directory -----------------------------------------------------------------------------------------------------

HEARD_MAX = 32
"""How many members named by peers are kept. The rest are dropped."""

AddressListener = Callable[[Sequence[MemberAddresses]], None]

_log = structlog.get_logger(__name__)


def merged(*lists: Iterable[MemberAddresses]) -> tuple[MemberAddresses, ...]:
    """Merge the lists, sorted by id. Of two entries that share an id or an address, the earlier wins."""
    found: dict[str, MemberAddresses] = {}
    taken: set[str] = set()
    for member in (each for places in lists for each in places):
        if member.id not in found and not taken & member.addresses():
            found[member.id] = member
            taken |= member.addresses()
    return tuple(found[node_id] for node_id in sorted(found))


class MemberDirectory(ApplyListener):
    """The current addresses of all members. Runs on the node's main loop, with `run` as a task.

    `configured` lists the configuration's members, including this node. `saved` is the address book at the start.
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
        self._heard: tuple[MemberAddresses, ...] = ()
        """Members that peers named, at most `HEARD_MAX`."""
        self._leader_known = False
        self.elsewhere: frozenset[str] = frozenset()
        """Members that are currently tried at their configured addresses."""
        self._listeners: list[AddressListener] = []
        self.disks: Mapping[str, str] = {}
        """Each member's recorded disk id."""
        self._stores = asyncio.Event()
        self.stored = asyncio.Event()
        """Set while the address book on disk is up to date."""
        self.stored.set()
        self.places = merged((self._own,), self._saved.places, configured)
        """All nodes to connect to, and this node."""
        self.api_addresses = {each.id: each.api for each in self.places}
        """Updated in place, so that other parts may keep it."""

    def listen(self, listener: AddressListener) -> None:
        """Add a listener for changes of `places` or `disks`, before the log starts."""
        self._listeners.append(listener)

    def caught_up(self) -> None:
        """Trust only the records from now on: the machine has caught up with a leader since this node started."""
        self._caught_up = True
        self._records = ()
        self._heard = ()
        self.on_progress()

    def hear(self, places: Sequence[MemberAddresses]) -> None:
        """Take a peer's list of members. It is ignored while a leader is known."""
        heard = merged(places, self._heard)[:HEARD_MAX]
        if not self._leader_known and heard != self._heard:
            self._heard = heard
            self._refresh()

    def look_elsewhere(self, missing: AbstractSet[str]) -> None:
        """Until the next call, try `missing` at their configured addresses, and all others at their known ones.

        If all addresses changed at once, as when machines were moved, only the configuration has the new ones.
        """
        known = {each.id: (each.raft, each.peer) for each in self.places}
        elsewhere = frozenset(
            each.id
            for each in self._configured
            if each.id in missing and known.get(each.id, (each.raft, each.peer)) != (each.raft, each.peer)
        )
        if elsewhere != self.elsewhere:
            self.elsewhere = elsewhere
            self._notify()

    def differences(self) -> Iterator[str]:
        """Where the configuration differs from the address book, which takes precedence."""
        known = {member.id: member for member in self._saved.places}
        named = {member.id: member for member in self._configured}
        if not known:
            return
        for node_id in sorted(known.keys() | named.keys()):
            if node_id not in known and node_id != self._own.id:
                yield f"cluster.members names {node_id}, which is no member any more"
            elif node_id not in named:
                yield f"cluster.members does not name {node_id}, which is a member by now"
            elif node_id != self._own.id and known[node_id] != named[node_id]:
                yield f"cluster.members has other addresses of {node_id} than the cluster; the cluster's are used while it answers there"

    async def run(self) -> None:
        """Keep the address book, for ever. Raises `DiskFailed`."""
        while True:
            await self._stores.wait()
            self._stores.clear()
            await self._run_blocking(functools.partial(self._book.store, self._saved))
            if not self._stores.is_set():
                self.stored.set()

    # -- ApplyListener -------------------------------------------------------------------------------------------------

    @override
    def on_restored(self) -> None:
        self.on_progress()

    @override
    def on_status(self, status: LogStatus) -> None:
        """Forget the peers' lists once the records name the leader."""
        self._leader_known = status.leader is not None
        if self._heard and self._caught_up and any(each.id == status.leader for each in self._records):
            self._heard = ()
            self._refresh()

    @override
    def on_progress(self) -> None:
        records = self._machine.members()
        if not records or records == self._records:
            return
        self._records = records
        self._refresh()

    def _refresh(self) -> None:
        records = self._records
        disks = {each.id: each.disk_id for each in records if each.disk_id}
        recorded = self._recorded(records)
        if self._caught_up and records:
            own = next((each for each in recorded if each.id == self._own.id), self._own)
            places = merged((own,), recorded)
            if places != self._saved.places:
                self._saved = SavedAddresses(self._applied_index(), places)
                self.stored.clear()
                self._stores.set()
            places = merged(places, self._heard)
        elif self._applied_index() >= self._saved.index:
            places = merged((self._own,), recorded, self._saved.places, self._configured, self._heard)
        else:
            places = merged((self._own,), self._saved.places, recorded, self._configured, self._heard)
        if (places, disks) != (self.places, self.disks):
            self.places = places
            self.disks = disks
            self.api_addresses.clear()
            self.api_addresses.update((each.id, each.api) for each in places)
            self._notify()

    def _notify(self) -> None:
        configured = {each.id: each for each in self._configured if each.id in self.elsewhere}
        places = [
            replace(each, raft=configured[each.id].raft, peer=configured[each.id].peer)
            if each.id in configured
            else each
            for each in self.places
        ]
        for listener in self._listeners:
            listener(places)

    def _recorded(self, records: Sequence[MemberRecord]) -> list[MemberAddresses]:
        """A record may lack `peer`. The address book or the configuration then supplies it."""
        peers = {each.id: each.peer for each in (*self._configured, *self._saved.places)}
        return [
            MemberAddresses(each.id, each.api, each.http, each.raft, each.peer or peers.get(each.id, ""))
            for each in records
        ]


def members_at(
    own: RaftMember,
    places: Iterable[MemberAddresses],
    address_of: Callable[[MemberAddresses], str],
    routes: Mapping[str, object],
    disks: Mapping[str, str],
) -> list[RaftMember]:
    """All members with their disk and their address for one kind of connection. `routes` override records.

    A member without an address is left out. So is one with an invalid address, which is logged.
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
ANSWER_S_MAX = 1.0
ELSEWHERE_ONE_IN = 4
"""Once in this many rounds, missing members are tried at their configured addresses."""


COPY_CHECK_ONE_IN = 3
"""Once in this many rounds, peers are asked even with a leader, to detect a copied folder (`PeerRuns`)."""


@dataclass(kw_only=True, eq=False)
class MemberFinder:
    """Asks the `connected` peers for addresses while no leader is known. Runs on the node's main loop.

    A node that was down while members changed has an outdated address book.
    """

    status: Callable[[], LogStatus]
    connected: Callable[[], Iterable[str]]
    peers: PeerMesh
    directory: MemberDirectory

    async def run(self) -> None:
        """Run until cancelled. Raises `CopyServed`."""
        for number in itertools.count(1):
            await asyncio.sleep(ASK_EVERY_S)
            self.look(elsewhere=number % ELSEWHERE_ONE_IN == 0)
            if self.status().leader is None or number % COPY_CHECK_ONE_IN == 0:
                await self.ask()

    def look(self, *, elsewhere: bool) -> None:
        """Choose the configured or the known address for each member that is not connected.

        A member found at its configured address keeps it while connected. Its known address may be unusable, and
        switching would end the connection.
        """
        connected = self.status().connected & {*self.connected()}
        found = self.directory.elsewhere & connected
        missing = {each.id for each in self.directory.places} - connected
        self.directory.look_elsewhere(found | missing if elsewhere else found)

    async def ask(self) -> None:
        """Ask each connected peer once, and skip those that time out. Raises `CopyServed`."""
        for node_id in sorted(self.connected()):
            try:
                async with asyncio.timeout(ANSWER_S_MAX):
                    answer = await self.peers.ask_status(node_id)
            except (PeerUnreachable, TimeoutError):
                continue
            if answer.is_second:
                raise CopyServed(f"{node_id} sees another process with this disk id")
            self.directory.hear([MemberAddresses(*each) for each in answer.places])


def known_places(places: Iterable[MemberAddresses]) -> tuple[WireAddresses, ...]:
    """The addresses in their wire format."""
    return tuple((each.id, each.api, each.http, each.raft, each.peer) for each in places)
