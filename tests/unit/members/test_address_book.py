"""The address book: whole or absent, refused when damaged, and never a reason to be cut off."""

import asyncio
import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec.structs import replace as with_

from garbagetruck.cluster.gateway import PeerUnreachable
from garbagetruck.cluster.machine.records import MemberRecord
from garbagetruck.cluster.machine.records.operations import CreateCluster, Operation, RegisterMember
from garbagetruck.cluster.members.address_book import BOOK, AddressBook, MemberAddresses, SavedAddresses
from garbagetruck.cluster.members.directory import MemberDirectory, MemberFinder, merge_addresses, to_wire_addresses
from garbagetruck.cluster.members.identity import IdentityError
from garbagetruck.cluster.raft.log import LogStatus, Role
from garbagetruck.cluster.replication.peers.wire import StatusResponse
from tests.support.machine_driver import MachineDriver, founder, member
from tests.unit.replication.rig import turns


def place(number: int) -> MemberAddresses:
    record = member(number)
    return MemberAddresses(record.id, record.api, record.http, record.raft, record.peer)


PAGE = SavedAddresses(7, (place(1), place(2)))


def test_stored_addresses_load_again(tmp_path: Path) -> None:
    assert AddressBook(tmp_path).load() is None
    AddressBook(tmp_path).store(PAGE)
    AddressBook(tmp_path).store(replace(PAGE, index=8))
    assert AddressBook(tmp_path).load() == replace(PAGE, index=8)
    assert [each.name for each in tmp_path.iterdir()] == [BOOK], "nothing unfinished is left"


@pytest.mark.parametrize(
    "damage",
    [
        lambda text: "",
        lambda text: text[:-20],
        lambda text: "[]",
        lambda text: text.replace("7302", "7303"),
        lambda text: text.replace('"format": 1', '"format": 2'),
        lambda text: text.replace('"index": 7', '"index": 8'),
        lambda text: json.dumps({**json.loads(text), "members": None}),
        lambda text: json.dumps({key: value for key, value in json.loads(text).items() if key != "crc32"}),
    ],
)
def test_damaged_book_error_names_file_and_fix(tmp_path: Path, damage: Callable[[str], str]) -> None:
    AddressBook(tmp_path).store(PAGE)
    path = tmp_path / BOOK
    path.write_text(damage(path.read_text()))
    with pytest.raises(IdentityError, match=r"members\.json is damaged.*remove it"):
        AddressBook(tmp_path).load()


def test_merge_keeps_first_of_duplicate_members() -> None:
    moved = replace(place(2), raft="10.0.0.2:7302")
    follows = replace(place(5), api="localhost:7101")
    assert merge_addresses((place(1), moved), (place(2), follows, place(3))) == (place(1), moved, place(3))


def at_once[T](call: Callable[[], T], /) -> asyncio.Future[T]:
    done: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    done.set_result(call())
    return done


class Follower:
    """A directory beside a machine that applies what the test says."""

    def __init__(
        self, tmp_path: Path, *, own: int, configured: tuple[int, ...], saved: SavedAddresses | None = None, at=place
    ) -> None:
        self.log = MachineDriver()
        self.index = 0
        self.heard: list[tuple[str, ...]] = []
        self.book = AddressBook(tmp_path)
        self.directory = MemberDirectory(
            node_id=f"n{own}",
            machine=self.log.machine,
            applied_index=lambda: self.index,
            configured=tuple(map(at, configured)),
            saved=saved,
            book=self.book,
            run_blocking=at_once,
        )
        self.directory.add_listener(lambda places: self.heard.append(tuple(each.id for each in places)))

    def apply(self, *operations: Operation) -> None:
        self.log.many(*operations)
        self.index += 1
        self.directory.on_progress()

    def ids(self) -> tuple[str, ...]:
        return tuple(each.id for each in self.directory.places)


def founded(*numbers: int) -> CreateCluster:
    return CreateCluster("c", 1, tuple(member(number, version="1", disk_id=f"d{number}") for number in numbers))


def test_replayed_old_records_drop_no_peer(tmp_path: Path) -> None:
    """A node that joins replays a time when its leader was no member: it must go on listening to it."""
    follower = Follower(tmp_path, own=6, configured=(2, 5, 6))
    follower.apply(founded(1, 2, 3))
    assert follower.ids() == ("n1", "n2", "n3", "n5", "n6")
    follower.directory.mark_caught_up()
    assert follower.ids() == ("n1", "n2", "n3", "n6"), "itself included, though it is no member yet"
    assert follower.heard == [("n1", "n2", "n3", "n5", "n6"), ("n1", "n2", "n3", "n6")]


def test_book_overrides_older_records(tmp_path: Path) -> None:
    moved = replace(place(2), api="10.0.0.2:7102")
    follower = Follower(tmp_path, own=1, configured=(1, 2, 3), saved=SavedAddresses(2, (place(1), moved, place(4))))
    addresses = follower.directory.api_addresses
    assert follower.ids() == ("n1", "n2", "n3", "n4")
    follower.apply(founded(1, 2, 3))
    assert addresses["n2"] == "10.0.0.2:7102"
    follower.apply()
    follower.apply(follower.log.adding(member(5)))
    assert addresses["n2"] == place(2).api, "the records are newer than the book by now"
    assert follower.ids() == ("n1", "n2", "n3", "n4", "n5")
    assert "n9" not in addresses


