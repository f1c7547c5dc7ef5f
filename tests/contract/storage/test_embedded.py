"""The embedded PostgreSQL server: created, started, stopped and taken over, with system or conda-forge programs."""

import asyncio
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import asyncpg
import psutil
import pytest

from garbagetruck.storage.embedded import server
from garbagetruck.storage.embedded import server as servers
from garbagetruck.storage.embedded.server import (
    Binaries,
    EmbeddedPostgres,
    PostgresNotFound,
    PostgresNotStarted,
    account_for_server,
    beside_python,
    find_binaries,
)
from tests.contract.storage.processes import kill
from tests.contract.storage.rigs import PostgresRig
from tests.contract.storage.samples import FIRST
from tests.programs import postgres


@pytest.fixture(scope="module")
def installed() -> Binaries:
    """Those beside this Python, unless they are in a folder that is closed to the server's account."""
    account = account_for_server()
    return postgres(next(filter(account.can_enter, beside_python()), None))


@pytest.fixture(scope="module")
def made(installed: Binaries, reachable_folder: Path) -> Iterator[EmbeddedPostgres]:
    """Whatever the shared one is from; made once, and up or down as the test before left it."""
    server = EmbeddedPostgres(reachable_folder / "installed", installed, durable=False)
    server.start()
    yield server
    server.stop()


@pytest.mark.long
async def test_restart_keeps_port_and_data(made: EmbeddedPostgres, installed: Binaries) -> None:
    made.start()
    rig = PostgresRig(made)
    async with rig.open() as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
    before = made.port
    await asyncio.to_thread(made.stop)
    assert made.pid is None
    again = EmbeddedPostgres(made.password_file.parent, installed, durable=False)
    with again:
        assert again.port == before
        async with rig.open() as storage:
            assert [each.incarnation for each in await storage.incarnations.list_reservations()] == [FIRST]


@pytest.mark.long
def test_the_server_restarts_after_it_was_killed(made: EmbeddedPostgres) -> None:
    made.start()
    kill(made)
    made.start()
    assert made.pid is not None


def test_stale_pid_of_other_server_is_ignored(made, server):
    made.start()
    lock = made.password_file.parent / "data/postmaster.pid"
    _, *rest = lock.read_text().splitlines(keepends=True)
    made.stop()
    other = server.pid
    lock.write_text("".join([f"{other}\n", *rest]))
    made.stop()
    assert server.pid == other
    made.start()
    assert made.pid not in (None, other)


def test_running_server_is_adopted(made: EmbeddedPostgres, installed: Binaries) -> None:
    made.start()
    pid = made.pid
    other = EmbeddedPostgres(made.password_file.parent, installed, durable=False)
    other.start()
    assert (other.pid, other.port) == (pid, made.port)
    other.stop()
    assert made.pid is None
    other.stop()


def test_port_is_below_ephemeral_range(made):
    """Linux picks their ports from 32768 on."""
    assert made.port < 32_768


def test_restart_picks_new_port_if_taken(made: EmbeddedPostgres) -> None:
    made.stop()
    with socket.socket() as thief:
        thief.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # whatever the server's connections left there
        thief.bind((servers.HOST, made.port))
        thief.listen()
        taken = made.port
        made.start()
        assert made.port != taken


async def test_access_needs_loopback_and_password(made: EmbeddedPostgres) -> None:
    made.start()
    assert made.pid is not None
    listening = [each.laddr.ip for each in psutil.Process(made.pid).net_connections() if each.status == "LISTEN"]
    assert listening == ["127.0.0.1"]
    with pytest.raises(asyncpg.InvalidPasswordError):
        await asyncpg.connect(made.dsn, password="guess")
    assert made.password_file.stat().st_mode & 0o077 == 0


def test_stop_leaves_no_process(made: EmbeddedPostgres) -> None:
    made.start()
    assert made.pid is not None
    family = [psutil.Process(made.pid), *psutil.Process(made.pid).children(recursive=True)]
    made.stop()
    _, alive = psutil.wait_procs(family, 10)
    assert alive == []


