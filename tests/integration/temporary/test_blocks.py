"""`temp_dir`, `temp_file` and `use` of Python, against a real node that enforces grants.

What both clients have to do is in tests/end_to_end: test_table.py and test_both_*.py.
"""

import asyncio
import os
import pickle
import re
import shutil
import subprocess
import sys
import textwrap

import pytest

import garbagetruck
from garbagetruck import Cleanup, Gone, InvalidArgument, PermissionDenied, temp_dir, temp_file, use
from garbagetruck.base.in_use import is_locked
from garbagetruck.base.roots import ID_FILE
from garbagetruck.client import Limits
from garbagetruck.client.shared import SHARED
from garbagetruck.client.temporary.leasing import Leasing
from tests.architecture.checkout import ROOT
from tests.integration.temporary.support import TICKETS, contents, goes, holders, node_of, sent, standing
from tests.support.waiting import until


def refused(block, error, match=None):
    with pytest.raises(error, match=match), block:
        pytest.fail("the block ran")


def printed_by(source):
    return subprocess.check_output([sys.executable, "-c", textwrap.dedent(source)], text=True)


# -- New things --------------------------------------------------------------------------------------------------------


def test_block_costs_two_calls(node, monkeypatch):
    with node.client("app") as truck:
        with truck.temp_file(ttl=600):
            pass
        connection, names = truck.wrapped.leasing.caller.connection, []
        call = connection.call

        def counted(select, request, **options):
            names.append(request.DESCRIPTOR.name)
            return call(select, request, **options)

        monkeypatch.setattr(connection, "call", counted)
        with truck.temp_file(ttl=600):
            pass
        assert names == ["AcquireRequest", "ReleaseRequest"]


def test_i16_root_that_is_replaced_is_refused(node):
    with temp_file(node.flat):
        pass
    node.flat.rename(away := node.flat.with_name("away"))
    try:
        node.flat.mkdir()
        refused(temp_file(node.flat), InvalidArgument, "not the folder that the nodes see")
        refused(use(node.flat / "x"), InvalidArgument, "not the folder that the nodes see")
    finally:
        node.flat.rmdir()
        away.rename(node.flat)


def test_bad_argument_is_named(node):
    with pytest.raises(InvalidArgument, match=r"^suffix: "):
        temp_file(suffix="\n")
    refused(temp_file(ttl="soon"), InvalidArgument, "^ttl: ")
    with node.client("sender") as truck, pytest.raises(InvalidArgument, match=f"you may use: {node.files}/in$"):
        truck.acquire("uploads/a", ttl=1, cleanup=Cleanup("file", path="/elsewhere"))


def test_i16_new_things_follow_a_root_that_was_copied(tmp_path, monkeypatch):
    (old := tmp_path / "old/root").mkdir(parents=True)
    new, handlers = tmp_path / "new/root", f'[handlers.work]\nkind = "file"\nroots = ["{old}"]\ndefault_root = true\n'
    with node_of(tmp_path, monkeypatch, f'{handlers}trash = "0s"') as truck:
        for folder in (None, old):
            with temp_file(folder) as file:
                assert file.path.parent == old
            goes(file)
        until(lambda: not truck.cleanups.accept_stores("work")[0].changed)
    shutil.copytree(old, new)
    for each in tmp_path.rglob("*.toml"):
        each.write_text(each.read_text().replace(str(old), str(new)))
    with node_of(tmp_path, monkeypatch, is_new=False) as truck:
        with temp_file() as early:
            truck.cleanups.accept_stores("work")
        with temp_file() as file:
            assert early.path.parent == file.path.parent == new
        refused(temp_file(old), InvalidArgument, "only a copy")
        until(lambda: not contents(new))
        SHARED.close_idle()
    assert not contents(old)


@pytest.mark.long
def test_many_ttls_leave_few_sessions(admin):
    for ttl in range(100, 112):
        with temp_file(ttl=ttl) as file:
            pass
    assert len(list(admin.sessions.list(holder=file.lease.holder))) <= 5
    SHARED.close_idle()
    assert not [each for each in admin.sessions.list(holder=file.lease.holder) if each.ttl_ms >= 100_000]


# -- Use ---------------------------------------------------------------------------------------------------------------


