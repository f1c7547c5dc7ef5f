"""The checks that `config check` runs before a node starts: of its files, the storage, and the other members.

The checks read files and open connections as the node would, but change nothing. A certificate is tested by a TLS
handshake with itself. Each handler checks its own environment.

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

from garbagetruck.base.reading import FileError, check_pem_file
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.access.certificates import load_certificates
from garbagetruck.cluster.access.grants import GrantsError, find_misread_entries, parse_grants, read_grants_file
from garbagetruck.cluster.access.spellings import UNMATCHED, Spellings
from garbagetruck.cluster.backup.storage_setup import (
    StorageNotInstalled,
    find_storage_access_problems,
    history_warnings,
    open_storage,
)
from garbagetruck.cluster.cleanup.adapters import check_handlers, list_configured_stores, to_config_problem
from garbagetruck.cluster.cleanup.references.checks import check_places
from garbagetruck.cluster.cleanup.references.rights import Claimant, examine_places
from garbagetruck.cluster.cleanup.registry import build_registry
from garbagetruck.cluster.config.checks import (
    Problem,
    SettingsError,
    api_tls_settings,
    postgres_settings,
    raft_settings,
)
from garbagetruck.cluster.config.loading import LoadedSettings, load_settings
from garbagetruck.cluster.config.private_roots import find_private_root_warnings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.config.values import Address
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file.handler import list_configured_root_paths
from garbagetruck.cluster.handlers.file.roots import find_mount_warning
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql.advice import SHARE_THE_NAME
from garbagetruck.cluster.handlers.sql.warnings import find_statement_warnings
from garbagetruck.cluster.members.identity import DataFolder, IdentityError
from garbagetruck.cluster.node.incarnations import check_incarnation, read_identity
from garbagetruck.cluster.node.ineffective import find_ineffective_grants, list_ineffective_settings
from garbagetruck.cluster.node.world import SYSTEM_CLOCKS
from garbagetruck.cluster.raft.tls import describe_handshake_error, load, run_test_handshake, trusts_any_ca_of
from garbagetruck.cluster.store_comparison import find_duplicate_handlers

MEMBER_TIMEOUT_S = 3.0

_TLS_INIT_HINT = "`garbagetruck tls init` creates suitable files"


def check_configuration(
    path: Path,
    environ: Mapping[str, str],
    flags: Mapping[str, str],
    *,
    warn: Callable[[str], None],
    on_fault: Callable[[], None] = lambda: None,
    on_untested: Callable[[], None] = lambda: None,
    on_advice: Callable[[], None] = lambda: None,
) -> list[Problem]:
    """Run all checks on the configuration file at `path`, and return the problems.

    Warnings and notes are passed to `warn` as soon as they are found, because later checks may block for seconds.
    `on_fault` is called for each warning that is more than advice: a setting has no effect, or a handler may not work.
    `on_untested` is called for each note about something in a place that could not be tested.
    `on_advice` is called for each other warning.
    """

    def advise(warning: object) -> None:
        warn(f"Warning: {warning}")
        on_advice()

    def warn_of_fault(warning: object) -> None:
        warn(f"Warning: {warning}")
        on_fault()

    def note_untested(note: object) -> None:
        warn(f"Note: {note}")
        on_untested()

    try:
        loaded = load_settings(path, environ, flags)
    except SettingsError as error:
        return [*error.problems, *check_handlers(error.handlers)]
    settings = loaded.settings
    for warning in (*_ineffective_warnings(loaded), *find_private_root_warnings(settings), *_mount_warnings(settings)):
        warn_of_fault(warning)
    for warning in (*loaded.warnings, *_handler_warnings(settings), *_duplicate_database_warnings(settings)):
        advise(warning)
    for silent in _describe_unreachable_members(settings):
        warn(f"Note: {silent}")
    problems = [*_check_files(settings)]
    if not any(each.key == "storage.password_file" for each in problems):
        problems += find_storage_access_problems(settings.storage)
    if not problems:
        for warning in (*history_warnings(settings.storage), *_grant_warnings(settings)):
            advise(warning)
    problems += [
        *check_incarnation(loaded, warn=advise),
        *_check_api_still_exposed(settings),
        *check_handlers(
            settings.handlers,
            data_dir=settings.node.data_dir,
            cluster_id=settings.cluster.id,
            warn=warn_of_fault,
            note=lambda note: warn(f"Note: {note}"),
        ),
        *map(to_config_problem, check_places(settings.handlers)),
    ]
    _warn_of_places(settings, problems, warn_of_fault, note_untested)
    return problems


def _warn_of_places(
    settings: NodeSettings, problems: list[Problem], warn: Callable[[Problem], None], note: Callable[[Problem], None]
) -> None:
    """Report what would keep a node from cleaning a place. `problems` shows which handlers cannot be asked."""
    broken = {each.key.removeprefix("handlers.") for each in problems}
    claimant = Claimant(settings.cluster.id, settings.cluster.incarnation, is_new=read_identity(settings) is None)
    for key, found in examine_places(settings.handlers, settings.node.data_dir, broken, claimant):
        for text in found.warnings:
            warn(Problem(key, text))
        for text in found.notes:
            note(Problem(key, text))


def find_startup_problems(path: Path, environ: Mapping[str, str]) -> list[str]:
    """Return the problems in a node's own files that would prevent it from starting.

    The storage and the handlers' stores are not contacted, because a node can start while they are down.
    """
    try:
        settings = load_settings(path, environ).settings
        open_storage(settings.storage, settings.cluster.id, Executor(), who="check")
    except (SettingsError, StorageNotInstalled) as error:
        return str(error).splitlines()
    return [*map(str, (*_check_files(settings), *check_handlers(settings.handlers, look=False)))]


def _check_files(settings: NodeSettings) -> Iterator[Problem]:
    """Yield the problems with the certificate, grant and password files that the settings name. This call blocks."""
    yield from check_peer_certificate(settings)
    yield from check_api_certificate(settings)
    yield from check_authorities_are_separate(settings.raft.tls_authority, settings.api_tls.client_authority)
    yield from check_grants(settings.access.grants)
    if settings.storage.kind == "postgres":
        try:
            postgres_settings(settings.storage).read_password()
        except FileError as error:
            yield Problem("storage.password_file", error.what, error.remedy)


def _check_api_still_exposed(settings: NodeSettings) -> Iterator[Problem]:
    try:
        DataFolder(settings.node.data_dir).check_api_still_exposed(loopback_only=settings.is_loopback_only)
    except IdentityError as error:
        yield Problem("node.api", str(error))
    except PermissionError:  # Only the node's user may look into its data folder.
        return


def check_authorities_are_separate(of_nodes: Path | None, of_clients: Path | None) -> Iterator[Problem]:
    """Yield a problem if the nodes' CA also accepts client certificates, which would let a client pose as a node.

    A node also runs this check when it starts.
    """
    with suppress(OSError):  # other checks report unusable files
        if of_nodes and of_clients and trusts_any_ca_of(of_nodes, of_clients):
            problem = "raft.tls_authority accepts the same certificates, so a client could pass for a node"
            yield Problem("api_tls.client_authority", problem, f"use another authority for clients; {_TLS_INIT_HINT}")


def check_grants(path: Path | None) -> Iterator[Problem]:
    """Yield a problem if the grants file at `path` is unreadable or invalid."""
    try:
        if path is not None:
            parse_grants(read_grants_file(path))
    except FileError as error:
        yield Problem("access.grants", error.what, error.remedy)
    except GrantsError as error:
        yield Problem("access.grants", f"{path}: {error}")


def _ineffective_warnings(loaded: LoadedSettings) -> list[str]:
    """Return the warnings about settings without effect. `check_handlers` reports the handlers that are invalid."""
    settings = loaded.settings
    handlers = build_registry(settings.handlers.values(), run_blocking=run_directly, faults=[]).handlers
    warnings = list_ineffective_settings(loaded, settings, handlers, [each.id for each in settings.cluster.members])
    if settings.access.grants is not None:
        with suppress(FileError, GrantsError):  # `check_grants` reports these errors
            warnings += find_ineffective_grants(parse_grants(read_grants_file(settings.access.grants)), settings)
    return warnings


def _grant_warnings(settings: NodeSettings) -> Iterator[str]:
    """Yield warnings about the grants file, such as entries that match no configured store. The file must be valid."""
    if settings.access.grants is None:
        return
    grants = parse_grants(read_grants_file(settings.access.grants))
    yield from find_misread_entries(grants)
    for warning in Spellings(list_configured_stores(settings.handlers)).with_resolved_symlinks(grants).warnings(grants):
        moved = (
            " (if a store has moved, its targets are still recorded under its old location, so this entry may be"
            " right; `access check` takes that into account)"
        )
        if warning.endswith(UNMATCHED):
            yield warning + moved
        else:
            yield warning


def check_api_certificate(settings: NodeSettings) -> Iterator[Problem]:
    """Yield a problem if clients could not connect with the certificate and key in `[api_tls]`."""
    try:
        now_ms = SYSTEM_CLOCKS.wall_ns() // NS_PER_MS
        tls = api_tls_settings(settings)
        if tls and (why := load_certificates(tls).explain_invalid_dates(tls, now_ms)):
            key, _, problem = why.partition(": ")
            yield Problem(key, problem, "check the clock, or run `garbagetruck tls renew`")
    except OSError as error:
        yield Problem("api_tls", str(error).removeprefix("api_tls."), _TLS_INIT_HINT)


def _duplicate_database_warnings(settings: NodeSettings) -> Iterator[str]:
    """Yield a warning for each pair of `sql` handlers that use one database, but name it differently in targets."""
    stores = list_configured_stores({name: each for name, each in settings.handlers.items() if each.kind == "sql"})
    for place, first, second in find_duplicate_handlers(stores):
        yield (
            f"handlers.{second}.database: the handler {first!r} has another name for {place}, so the cluster refuses"
            f" the leases of whichever is used second; {SHARE_THE_NAME}"
        )


def _mount_warnings(settings: NodeSettings) -> Iterator[str]:
    """Yield a warning for each root whose mount makes cleanups less safe."""
    for each in settings.handlers.values():
        with suppress(HandlerSettingsError):  # `check_handlers` reports this error
            real_roots = map(os.path.realpath, list_configured_root_paths([each]))
            yield from filter(None, map(find_mount_warning, real_roots))


def _handler_warnings(settings: NodeSettings) -> Iterator[str]:
    """Yield warnings about handler options that are valid, but may not do what the operator expects."""
    for each in settings.handlers.values():
        options = each.options_with_secrets()
        if each.kind == "sql":
            yield from find_statement_warnings(each.name, options)
        elif each.kind == "s3" and _may_miss_uploads(options):
            yield (
                f"handlers.{each.name}: cleaning a prefix leaves unfinished uploads behind if the store lists them by"
                " exact key only, as MinIO does after a restart; let the store expire them, and set uploads = true"
                " to end this warning"
            )


def _may_miss_uploads(options: Mapping[str, object]) -> bool:
    """Return True for an `s3` handler whose store may list uploads by exact key only. No response shows that flaw."""
    is_other_store = bool(options.get("endpoint_url")) and options.get("fence") != "gcs"
    return is_other_store and "uploads" not in options


def _describe_unreachable_members(settings: NodeSettings) -> list[str]:
    """Return a note for each member that cannot be reached.

    These are notes rather than errors, because the cluster may not be running yet.
    """
    node = settings.node

    async def probe_member(name: str, ports: Mapping[str, Address]) -> str:
        answers = await asyncio.gather(*map(_accepts_connection, ports.values()))
        silent = [f"{ports[kind]} ({kind})" for kind, answered in zip(ports, answers, strict=True) if not answered]
        note = f"member {name} does not answer at {' and '.join(silent)}; if it runs, check addresses and firewalls"
        return note if silent else ""

    async def probe_all_members() -> list[str]:
        ports = {
            each.id: {
                "raft": node.raft_routes.get(each.id, each.raft),
                "peer": node.peer_routes.get(each.id, each.peer),
            }
            for each in settings.cluster.members
            if each.id != node.id
        }
        return await asyncio.gather(*(probe_member(name, each) for name, each in ports.items()))

    return list(filter(None, asyncio.run(probe_all_members())))


async def _accepts_connection(address: Address) -> bool:
    try:
        async with asyncio.timeout(MEMBER_TIMEOUT_S):
            _, writer = await asyncio.open_connection(address.host, address.port)
    except OSError, UnicodeError:
        return False
    writer.close()
    return True


def check_peer_certificate(settings: NodeSettings) -> Iterator[Problem]:
    """Yield the problems for which a peer that trusts the same CAs would reject this node's certificate."""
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
            check_pem_file(path)
        except FileError as error:
            unreadable = True
            yield Problem(key, error.what, f"{error.remedy}; {_TLS_INIT_HINT}")
    if unreadable:
        return
    try:
        shown = run_test_handshake(load(files))
    except ssl.SSLCertVerificationError as error:
        reason = describe_handshake_error(error)
        problem = f"raft.tls_authority cannot verify {' or '.join(certificates.values())}: {reason}"
        yield Problem("raft.tls_certificate", problem, "get a certificate that the nodes' authority has signed")
    except OSError as error:
        yield Problem("raft.tls_certificate", str(error), f"use PEM files that belong together; {_TLS_INIT_HINT}")
    else:
        cluster_id = settings.cluster.id
        node_id = settings.node.id
        for (key, certificate), names in zip(certificates.items(), shown, strict=False):
            if names is None or not names.matches_node(cluster_id=cluster_id, node_id=node_id):
                problem = f"{certificate} is not valid for node {node_id} of cluster {cluster_id}"
                yield Problem(
                    key, problem, f"create a matching one: garbagetruck tls init {cluster_id} --node {node_id}"
                )


if __name__ == "__main__":
    errors = [f"Error: {each}" for each in find_startup_problems(Path(sys.argv[1]), os.environ)]
    sys.exit("\n".join(errors) or None)
