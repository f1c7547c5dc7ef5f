"""What `config check` examines before a node starts: files, the storage, and the other members.

It reads and connects as the node would, and changes nothing. A certificate is tested by a handshake with itself,
which fails where a peer's or a client's would. Handlers check their own surroundings.

`deploy/systemd/install` runs this module with the path of a new configuration, before it replaces any file.
"""

import asyncio
import os
import ssl
import sys
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor
from contextlib import suppress
from pathlib import Path

from garbagetruck.base.reading import FileError, read_pem
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.access.certificates import load_certificates
from garbagetruck.cluster.access.grants import GrantsError, parse_grants, read_grants
from garbagetruck.cluster.access.spellings import UNMATCHED, Spellings
from garbagetruck.cluster.backup.storage_setup import StorageNotInstalled, check_access, history_warnings, open_storage
from garbagetruck.cluster.cleanup.adapters import check_handlers, configured_stores
from garbagetruck.cluster.config.checks import Problem, SettingsError, api_tls, postgres_settings, raft_settings
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.config.values import Address
from garbagetruck.cluster.handlers.file.handler import configured_roots
from garbagetruck.cluster.handlers.file.roots import mount_warning
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql.advice import SHARE_THE_NAME
from garbagetruck.cluster.handlers.sql.warnings import find_statement_warnings
from garbagetruck.cluster.node.world import SYSTEM_CLOCKS
from garbagetruck.cluster.raft.tls import explain, load, names_shown, vouches_for
from garbagetruck.cluster.store_comparison import find_duplicate_handlers

MEMBER_TIMEOUT_S = 3.0

_MAKE_ONE = "`garbagetruck tls init` makes one"


def check_configuration(
    path: Path, environ: Mapping[str, str], flags: Mapping[str, str], *, warn: Callable[[str], None]
) -> list[Problem]:
    """Return every problem. `warn` gets each warning and note at once, since the later checks may block for seconds."""
    try:
        loaded = load_settings(path, environ, flags)
    except SettingsError as error:
        return [*error.problems, *check_handlers(error.handlers)]
    settings = loaded.settings
    for warning in (*loaded.warnings, *_handler_warnings(settings), *_second_name_warnings(settings)):
        warn(f"Warning: {warning}")
    for silent in _silent_members(settings):
        warn(f"Note: {silent}")
    problems = [*_check_files(settings)]
    problems += () if any(each.key == "storage.password_file" for each in problems) else check_access(settings.storage)
    for warning in () if problems else (*history_warnings(settings.storage), *_grant_warnings(settings)):
        warn(f"Warning: {warning}")
    return [
        *problems,
        *check_handlers(settings.handlers, data_dir=settings.node.data_dir, cluster_id=settings.cluster.id),
    ]


def check_start(path: Path, environ: Mapping[str, str]) -> list[str]:
    """What is wrong with a node's own files. It looks at no store and no storage, since a node starts without them."""
    try:
        settings = load_settings(path, environ).settings
        open_storage(settings.storage, settings.cluster.id, Executor(), who="check")
    except (SettingsError, StorageNotInstalled) as error:
        return str(error).splitlines()
    return [*map(str, (*_check_files(settings), *check_handlers(settings.handlers, look=False)))]


def _check_files(settings: NodeSettings) -> Iterator[Problem]:
    """Check the certificates, the grants and the storage's password of valid settings. Blocks."""
    yield from check_peer_certificate(settings)
    yield from check_api_certificate(settings)
    yield from check_authorities(settings.raft.tls_authority, settings.api_tls.client_authority)
    yield from check_grants(settings.access.grants)
    if settings.storage.kind == "postgres":
        try:
            postgres_settings(settings.storage).read_password()
        except FileError as error:
            yield Problem("storage.password_file", error.what, error.remedy)


def check_authorities(of_nodes: Path | None, of_clients: Path | None) -> Iterator[Problem]:
    """A node checks this at its start, too."""
    with suppress(OSError):  # other checks report unusable files
        if of_nodes and of_clients and vouches_for(of_nodes, of_clients):
            problem = "raft.tls_authority accepts the same certificates, so a client could pass for a node"
            yield Problem("api_tls.client_authority", problem, f"use another authority for clients; {_MAKE_ONE}")


def check_grants(path: Path | None) -> Iterator[Problem]:
    try:
        if path is not None:
            parse_grants(read_grants(path))
    except FileError as error:
        yield Problem("access.grants", error.what, error.remedy)
    except GrantsError as error:
        yield Problem("access.grants", f"{path}: {error}")


def _grant_warnings(settings: NodeSettings) -> Iterator[str]:
    """The entries of valid grants that match no configured store."""
    if settings.access.grants is None:
        return
    grants = parse_grants(read_grants(settings.access.grants))
    for warning in Spellings(configured_stores(settings.handlers)).with_routes(grants).warnings(grants):
        moved = " (a store that has moved keeps its first targets; `access check` knows those)"
        yield warning + (moved if warning.endswith(UNMATCHED) else "")