def test_i1_use_holds_the_folder_above(node, admin):
    path = node.files / "by-name/deep/a"
    path.parent.mkdir(parents=True)
    path.touch()
    lease = admin.acquire("any name", ttl=600, cleanup=Cleanup("file", path="by-name"))
    with use(path) as file:
        admin.release(lease)
        assert holders(admin, "any name") == [file.lease.holder]
    goes(node.files / "by-name")
    until(lambda: admin.resources.get("any name").state == "cleaned")
    refused(use(path), Gone)


def test_i1_use_holds_both_ends_of_a_link(admin):
    with temp_dir() as work, temp_file() as file:
        (work / "input").symlink_to(file)
        with use(work / "input") as used:
            assert [len(holders(admin, str(each))) for each in (work, file)] == [2, 2]
            used.keep()
    goes(work)
    assert standing(admin, file) == "kept"


def test_use_refuses_what_it_cannot_protect(node, tmp_path):
    with node.client(namespace="other") as other, other.temp_file(node.files / "mixed") as theirs:
        refused(use(theirs), garbagetruck.TargetInUse)
        refused(use(theirs.path.parent), garbagetruck.TargetOverlaps)
        (mounted := tmp_path / theirs.path.name).touch()  # as if only its folder were mounted here
        refused(use(mounted), InvalidArgument, "none of its parent folders is a root")


def test_use_needs_only_the_right_to_lease(node, admin):
    (node.files / "thumbnail").touch()
    admin.acquire("thumbnails/1", ttl=600, cleanup=Cleanup("file", path="thumbnail"))
    with node.client("receiver") as receiver, temp_file() as foreign:
        with receiver.use(node.files / "thumbnail") as file:
            assert file.lease.resource == "thumbnails/1"
        refused(receiver.use(foreign), PermissionDenied)


# -- Tickets -----------------------------------------------------------------------------------------------------------


def test_i12_ticket_of_a_refused_receiver_leaves_a_hold(node, admin):
    ticket, path = sent(ttl="2s")
    with node.client("unknown") as receiver:
        refused(receiver.use(ticket), garbagetruck.Unauthenticated)
    until(lambda: admin.resources.get(str(path)).holds)
    assert path.exists()


def test_habits_of_tempfile_get_advice():
    with temp_dir() as work:
        assert (work / "a", os.fspath(work)) == (work.path / "a", str(work))
        with pytest.raises(AttributeError, match="use its `path`"):
            work.write(b"")
        with pytest.raises(TypeError, match="hand_over"):
            pickle.dumps(work)


def test_ticket_is_not_for_a_later_generation(node, admin):
    ticket, path = sent()
    with use(f"{ticket}\n".encode()) as received:  # as a queue delivers it
        received.end_ticket()
    until(lambda: admin.resources.get(str(path)).state == "cleaned")
    admin.acquire(str(path), ttl=600, cleanup=Cleanup("file", path=path))
    path.touch()
    with node.client("receiver") as receiver:
        refused(receiver.use(ticket), Gone)
        asked = garbagetruck.LeaseRequest(resource=str(path), holder="receiver", ttl=1, ticket=ticket)
        assert isinstance(receiver.acquire_many([asked])[0], Gone)


def test_ticket_of_another_namespace_is_refused(node, admin):
    ticket, path = sent()
    with node.client(namespace="other") as other:
        refused(other.use(ticket), InvalidArgument, "namespace")
    assert holders(admin, path) == [TICKETS]


def test_nobody_names_a_foreign_permanent_file(node):
    (node.files / "secret").touch()
    with node.client("sender") as sender, sender.use(node.files / "secret") as file, pytest.raises(PermissionDenied):
        file.hand_over("1h")


def test_holder_of_tickets_is_reserved(node, admin):
    (lease,) = admin.list_leases(resource=str(sent()[1]))
    for call in (admin.release_holder, admin.renew_holder, lambda holder: admin.acquire("a", holder=holder, ttl=1)):
        with pytest.raises(InvalidArgument, match=r"^holder: "):
            call(TICKETS)
    with node.client("app") as app, pytest.raises(PermissionDenied):
        app.release(lease.id)
    admin.release(lease.id, reason="an operator may")


def test_tickets_pass_the_limit_of_one_holder(node, admin):
    admin.namespaces.set("small", limits=Limits(leases_per_holder_max=1))
    with node.client(namespace="small") as truck, truck.temp_file() as file:
        assert len({file.hand_over("1h") for _ in range(3)}) == 3


