"""The addresses of simulated nodes, which follow from their names, and the address book that a host keeps."""

from typing_extensions import override

from garbagetruck.chaos.simulator.raft.host import Host
from garbagetruck.chaos.simulator.raft.node import DATA_DIR
from garbagetruck.cluster.config.tables import MemberSettings
from garbagetruck.cluster.config.values import Address
from garbagetruck.cluster.machine.model import MemberRecord
from garbagetruck.cluster.members.address_book import AddressBook, SavedAddresses

LOOPBACK = "127.0.0.1"
PORT_BASES = {"raft": 0, "api": 1_000, "http": 2_000, "peer": 3_000}
"""Added to a node's number, these are its ports."""


class HostBook(AddressBook):
    """An address book that is stored atomically on the host, instead of in a file."""

    def __init__(self, host: Host) -> None:
        super().__init__(DATA_DIR)
        self._host = host

    @override
    def load(self) -> SavedAddresses | None:
        saved = self._host.book
        assert saved is None or isinstance(saved, SavedAddresses)
        return saved

    @override
    def store(self, saved: SavedAddresses) -> None:
        self._host.book = saved


def member_settings(name: str) -> MemberSettings:
    """Return the addresses of the node with that name, on any host."""
    number = int(name.removeprefix("n"))
    return MemberSettings(id=name, **{kind: Address(LOOPBACK, base + number) for kind, base in PORT_BASES.items()})


def new_member(name: str, disk_id: str) -> MemberRecord:
    """Return the record with which an operator adds a node."""
    at = member_settings(name)
    return MemberRecord(name, str(at.api), str(at.http), str(at.raft), "", disk_id, 0, str(at.peer))