def check_api_certificate(settings: NodeSettings) -> Iterator[Problem]:
    """Check that clients could connect with the files of `[api_tls]`."""
    try:
        now_ms = SYSTEM_CLOCKS.wall_ns() // NS_PER_MS
        if (tls := api_tls(settings)) and (why := load_certificates(tls).why_invalid(tls, now_ms)):
            key, _, problem = why.partition(": ")
            yield Problem(key, problem, "check the clock, or run `garbagetruck tls renew`")
    except OSError as error:
        yield Problem("api_tls", str(error).removeprefix("api_tls."), _MAKE_ONE)


def _second_name_warnings(settings: NodeSettings) -> Iterator[str]:
    """Warn of `sql` handlers that give one database two names in their targets."""
    stores = configured_stores({name: each for name, each in settings.handlers.items() if each.kind == "sql"})
    for place, first, second in find_duplicate_handlers(stores):
        yield (
            f"handlers.{second}.database: the handler {first!r} has another name for {place}, so the cluster refuses"
            f" the leases of whichever is used second; {SHARE_THE_NAME}"
        )


def _handler_warnings(settings: NodeSettings) -> Iterator[str]:
    """What handlers accept, though it may not do what the operator expects."""
    for each in settings.handlers.values():
        options = each.options_with_secrets()
        if each.kind == "sql":
            yield from find_statement_warnings(each.name, options)
        elif each.kind == "file":
            with suppress(HandlerSettingsError):  # `check_handlers` reports it
                yield from filter(None, map(mount_warning, map(os.path.realpath, configured_roots([each]))))
        elif each.kind == "s3" and options.get("endpoint_url") and "uploads" not in options:
            yield (  # no answer of the store shows it
                f"handlers.{each.name}: a store that lists unfinished uploads by exact key only, as MinIO does after a"
                " restart, keeps them when a prefix is cleaned; let the store expire them, and set uploads = true"
                " to end this warning"
            )


def _silent_members(settings: NodeSettings) -> list[str]:
    """A note for each unreachable member. It is not an error, since the cluster may not run yet."""
    node = settings.node

    async def ask(name: str, ports: Mapping[str, Address]) -> str:
        answers = await asyncio.gather(*map(_answers, ports.values()))
        silent = [f"{ports[kind]} ({kind})" for kind, answered in zip(ports, answers, strict=True) if not answered]
        told = f"member {name} does not answer at {' and '.join(silent)}; if it runs, check addresses and firewalls"
        return told if silent else ""

    async def ask_all() -> list[str]:
        ports = {
            each.id: {
                "raft": node.raft_routes.get(each.id, each.raft),
                "peer": node.peer_routes.get(each.id, each.peer),
            }
            for each in settings.cluster.members
            if each.id != node.id
        }
        return await asyncio.gather(*(ask(name, each) for name, each in ports.items()))

    return list(filter(None, asyncio.run(ask_all())))


async def _answers(address: Address) -> bool:
    try:
        async with asyncio.timeout(MEMBER_TIMEOUT_S):
            _, writer = await asyncio.open_connection(address.host, address.port)
    except (OSError, UnicodeError):
        return False
    writer.close()
    return True


def check_peer_certificate(settings: NodeSettings) -> Iterator[Problem]:
    """Check that a peer with the same CAs would accept this node's certificate."""
    files = raft_settings(settings).tls
    if files is None:
        return
    paths = {
        "raft.tls_certificate": files.certificate,
        "raft.tls_key": files.key,
        "raft.tls_authority": files.authority,
    }
    if files.client is not None:
        paths["raft.tls_client_certificate"], paths["raft.tls_client_key"] = files.client
    certificates = {key: str(path) for key, path in paths.items() if key.endswith("certificate")}
    unreadable = False
    for key, path in paths.items():
        try:
            read_pem(path)
        except FileError as error:
            unreadable = True
            yield Problem(key, error.what, f"{error.remedy}; {_MAKE_ONE}")
    if unreadable:
        return
    try:
        shown = names_shown(load(files))
    except ssl.SSLCertVerificationError as error:
        problem = f"raft.tls_authority does not vouch for {' or '.join(certificates.values())}: {explain(error)}"
        yield Problem("raft.tls_certificate", problem, "have it signed anew by the authority of all nodes")
    except OSError as error:
        yield Problem("raft.tls_certificate", str(error), f"use PEM files that belong together; {_MAKE_ONE}")
    else:
        cluster_id, node_id = settings.cluster.id, settings.node.id
        for (key, certificate), names in zip(certificates.items(), shown, strict=False):
            if names is None or not names.speak_for(cluster_id=cluster_id, node_id=node_id):
                problem = f"{certificate} does not speak for node {node_id} of cluster {cluster_id}"
                yield Problem(key, problem, f"use one that does: garbagetruck tls init {cluster_id} --node {node_id}")


if __name__ == "__main__":
    sys.exit("\n".join(f"Error: {each}" for each in check_start(Path(sys.argv[1]), os.environ)) or None)
