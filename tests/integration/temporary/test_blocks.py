"""`temp_dir`, `temp_file`, `use` and `take_over` against a real node that enforces grants."""

import asyncio
import itertools
import os
import pickle
import re
import shutil
import signal
import stat
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck import Cleanup, Gone, InvalidArgument, PermissionDenied, take_over, temp_dir, temp_file, use
from garbagetruck.base.in_use import is_locked
from garbagetruck.base.roots import ID_FILE
from garbagetruck.client import Limits
from garbagetruck.client.shared import SHARED
from garbagetruck.client.temporary.leasing import Leasing
from tests.architecture.checkout import ROOT
from tests.integration.temporary.support import contents, goes, holders, python, standing
from tests.support.waiting import until

TICKETS = "garbagetruck/ticket"


# -- New things --------------------------------------------------------------------------------------------------------


def test_folder_is_private_and_goes(node):
    with temp_dir(prefix="a-", suffix=".d") as work:
        assert (work.path.parent, work.path.name[:2], work.path.suffix) == (node.files, "a-", ".d")
        assert stat.S_IMODE(work.path.stat().st_mode) == 0o700
        assert str(work) == os.fspath(work) == work.lease.resource
        (work.path / "x").write_text("x")
    goes(work)


def test_folder_goes_after_kill():
    source = "import garbagetruck, time\nwith garbagetruck.temp_dir(ttl=1) as w: print(w, flush=True); time.sleep(99)"
    with python(source) as program:
        path = Path(program.stdout.readline().strip())
        assert path.is_dir()
        program.send_signal(signal.SIGKILL)
    goes(path)


def test_mode_holds_whatever_the_umask():
    with temp_file() as private, temp_file(mode=0o666) as shared:
        assert [stat.S_IMODE(each.path.stat().st_mode) for each in (private, shared)] == [0o600, 0o666]


def test_missing_dir_is_made_like_its_parent(node, monkeypatch):
    (node.files / "shared").mkdir()
    (node.files / "shared").chmod(0o2770)
    monkeypatch.setenv("GARBAGETRUCK_DIR", str(node.files / "shared/a/b"))
    with temp_file() as file:
        assert file.path.parent == node.files / "shared/a/b"
        assert stat.S_IMODE(file.path.parent.stat().st_mode) == 0o2770


def test_link_to_a_root_leads_there(node, tmp_path, monkeypatch):
    (tmp_path / "link").symlink_to(node.files)
    monkeypatch.chdir(tmp_path)
    with temp_file("link") as file, use(f"link/{file.path.name}") as same:
        assert same.path == file.path == node.files / file.path.name
    goes(file)


def test_block_costs_two_calls(node, monkeypatch):
    with node.client("app") as truck:
        with truck.temp_file(ttl=600):
            pass
        connection, sent = truck.wrapped.leasing.caller.connection, []
        call = connection.call

        def counted(select, request, **options):
            sent.append(request.DESCRIPTOR.name)
            return call(select, request, **options)

        monkeypatch.setattr(connection, "call", counted)
        with truck.temp_file(ttl=600):
            pass
        assert sent == ["AcquireRequest", "ReleaseRequest"]


def test_refusals_list_the_choices_and_write_nothing(node, tmp_path):
    copy = tmp_path / "copy"
    copy.mkdir()
    shutil.copy(node.files / ".garbagetruck-fence-id", copy)
    stranger = tmp_path / "stranger"
    stranger.mkdir()
    (stranger / ".garbagetruck-fence-id").write_text("0" * 32)
    causes = {
        tmp_path: "no root",
        copy: "a copy",
        stranger: "another cluster",
        node.flat: "directories",
        "s3://b/": "no root",
    }
    for folder, cause in causes.items():
        with pytest.raises(InvalidArgument, match=f"{cause}.*{node.files}"), temp_dir(folder):
            pytest.fail("the block ran")
    assert contents(tmp_path) == [copy, stranger]
    assert not contents(node.flat)


