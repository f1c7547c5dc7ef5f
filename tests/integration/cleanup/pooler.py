"""A real PgBouncer in front of a test's database."""

import asyncio
import secrets
import subprocess
from contextlib import asynccontextmanager

from garbagetruck.storage.embedded.server import HOST, USER, account_for_server
from tests import programs
from tests.integration.ports import reserved_port
from tests.support.waiting import eventually


def pooler(database, reachable_folder, mode, dropped=""):
    return pooler_of(database.server, f"r{database.schema}", reachable_folder, mode, dropped)


@asynccontextmanager
async def pooler_of(
    server, role, reachable_folder, mode, dropped="", size=1, *, database="postgres", users=None, more=""
):
    """Runs one with `size` server connections for each user, which all clients share. Gives its port.

    `users` has the passwords of further roles, and `more` has further lines of settings.
    """
    program = programs.program("pgbouncer")
    folder = reachable_folder / secrets.token_hex(4)
    folder.mkdir()
    users = {USER: server.password_file.read_text(), role: "of-a-reader", **(users or {})}
    (folder / "users").write_text("".join(f'"{name}" "{password}"\n' for name, password in users.items()))
    port = reserved_port()
    (folder / "ini").write_text(
        f"[databases]\n{database} = host={HOST} port={server.port}\n[pgbouncer]\nlisten_addr = {HOST}\n"
        f"listen_port = {port}\nunix_socket_dir =\nauth_type = scram-sha-256\nauth_file = {folder}/users\n"
        f"pool_mode = {mode}\ndefault_pool_size = {size}\nignore_startup_parameters = {dropped}\n{more}"
    )
    runs_as = account_for_server()
    for path in (folder, *folder.iterdir()):
        runs_as.give(path)
    with (folder / "log").open("w") as log:
        process = await asyncio.to_thread(subprocess.Popen, runs_as.command(program, folder / "ini"), stderr=log)

    async def is_up():
        assert process.poll() is None, (folder / "log").read_text()
        return "process up" in (folder / "log").read_text()

    try:
        await eventually(is_up)
        yield port
    finally:
        process.kill()
        process.wait()