def test_a_folder_of_another_version_is_refused(made: EmbeddedPostgres, installed: Binaries) -> None:
    made.stop()
    other = EmbeddedPostgres(made.password_file.parent, Binaries(installed.folder, installed.version + 1))
    with pytest.raises(PostgresNotStarted, match=f"made by PostgreSQL {installed.version}"):
        other.start()


def test_start_failure_reports_cause(made: EmbeddedPostgres, installed: Binaries) -> None:
    made.stop()
    other = EmbeddedPostgres(made.password_file.parent, installed, durable=False, options={"no_such_setting": "1"})
    with pytest.raises(PostgresNotStarted, match="no_such_setting"):
        other.start()
    assert other.pid is None


@pytest.mark.skipif(os.geteuid() != 0, reason="only root has another account run the server")
def test_as_root_inaccessible_folder_is_refused(tmp_path: Path, installed: Binaries) -> None:
    closed = tmp_path / "closed"
    closed.mkdir(mode=0o700)
    with pytest.raises(PostgresNotStarted, match="cannot enter"):
        EmbeddedPostgres(closed / "postgres", installed).start()
    assert not (closed / "postgres" / "data").exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root has another account run the server")
def test_as_root_inaccessible_binaries_are_refused(tmp_path: Path, installed: Binaries, reachable_folder: Path) -> None:
    tmp_path.chmod(0o700)
    (tmp_path / "bin").symlink_to(installed.folder)
    hidden = Binaries(tmp_path / "bin", installed.version)
    with pytest.raises(PostgresNotStarted, match=f"cannot enter {tmp_path}/bin"):
        EmbeddedPostgres(reachable_folder / "hidden", hidden).start()
    assert not (reachable_folder / "hidden" / "data").exists()


def test_a_folder_without_programs_is_refused(tmp_path: Path) -> None:
    with pytest.raises(PostgresNotFound, match="initdb and postgres are needed"):
        find_binaries(tmp_path)


def programs(folder: Path, version: str) -> Path:
    """A stub that only reports that version."""
    folder.mkdir()
    for name in ("initdb", "postgres"):
        program = folder / name
        program.write_text(f"#!/bin/sh\necho 'postgres (PostgreSQL) {version}'\n", encoding="utf-8")
        program.chmod(0o755)
    return folder


def test_a_server_that_is_too_old_is_not_found(tmp_path: Path) -> None:
    with pytest.raises(PostgresNotFound, match="13 or newer"):
        find_binaries(programs(tmp_path / "bin", "12.22"))


def test_requested_version_is_preferred(reachable_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An environment that is activated puts its own in front of the system's; so does the system's next version."""
    newer, older = programs(reachable_folder / "newer", "98.1"), programs(reachable_folder / "older", "97.3")
    monkeypatch.setenv("PATH", str(newer), prepend=os.pathsep)
    monkeypatch.setattr(server, "system_folders", lambda: iter([older]))
    assert find_binaries() == find_binaries(version=96) == Binaries(newer, 98)
    assert find_binaries(version=97) == Binaries(older, 97)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root has another account run the server")
def test_as_root_accessible_binaries_are_preferred(
    tmp_path: Path, reachable_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tmp_path.chmod(0o700)
    hidden, open_to_all = programs(tmp_path / "bin", "98.1"), programs(reachable_folder / "open", "97.3")
    monkeypatch.setenv("PATH", str(hidden), prepend=os.pathsep)
    monkeypatch.setattr(server, "system_folders", lambda: iter([open_to_all]))
    assert find_binaries() == Binaries(open_to_all, 97)


def test_a_server_that_was_just_launched_can_be_stopped(
    made: EmbeddedPostgres, installed: Binaries, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server has not written its pid file yet."""
    made.stop()

    def interrupt() -> bool:
        raise KeyboardInterrupt

    other = EmbeddedPostgres(made.password_file.parent, installed, durable=False)
    monkeypatch.setattr(other, "_wait_until_ready", interrupt)
    with pytest.raises(KeyboardInterrupt):
        other.start()
    other.stop()
    made.start()
    assert made.pid is not None