def test_i16_root_that_is_replaced_is_refused(node):
    with temp_file(node.flat):
        pass
    node.flat.rename(away := node.flat.with_name("away"))
    try:
        node.flat.mkdir()
        with pytest.raises(InvalidArgument, match="another folder"), temp_file(node.flat):
            pytest.fail("the block ran")
        with pytest.raises(InvalidArgument, match="another folder"), use(node.flat / "x"):
            pytest.fail("the block ran")
    finally:
        node.flat.rmdir()
        away.rename(node.flat)


def test_place_within_leased_folder_is_refused():
    with temp_dir() as work:
        with pytest.raises(garbagetruck.TargetOverlaps, match=r"work.path / name"), temp_file(work):
            pytest.fail("the block ran")
        assert not contents(work.path)


@pytest.mark.parametrize(
    "arguments",
    [{"prefix": "../"}, {"suffix": "/x"}, {"suffix": "\n"}, {"mode": "w"}, {"dir": "gs://b/"}, {"ttl": "soon"}],
)
def test_bad_argument_is_named(arguments):
    with pytest.raises(InvalidArgument, match=f"^{next(iter(arguments))}: "), temp_file(**arguments):
        pytest.fail("the block ran")


def test_grant_decides_name_holder_and_default(node):
    with node.client("sender") as truck:
        with truck.temp_file() as file:
            assert file.path.parent == node.files / "in"
            assert file.lease.resource == f"uploads/{file.path.name}"
            assert file.lease.holder.startswith("sender-temp@")
        with pytest.raises(PermissionDenied, match=f"you may use: {node.files}/in$"), truck.temp_file(node.files):
            pytest.fail("the block ran")
        with pytest.raises(InvalidArgument, match=f"you may use: {node.files}/in$"):
            truck.acquire("uploads/a", ttl=1, cleanup=Cleanup("file", path="/elsewhere"))


def test_session_that_was_closed_is_opened_again(admin):
    with temp_file(ttl=600) as first:
        pass
    admin.sessions.close(first.lease.session_id)
    with temp_file(ttl=600) as second:
        assert second.lease.session_id != first.lease.session_id


@pytest.mark.long
def test_many_ttls_leave_few_sessions(admin):
    for ttl in range(100, 112):
        with temp_file(ttl=ttl) as file:
            pass
    assert len(list(admin.sessions.list(holder=file.lease.holder))) <= 5
    SHARED.close_idle()
    assert not [each for each in admin.sessions.list(holder=file.lease.holder) if each.ttl_ms >= 100_000]


# -- Keeping -----------------------------------------------------------------------------------------------------------


def test_lost_lease_is_neither_kept_nor_handed_over(admin):
    with pytest.raises(garbagetruck.LeaseLost), temp_file() as file:  # noqa: PT012
        admin.resources.forget(str(file), force=True, reason="test")
        with pytest.raises(garbagetruck.LeaseLost):
            file.hand_over("1h")
        with pytest.raises(garbagetruck.LeaseLost):
            file.keep()


def test_keep_after_the_block_is_refused():
    with temp_file() as file:
        pass
    with pytest.raises(RuntimeError, match="within the `with` block"):
        file.keep()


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
    with pytest.raises(Gone), use(path):
        pytest.fail("the block ran")


def test_untracked_thing_needs_no_lease(node, tmp_path):
    for path in (node.files / "permanent", tmp_path / "outside"):
        path.touch()
        with use(path) as file, use(path.as_uri()) as same:
            assert (file.lease, file.path, same.path) == (None, path, path)


def test_use_refuses_what_it_cannot_protect(node, tmp_path):
    with node.client(namespace="other") as other, other.temp_file(node.files / "mixed") as theirs:
        with pytest.raises(garbagetruck.TargetInUse), use(theirs):
            pytest.fail("the block ran")
        with pytest.raises(garbagetruck.TargetOverlaps), use(theirs.path.parent):
            pytest.fail("the block ran")
        (mounted := tmp_path / theirs.path.name).touch()  # as if only its folder were mounted here
        with pytest.raises(InvalidArgument, match="no root above it"), use(mounted):
            pytest.fail("the block ran")


def test_use_needs_only_the_right_to_lease(node, admin):
    (node.files / "thumbnail").touch()
    admin.acquire("thumbnails/1", ttl=600, cleanup=Cleanup("file", path="thumbnail"))
    with node.client("receiver") as receiver, temp_file() as foreign:
        with receiver.use(node.files / "thumbnail") as file:
            assert file.lease.resource == "thumbnails/1"
        with pytest.raises(PermissionDenied), receiver.use(foreign):
            pytest.fail("the block ran")