def test_differing_configuration_is_reported(tmp_path: Path) -> None:
    moved = replace(place(2), api="10.0.0.2:7102")
    follower = Follower(tmp_path, own=1, configured=(1, 2, 3), saved=SavedAddresses(2, (place(1), moved, place(4))))
    assert list(follower.directory.find_configuration_mismatches()) == [
        (
            "the addresses of n2 in cluster.members differ from the cluster's record; the recorded addresses are used"
            " while they work"
        ),
        "cluster.members names n3, which is no longer a member",
        "cluster.members does not name n4, which has become a member",
    ]
    assert list(Follower(tmp_path, own=1, configured=(1, 2)).directory.find_configuration_mismatches()) == []


async def test_book_is_saved_only_after_catch_up(tmp_path: Path) -> None:
    follower = Follower(tmp_path, own=1, configured=(1, 2, 3))
    keeping = asyncio.create_task(follower.directory.run())
    follower.apply(founded(1, 2, 3))
    assert follower.book.load() is None
    follower.directory.mark_caught_up()
    follower.apply(follower.log.adding(member(4)))
    await turns()
    assert follower.book.load() == SavedAddresses(2, tuple(map(place, (1, 2, 3, 4))))
    keeping.cancel()


def test_missing_peer_address_uses_configuration(tmp_path: Path) -> None:
    follower = Follower(tmp_path, own=1, configured=(1, 2))
    old: tuple[MemberRecord, ...] = tuple(with_(member(number), peer="") for number in (1, 2))
    follower.apply(CreateCluster("c", 1, old))
    follower.directory.mark_caught_up()
    assert follower.directory.places == (place(1), place(2))


def test_listeners_are_notified_when_a_disk_is_recorded(tmp_path: Path) -> None:
    follower = Follower(tmp_path, own=1, configured=(1, 2))
    told: list[dict[str, str]] = []
    follower.directory.add_listener(lambda _places: told.append({**follower.directory.disks}))
    follower.apply(CreateCluster("c", 1, tuple(with_(member(number), peer="") for number in (1, 2))))
    follower.apply(RegisterMember(founder(2)))
    assert told == [{"n2": "disk-2"}]


def led_by(leader: str | None) -> LogStatus:
    return LogStatus(Role.FOLLOWER, 1, leader, 0, 0, 0, frozenset())


def test_peer_hints_last_until_leader_is_on_record(tmp_path: Path) -> None:
    follower = Follower(tmp_path, own=9, configured=(1, 9))
    follower.apply(founded(1, 9))
    follower.directory.mark_caught_up()
    follower.directory.add_reported_addresses([place(4), replace(place(1), raft="10.0.0.1:7301")])
    assert follower.ids() == ("n1", "n4", "n9")
    assert follower.directory.places[0] == place(1), "what the records say counts before it"
    follower.directory.on_status(led_by("n4"))
    follower.directory.add_reported_addresses([place(5)])
    assert follower.ids() == ("n1", "n4", "n9"), "while a leader is known nobody else is needed"
    follower.apply(follower.log.adding(member(4)))
    assert follower.heard[-1] == ("n1", "n4", "n9")
    follower.directory.on_status(led_by(None))
    follower.directory.add_reported_addresses([place(6)])
    follower.directory.on_status(led_by("n4"))
    assert follower.ids() == ("n1", "n4", "n9")


async def test_leaderless_node_learns_addresses_from_peers(tmp_path: Path) -> None:
    follower = Follower(tmp_path, own=9, configured=(1, 2, 9))
    asked: list[str] = []

    class Peers:
        async def request_status(self, node_id: str) -> StatusResponse:
            asked.append(node_id)
            if node_id == "n1":
                raise PeerUnreachable("it is gone")
            return StatusResponse(1, "follower", 1, 0, 0, "", 0, 0, places=to_wire_addresses([place(4)]))

    finder = MemberFinder(
        status=lambda: led_by(None), connected=lambda: {"n1", "n2"}, peers=Peers(), directory=follower.directory
    )
    await finder.poll_peers()
    assert asked == ["n1", "n2"]
    assert follower.directory.places == tuple(map(place, (1, 2, 4, 9)))


def test_missing_member_is_tried_at_configured_address(tmp_path: Path) -> None:
    """All machines have new addresses, and the records name only the old ones."""
    moved = {each: replace(place(each), raft=f"10.0.0.{each}:7301", peer=f"10.0.0.{each}:7401") for each in (1, 2, 3)}
    follower = Follower(tmp_path, own=3, configured=(1, 2, 3), at=moved.get)
    follower.apply(founded(1, 2, 3))
    told: list[list[str]] = []
    follower.directory.add_listener(lambda places: told.append([each.raft for each in places]))
    old, connected = [place(each).raft for each in (1, 2, 3)], frozenset({"n2"})
    finder = MemberFinder(
        status=lambda: replace(led_by(None), connected=connected),
        connected=lambda: connected,
        peers=Silent(),
        directory=follower.directory,
    )
    finder.choose_dial_addresses(elsewhere=False)
    assert told == []
    finder.choose_dial_addresses(elsewhere=True)
    assert told.pop()[:2] == [moved[1].raft, old[1]], "n2 is where it was"
    assert follower.directory.places[0] == place(1), "what others are told is what the records say"
    finder.choose_dial_addresses(elsewhere=False)
    assert told == [[*old[:2], moved[3].raft]]
    finder.choose_dial_addresses(elsewhere=True)
    connected = frozenset({"n1", "n2"})
    finder.choose_dial_addresses(elsewhere=False)
    assert told[-1][0] == moved[1].raft, "whoever was found there is not let go of"


class Silent:
    """Peers that are not asked."""

    async def request_status(self, node_id: str) -> StatusResponse:
        raise PeerUnreachable("nobody asked")
