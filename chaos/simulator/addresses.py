"""The addresses of simulated nodes, which are derived from their names, and their simulated address book."""

from typing import override

from garbagetruck.chaos.simulator.raft.host import Host
from garbagetruck.chaos.simulator.raft.node import DATA_DIR
from garbagetruck.cluster.config.tables import MemberSettings
from garbagetruck.cluster.config.values import Address
from garbagetruck.cluster.machine.records import MemberRecord
from garbagetruck.cluster.members.address_book import AddressBook, SavedAddresses

LOOPBACK = "127.0.0.1"
PORT_BASES = {"raft": 0, "api": 1_000, "http": 2_000, "peer": 3_000}
"""The base of each kind of port. A node's port is the base plus the number in the node's name."""


class HostBook(AddressBook):
    """A node's saved list of its peers' addresses. It is kept in an attribute of the simulated host, not in a file."""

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
    """Return the member settings of a node, with addresses that are derived from its name, such as `n3`."""
    number = int(name.removeprefix("n"))
    return MemberSettings(id=name, **{kind: Address(LOOPBACK, base + number) for kind, base in PORT_BASES.items()})


def build_new_member_record(name: str, disk_id: str) -> MemberRecord:
    """Return the member record that an operator submits to add a node to the cluster."""
    at = member_settings(name)
    return MemberRecord(name, str(at.api), str(at.http), str(at.raft), "", disk_id, 0, str(at.peer))