# -- Tickets -----------------------------------------------------------------------------------------------------------


def test_ticket_passes_between_grants(node, admin):
    with node.client("sender") as sender, sender.temp_file() as sent:
        first, second = sent.hand_over("7d"), sent.hand_over("7d")
    name = sent.lease.resource
    with node.client("receiver") as receiver:
        with pytest.raises(ZeroDivisionError), receiver.take_over(first):
            raise ZeroDivisionError
        assert holders(admin, name) == [TICKETS] * 2
        for _ in range(2):  # while the other ticket holds the file, the first can be delivered again
            with receiver.take_over(f"{first}\n".encode()) as got:
                assert got.path == sent.path
            assert holders(admin, name) == [TICKETS]
        with receiver.take_over(second) as got:
            third = got.hand_over("1h")
        with receiver.take_over(third):
            pass
        goes(sent)
        with pytest.raises(Gone), receiver.take_over(first):
            pytest.fail("the block ran")


def test_thing_goes_when_its_ticket_expires(admin):
    with temp_file() as file:
        ticket = file.hand_over("200ms")
    until(lambda: admin.resources.get(str(file)).state == "cleaned")
    with pytest.raises(Gone, match="had expired"), take_over(ticket):
        pytest.fail("the block ran")


def test_i12_ticket_of_a_refused_receiver_leaves_a_hold(node, admin):
    with temp_file() as file:
        ticket = file.hand_over("2s")
    with node.client("unknown") as receiver, pytest.raises(garbagetruck.Unauthenticated), receiver.take_over(ticket):
        pytest.fail("the block ran")
    until(lambda: admin.resources.get(str(file)).holds)
    assert file.path.exists()


def test_use_leaves_its_ticket_open(admin, caplog):
    with temp_file() as file:
        ticket = file.hand_over("1h")
        with use(ticket) as read:
            assert read.path == file.path
        assert TICKETS in holders(admin, str(file))
        for warnings in (0, 1):
            with take_over(ticket):
                assert caplog.text.count("was used before") == warnings


def test_habits_of_tempfile_get_advice():
    with temp_dir() as work:
        assert work / "a" == work.path / "a"
        with pytest.raises(AttributeError, match="use its `path`"):
            work.write(b"")
        with pytest.raises(TypeError, match="hand_over"):
            pickle.dumps(work)


def test_ticket_is_not_for_a_later_generation(node, admin):
    with temp_file() as file:
        ticket = file.hand_over("1h")
    with take_over(ticket):
        pass
    until(lambda: admin.resources.get(str(file)).state == "cleaned")
    admin.acquire(str(file), ttl=600, cleanup=Cleanup("file", path=file))
    file.path.touch()
    with node.client("receiver") as receiver:
        with pytest.raises(Gone), receiver.take_over(ticket):
            pytest.fail("the block ran")
        asked = garbagetruck.LeaseRequest(resource=str(file), holder="receiver", ttl=1, ticket=ticket)
        assert isinstance(receiver.acquire_many([asked])[0], Gone)