# -- Forks -------------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_child_connects_only_outside_of_blocks():
    source = """
        import garbagetruck, multiprocessing

        def child():
            try:
                with garbagetruck.temp_file() as file:
                    print(file.path.exists(), flush=True)
            except RuntimeError as error:
                print(error, flush=True)

        def fork():
            process = multiprocessing.get_context("fork").Process(target=child)
            process.start()
            process.join()

        child()
        fork()
        with garbagetruck.temp_dir() as work:
            fork()
            print(work.path.exists() and not work.lease.lost.is_set(), flush=True)
        fork()
    """
    first, outside, within, parent, later = printed_by(source).splitlines()
    assert [first, outside, parent, later] == ["True"] * 4
    assert "its parent's open block" in within


@pytest.mark.long
def test_programs_of_the_manual_run():
    source = "".join(re.findall(r"```python\n(.*?)```", (ROOT / "docs/manual/temporary.md").read_text(), re.DOTALL))
    assert printed_by(source).startswith("b'picture'")


# -- Know, or refuse ---------------------------------------------------------------------------------------------------


def test_i14_untracked_thing_is_kept_under_its_path(node, admin):
    (path := node.files / "album/photo").parent.mkdir()
    path.touch()
    with use(path) as file:
        file.keep()
    admin.release(folder := admin.acquire("album", ttl=600, cleanup=Cleanup("file", path="album")))
    assert folder.contains_kept
    with use(path) as file:  # it needs no folder to stay
        file.keep()
    admin.resources.forget("album", force=True, reason="test")
    admin.release(admin.acquire(str(path), ttl=600, cleanup=Cleanup("file", path=path), unkeep=True))
    goes(path)


def test_i14_keep_reaches_an_owner_that_came_later(node, admin):
    (path := node.files / "leased-later").touch()
    with use(path) as file:
        lease = admin.acquire("later", ttl=600, cleanup=Cleanup("file", path=path))
        file.keep()
    admin.release(lease)
    assert standing(admin, path) == "kept"


def test_second_keep_adds_no_name(node, admin):
    with node.client("sender") as sender, sender.temp_file() as file:
        file.keep()
    with use(file) as again:
        again.keep()
    admin.release(admin.acquire(file.lease.resource, ttl=600, cleanup=Cleanup("file", path=file), unkeep=True))
    goes(file)


def test_i17_ticket_outlasts_a_lease_around_its_kept_file(node, admin):
    with temp_file(node.files / "around") as file:
        file.keep()
        ticket = file.hand_over("1h")
    admin.acquire("around", ttl=600, cleanup=Cleanup("file", path="around"))
    with node.client("receiver") as receiver, receiver.use(ticket) as got:
        assert got.path == file.path
        got.keep()
        got.end_ticket()


def test_i17_ticket_of_a_forgotten_thing_opens_while_it_exists(admin):
    ticket, path = sent()
    admin.resources.forget(str(path), force=True, reason="test")
    with use(ticket) as got:
        got.path.unlink()
    refused(use(ticket), Gone)


async def test_i15_cancelled_hand_over_leaves_no_ticket(admin, monkeypatch):
    hand_over, failures = Leasing.hand_over, [asyncio.CancelledError()]

    async def cancelled(*arguments):
        ticket = await hand_over(*arguments)
        if failures:
            raise failures.pop()
        return ticket

    monkeypatch.setattr(Leasing, "hand_over", cancelled)
    async with temp_file(ttl=600) as file:
        with pytest.raises(asyncio.CancelledError):
            await file.hand_over("7d")
    assert holders(admin, file) == []


async def test_i14_keep_is_recorded_before_the_ticket_beside_it_ends(admin, monkeypatch):
    (ticket, path), end_ticket, was_kept = sent(), Leasing.end_ticket, []

    async def looking(*arguments):
        was_kept.append((await asyncio.to_thread(admin.resources.explain, str(path))).kept)
        await end_ticket(*arguments)

    monkeypatch.setattr(Leasing, "end_ticket", looking)
    async with use(ticket) as file:
        await asyncio.gather(file.end_ticket(), file.keep())
    assert was_kept == [True]


def test_i18_block_locks_its_thing(node):
    with (node.files / ID_FILE).open() as id_file:
        with garbagetruck.temp_dir(node.files) as work:
            assert is_locked(id_file.fileno(), work.path.name)
        assert not is_locked(id_file.fileno(), work.path.name)