def test_wrong_ticket_only_fails(node, admin):
    with temp_file() as file:
        ticket = file.hand_over("1h")
    for text in (ticket[:-9], ticket[4:], str(file), "gtt_ä", None):
        with pytest.raises(InvalidArgument, match=r"^ticket: "), take_over(text):
            pytest.fail("the block ran")
    with (
        node.client(namespace="other") as other,
        pytest.raises(InvalidArgument, match="namespace"),
        other.take_over(ticket),
    ):
        pytest.fail("the block ran")
    for at in (5, 20, len(ticket) // 2, len(ticket) - 1):
        with pytest.raises(InvalidArgument), take_over(ticket[:at] + "AB"[ticket[at] == "A"] + ticket[at + 1 :]):
            pytest.fail("the block ran")
    assert holders(admin, str(file)) == [TICKETS]


def test_nobody_names_a_foreign_permanent_file(node):
    (node.files / "secret").touch()
    with node.client("sender") as sender, sender.use(node.files / "secret") as file, pytest.raises(PermissionDenied):
        file.hand_over("1h")


def test_holder_of_tickets_is_reserved(node, admin):
    with temp_file() as file:
        file.hand_over("1h")
        with pytest.raises(InvalidArgument, match="at most 30d"):
            file.hand_over("31d")
    (lease,) = admin.list_leases(resource=str(file))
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
    with python(source) as program:
        first, outside, within, parent, later = program.stdout.read().splitlines()
    assert (first, outside, parent, later, program.returncode) == (*["True"] * 4, 0)
    assert "below its parent's block" in within


@pytest.mark.long
def test_programs_of_the_manual_run():
    source = "".join(re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/temporary.md").read_text(), re.DOTALL))
    with python(source) as program:
        assert program.stdout.read().startswith("b'picture'")
    assert program.returncode == 0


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


def test_keep_without_a_lease_needs_the_right_to_clean(node, admin):
    (path := node.files / "not-theirs").touch()
    with node.client("receiver") as receiver:
        with receiver.use(path) as file:
            file.keep()
        assert standing(admin, path) == "untracked"
        with use(path) as file:
            file.keep()
        with receiver.use(path) as file:
            file.keep()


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
    with node.client("receiver") as receiver, receiver.take_over(ticket) as got:
        assert got.path == file.path
        got.keep()


def test_i17_ticket_of_a_forgotten_thing_opens_while_it_exists(admin):
    with temp_file() as file:
        ticket = file.hand_over("1h")
    admin.resources.forget(str(file), force=True, reason="test")
    with use(ticket) as got:
        got.path.unlink()
    with pytest.raises(Gone), use(ticket):
        pytest.fail("the block ran")


@pytest.mark.parametrize(
    "spoil", ['"{}"'.format, "b'{}'".format, "ticket={}".format, '{{"a/b": "{}"}}'.format, lambda text: text[:30]]
)
def test_i17_spoilt_ticket_is_not_gone_and_not_printed(spoil):
    with temp_file() as file:
        ticket = file.hand_over("1h")
        for call, text in itertools.product((use, take_over, temp_file), (spoil(ticket), {"ticket": ticket})):
            with pytest.raises(InvalidArgument) as raised, call(text):
                pytest.fail("the block ran")
            assert ticket[:25] not in f"{raised.value} {raised.value.violations} {raised.value.metadata}"


def test_file_may_be_named_like_a_ticket(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "gtt_report").touch()
    with use("gtt_report") as file:
        assert file.path == tmp_path / "gtt_report"


def test_i17_only_a_missing_name_is_gone(node):
    (node.files / "loop").symlink_to("loop")
    with pytest.raises(OSError, match="symbolic links"), use(node.files / "loop"):
        pytest.fail("the block ran")


def test_affixes_may_be_none_and_a_decimal_mode_is_refused():
    with temp_file(prefix=None, suffix=None, mode=0o1660) as file:
        assert len(file.path.name) == 16
    for mode in (600, 644, 777, 1777, 2770):
        with pytest.raises(InvalidArgument, match=f"write 0o{mode}"):
            temp_file(mode=mode)


@pytest.mark.parametrize("failure", [garbagetruck.OutcomeUnknown("lost"), asyncio.CancelledError()], ids=repr)
async def test_i15_ticket_that_nobody_got_is_ended(admin, monkeypatch, failure):
    hand_over, failures = Leasing.hand_over, [failure]

    async def losing(*arguments):
        ticket = await hand_over(*arguments)
        if failures:
            raise failures.pop()
        return ticket

    monkeypatch.setattr(Leasing, "hand_over", losing)
    async with temp_file(ttl=600) as file:
        with pytest.raises(type(failure)):
            await file.hand_over("7d")
        ticket = await file.hand_over("7d")
    assert holders(admin, str(file)) == [TICKETS]
    with take_over(ticket):
        pass
    goes(file)


def test_i18_block_locks_its_thing(node):
    with (node.files / ID_FILE).open() as id_file:
        with garbagetruck.temp_dir(node.files) as work:
            assert is_locked(id_file.fileno(), work.path.name)
        assert not is_locked(id_file.fileno(), work.path.name)
