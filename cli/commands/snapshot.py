"""`garbagetruck snapshot`: create, list and verify snapshots, and restore a cluster from them."""

import asyncio
import os
import re
from collections.abc import Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import Annotated

import typer

from garbagetruck.base.commands import shell_quote
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.files import path_exists
from garbagetruck.cli.arguments.flags import (
    CONFIRMATION,
    CREDENTIALS,
    ENV_PREFIX,
    LOCAL,
    MUTATION,
    PAGING,
    Invocation,
    command,
    duration_option,
    parse_time_flag,
)
from garbagetruck.cli.calling import fetch_rows, run_with_client
from garbagetruck.cli.commands.config import load_settings_or_exit
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.advice import format_command
from garbagetruck.cli.output.render import (
    Column,
    Fields,
    Progress,
    fail,
    print_list,
    print_note,
    print_result,
    print_rows,
)
from garbagetruck.cli.output.shapes import Shape, format_utc, to_json
from garbagetruck.client import Snapshot, Truck
lazy from garbagetruck.cluster.backup.recovery import errors
lazy from garbagetruck.cluster.backup.recovery.report import report, reword_data_loss_warning
lazy from garbagetruck.cluster.backup.recovery.restore import (
    RestoreRequest,
    format_without_password,
    is_storage_location,
    restore_from,
)
lazy from garbagetruck.cluster.backup.recovery.snapshots import (
    LocalSnapshot,
    OutsideSnapshot,
    StorageLocation,
    find_snapshot_files,
    list_stored_snapshots,
    locate_storage,
    read_header,
    save_snapshot_file,
    verify_stored_snapshots,
)
lazy from garbagetruck.cluster.backup.recovery.snapshots import migrate as bring_up_to_date
lazy from garbagetruck.cluster.backup.recovery.snapshots import verify as verify_file
lazy from garbagetruck.cluster.backup.recovery.sources import Point
lazy from garbagetruck.cluster.config.settings import NodeSettings

PROGRESS_S = 2.0
"""The interval between progress messages, in seconds."""
SNAPSHOT_ID = re.compile(r"[0-9a-f]{32}")
"""Matches a snapshot id, as the nodes generate it."""
VERIFIED_SO_FAR = "{snapshot_id}: {chunks_verified} of {chunks} chunks, {bytes_verified:,} of {size_bytes:,} bytes"

app = typer.Typer(
    name="snapshot",
    description="Back up the cluster, and restore it after a disaster.",
    no_args_is_help=True,
)


def _declare_snapshot_source_option(verb: str) -> object:
    return typer.Option(
        "--from",
        envvar=f"GARBAGETRUCK_SNAPSHOT_{verb}_FROM",
        metavar="DATA_DIR|FILE|DSN|DIR",
        description="Read a storage (postgresql://... or a folder), a node's data folder or a file, without a cluster."
        " The password comes from storage.password_file of --config, PGPASSWORD or PGPASSFILE.",
    )


DataDir = Annotated[
    Path | None,
    typer.Option("--data-dir", metavar="DIR", description="Read a node's data folder directly, even while it runs."),
]
Config = Annotated[
    Path | None,
    typer.Option(
        "--config", metavar="FILE", description="With --from: a node's configuration, for the password and schema."
    ),
]
Cluster = Annotated[
    str,
    typer.Option(
        "--cluster",
        metavar="ID",
        description="With --from: the cluster's id. Default: that of --config, or the storage's only cluster.",
    ),
]


@command(
    app,
    "create",
    MUTATION,
    examples=["garbagetruck snapshot create", "garbagetruck snapshot create --node n2 --wait-timeout 1h -o json"],
)
def create(
    invocation: Invocation,
    node: Annotated[
        str, typer.Option(metavar="ID", description="The node that takes the snapshot. Default: the first to answer.")
    ] = "",
    wait_timeout: Annotated[
        int,
        duration_option("--wait-timeout", description="How long to wait at most. The snapshot continues after that."),
    ] = "10m",  # type: ignore[assignment]  # typer parses defaults, too
) -> None:
    """Take a snapshot now, and copy it to the storage."""

    async def create_with_progress(truck: Truck) -> Snapshot:
        taking = asyncio.ensure_future(truck.snapshots.create(node, patience=wait_timeout / 1_000))
        waited_s = 0.0
        while not taking.done():
            await asyncio.wait({taking}, timeout=PROGRESS_S)
            waited_s += PROGRESS_S
            if not taking.done():
                print_note(f"{node or 'the node'} is taking a snapshot and copying it ({waited_s:.0f} s so far)")
        return taking.result()

    taken = run_with_client(invocation, create_with_progress)
    sentence = f"snapshot {taken.id} of {taken.node_id}, up to entry {taken.applied_index}: {taken.size_bytes:,} bytes"
    print_result(invocation.output, to_json(taken), "snapshot_id", f"{sentence} in {taken.location}")


@command(app, "save", examples=["garbagetruck snapshot save backup.snap"])
def save(
    invocation: Invocation,
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", description="The file to write. An existing file is replaced only by a complete snapshot."
        ),
    ],
) -> None:
    """Save the cluster's state into a file.

    It needs no storage. `snapshot verify FILE` checks the file, and `snapshot restore --from FILE` restores it.
    """

    async def download_snapshot(truck: Truck) -> None:
        async with aclosing(truck.snapshots.save()) as chunks:
            async for chunk in chunks:
                unfinished.write(chunk)

    with _exit_on_error(), save_snapshot_file(file) as unfinished:
        run_with_client(invocation, download_snapshot)
    (row,) = map(_local_snapshot_to_row, _read_local_snapshots(file, read_header))
    sentence = "saved cluster {cluster_id} up to entry {index}: {size_bytes:,} bytes in {file}".format_map(row)
    print_result(invocation.output, row, "file", sentence)


@command(
    app,
    "list",
    PAGING,
    examples=[
        "garbagetruck snapshot list",
        "garbagetruck snapshot list --from postgresql://truck@localhost/trucks --config n1.toml -o json",
        "garbagetruck snapshot list --data-dir /var/lib/garbagetruck",
    ],
)
def list_(
    invocation: Invocation,
    source: Annotated[str, _declare_snapshot_source_option("LIST")] = "",
    data_dir: DataDir = None,
    config: Config = None,
    cluster: Cluster = "",
) -> None:
    """List the snapshots in the storage or on a disk. The latest comes first."""
    place = _resolve_snapshot_source(source, data_dir, config, cluster)
    more = ""
    if place is None:
        found, more = fetch_rows(invocation, lambda truck, size: truck.snapshots.list(page_size=size), to_json)
    elif isinstance(place, Path):
        local = [_local_snapshot_to_row(each) for each in _read_local_snapshots(place, read_header)]
        print_list(invocation.output, "snapshots", local[: invocation.rows_max], DISK_COLUMNS, "file")
        return
    else:
        with _exit_on_error():
            found = [_stored_snapshot_to_row(each) for each in list_stored_snapshots(place)][: invocation.rows_max]
    print_list(invocation.output, "snapshots", found, STORAGE_COLUMNS, "snapshot_id", more)


@command(
    app,
    "verify",
    examples=[
        "garbagetruck snapshot verify backup.snap",
        "garbagetruck snapshot verify",
        "garbagetruck snapshot verify 5f0c1d7e9a2b4c6d8e0f1a2b3c4d5e6f",
        "garbagetruck snapshot verify --from postgresql://truck@localhost/trucks --config n1.toml",
        "garbagetruck snapshot verify --data-dir /var/lib/garbagetruck -o json",
    ],
)
def verify(
    invocation: Invocation,
    snapshot_ids: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[FILE|ID]...",
            description="Files written by `snapshot save`, or ids of snapshots in the storage. Default: all in the"
            " storage.",
        ),
    ] = None,
    source: Annotated[str, _declare_snapshot_source_option("VERIFY")] = "",
    data_dir: Annotated[
        Path | None,
        typer.Option("--data-dir", metavar="DIR|FILE", description="Read a node's data folder, or one snapshot file."),
    ] = None,
    config: Config = None,
    cluster: Cluster = "",
) -> None:
    """Read snapshots completely, and report damage. The exit code is 1 if there is any.

    For a file, --from or --data-dir, this command checks the checksums and the digest of the state, and needs no
    cluster. Otherwise a node reads the storage, and checks only the checksums.
    """
    place = _resolve_snapshot_source(source, data_dir, config, cluster)
    names = list(snapshot_ids or [])
    if paths := _paths_to_verify(names, place):
        found = [_local_snapshot_to_row(each) for path in paths for each in _read_local_snapshots(path, verify_file)]
        print_list(invocation.output, "snapshots", found, DISK_VERIFIED_COLUMNS, "file")
    else:
        assert not isinstance(place, Path)
        found = _verify_through_node(invocation, names) if place is None else _verify_storage_directly(place, names)
        print_list(invocation.output, "snapshots", found, STORAGE_VERIFIED_COLUMNS, "snapshot_id")
    if not found:
        print_note("There is no snapshot yet, so nothing was verified.")
    if any(each["damage"] for each in found):
        raise typer.Exit(Exit.REFUSED)


@command(
    app,
    "migrate",
    common=LOCAL,
    examples=["garbagetruck snapshot migrate --from postgresql://owner@localhost/trucks --config n1.toml"],
)
def migrate(
    invocation: Invocation,
    source: Annotated[
        str,
        typer.Option(
            "--from",
            envvar="GARBAGETRUCK_SNAPSHOT_MIGRATE_FROM",
            metavar="DSN",
            description="The database, as the role that owns the schema. The password comes from the address,"
            " PGPASSWORD or PGPASSFILE.",
        ),
    ],
    config: Annotated[
        Path | None,
        typer.Option(
            "--config", metavar="FILE", description="A node's configuration, for storage.schema and timeouts."
        ),
    ] = None,
) -> None:
    """Create or upgrade the storage's tables in PostgreSQL.

    You need this only if storage.migrate is off, because the nodes' role may not change tables.
    """
    section = None if config is None else load_settings_or_exit(config, []).settings.storage
    with _exit_on_error():
        location, schema = bring_up_to_date(source, section)
    fields = {"location": location, "schema": schema}
    print_result(invocation.output, fields, "schema", f"schema {schema} in {location} is up to date")


def _paths_to_verify(names: list[str], place: StorageLocation | Path | None) -> list[Path]:
    """Return the files or data folders that `snapshot verify` should read.

    The list is empty if the command is to verify snapshots in a storage instead.
    """
    if isinstance(place, Path):
        if names:
            raise typer.BadParameter(
                "ids only work for a storage; to verify a snapshot on a node's disk, specify only the path of its file"
            )
        return [place]
    if place is not None:
        if any("/" in each for each in names):
            raise typer.BadParameter(
                "--from names a storage, so the arguments must be snapshot ids; to verify a file, omit --from"
            )
        return []
    paths = [each for each in names if _is_path(each)]
    if not paths:
        return []
    if any(map(is_storage_location, paths)):
        raise typer.BadParameter("an argument is a storage, not a snapshot file; specify a storage with --from")
    if paths != names:
        raise typer.BadParameter("specify either files or ids, not both")
    return list(map(Path, paths))


def _is_path(name: str) -> bool:
    """Return True if an argument is a path, and False if it is a snapshot id.

    A name with a dot or a slash counts as a path even if no such file exists. A file whose name looks like an id must
    be written with `./`.
    """
    return not SNAPSHOT_ID.fullmatch(name) and ("." in name or "/" in name or os.path.lexists(name))


def _verify_through_node(invocation: Invocation, ids: list[str]) -> list[Fields]:
    """Have a node verify these snapshots in the storage, or all of them if `ids` is empty. Return a row for each."""
    progress = Progress(PROGRESS_S)

    async def verify_snapshot(truck: Truck, snapshot_id: str) -> Fields:
        row: Fields = {}
        async for step in truck.snapshots.verify(snapshot_id):
            row = to_json(step) | {"leases": None, "resources": None}  # a node does not decode the snapshot
            progress.print_note(VERIFIED_SO_FAR.format_map(row))
        assert row, "the node ended the verification without sending a result"
        return row

    async def verify_all(truck: Truck) -> list[Fields]:
        wanted = ids or [each.id async for each in truck.snapshots.list()]
        return [await verify_snapshot(truck, each) for each in wanted]

    return run_with_client(invocation, verify_all)


def _verify_storage_directly(place: StorageLocation, ids: list[str]) -> list[Fields]:
    """Verify snapshots by reading the storage directly, without a cluster. Return a row for each."""

    def verification_result_to_row(step: OutsideSnapshot) -> Fields:
        return {**_stored_snapshot_to_row(step), **to_json(step, VERIFIED)}

    def print_progress(step: OutsideSnapshot) -> None:
        progress.print_note(VERIFIED_SO_FAR.format_map(verification_result_to_row(step)))

    progress = Progress(PROGRESS_S)
    with _exit_on_error():
        return list(map(verification_result_to_row, verify_stored_snapshots(place, ids, print_progress)))


def _resolve_snapshot_source(
    source: str, data_dir: Path | None, config: Path | None, cluster: str
) -> StorageLocation | Path | None:
    """Return the storage, data folder or file that the flags name, or None if the command should query the cluster."""
    if source and data_dir is not None:
        raise typer.BadParameter("--from and --data-dir cannot be combined; give only one")
    if (config is not None or cluster) and not source:
        raise typer.BadParameter(
            "--config and --cluster require --from; without --from, the command asks the cluster at --endpoints"
        )
    if not source:
        return data_dir
    if not is_storage_location(source):
        return Path(source)
    settings = None if config is None else load_settings_or_exit(config, []).settings
    section = None if settings is None else settings.storage
    configured_cluster = "" if settings is None else settings.cluster.id
    with _exit_on_error():
        return locate_storage(source, section, cluster or configured_cluster)


def _read_local_snapshots(place: Path, read: Callable[[Path], LocalSnapshot | None]) -> list[LocalSnapshot]:
    """Apply `read` to each snapshot file at this path, which is a file or a data folder, and return the results."""
    with _exit_on_error():
        return [seen for path in find_snapshot_files(place) if (seen := read(path)) is not None]


@contextmanager
def _exit_on_error() -> Iterator[None]:
    """Print a message and exit with the matching code if accessing a disk or a storage fails."""
    try:
        yield
    except errors.NothingToRestore as error:
        fail(error, Exit.NOT_FOUND)
    except errors.RestoreRefused as error:
        fail(error, Exit.PRECONDITION)
    except errors.SourceAway as error:
        fail(error, Exit.UNREACHABLE)
    except (errors.RecoveryError, OSError) as error:
        fail(error)


# -- Rows and columns --------------------------------------------------------------------------------------------------


DISK_COLUMNS = (
    Column("INDEX"),
    Column("TERM"),
    Column("INCARNATION"),
    Column("WRITTEN AT"),
    Column("BYTES", "size_bytes"),
    Column("DAMAGE"),
    Column("CLUSTER", "cluster_id", wide=True),
    Column("FILE", wide=True),
)
DISK_VERIFIED_COLUMNS = (
    Column("FILE"),
    Column("INDEX"),
    Column("LEASES"),
    Column("RESOURCES"),
    Column("DAMAGE"),
    Column("AT OFFSET", "offset"),
)
STORAGE_COLUMNS = (
    Column("ID", "snapshot_id"),
    Column("NODE", "node_id"),
    Column("INDEX"),
    Column("INCARNATION"),
    Column("TAKEN AT"),
    Column("BYTES", "size_bytes"),
    Column("TERM", wide=True),
    Column("CHUNKS", wide=True),
    Column("DIGEST", wide=True),
    Column("WHERE", "location", wide=True),
)
STORAGE_VERIFIED_COLUMNS = (
    Column("ID", "snapshot_id"),
    Column("NODE", "node_id"),
    Column("INDEX"),
    Column("CHUNKS", lambda row: f"{row['chunks_verified']}/{row['chunks']}"),
    Column("LEASES"),
    Column("RESOURCES"),
    Column("DAMAGE"),
)


ON_DISK = Shape(computed={"file": lambda found: str(found.path)}, left_out="path written_s header")
HEADER_KEYS = ("index", "term", "incarnation", "cluster_id", "snapshot_id")
IN_STORAGE = Shape(computed={"incarnation": attrgetter("incarnation.number")}, left_out="taken_at_ms")
VERIFIED = Shape(left_out="stored cluster_id")


def _local_snapshot_to_row(snapshot: LocalSnapshot) -> Fields:
    header = {key: snapshot.header and getattr(snapshot.header, key) for key in HEADER_KEYS}
    return header | to_json(snapshot, ON_DISK) | {"written_at": format_utc(int(snapshot.written_s * 1_000))}


def _stored_snapshot_to_row(snapshot: OutsideSnapshot) -> Fields:
    """Convert a snapshot in the storage into an output row with the same keys as for the client's `Snapshot`."""
    stored = snapshot.stored
    more = {"size_bytes": stored.size_bytes, "chunks": stored.chunks, "location": snapshot.location}
    return to_json(stored.header, IN_STORAGE) | {"taken_at": format_utc(stored.header.taken_at_ms)} | more


# -- restore -----------------------------------------------------------------------------------------------------------


INCARNATION_MAX = 8_191

From = Annotated[
    str,
    typer.Option(
        "--from",
        envvar="GARBAGETRUCK_SNAPSHOT_RESTORE_FROM",
        metavar="DATA_DIR|FILE|DSN|DIR",
        description="A stopped node's data folder, a file written by `snapshot save`,"
        " or the storage (postgresql://... or a folder)."
        " The password comes from storage.password_file of --config.",
    ),
]
NewConfig = Annotated[
    Path, typer.Option("--config", metavar="FILE", description="Configuration of the restored cluster's first node.")
]
NewFolder = Annotated[
    Path | None,
    typer.Option("--data-dir", metavar="DIR", description="The new, empty folder. Default: node.data_dir of --config."),
]
Incarnation = Annotated[
    int | None,
    typer.Option(
        "--incarnation",
        ge=1,
        le=INCARNATION_MAX,
        metavar="N",
        description="A number that rises with each restore. Default: one above the highest known.",
    ),
]
At = Annotated[
    str | None,
    typer.Option("--at", metavar="INDEX|TIME", description="From a storage: stop at this entry or time (ISO 8601)."),
]
OldClusterIsDead = Annotated[
    bool,
    typer.Option(
        "--old-cluster-is-dead",
        description="When restoring from a storage, skip the check that the old cluster has stopped writing to it.",
    ),
]


@command(
    app,
    "restore",
    CONFIRMATION,
    common=LOCAL,
    examples=[
        "garbagetruck snapshot restore --from /var/lib/garbagetruck --config n1.toml --data-dir /var/lib/garbagetruck-2",
        "garbagetruck snapshot restore --from postgresql://truck@localhost/trucks --config n1.toml --yes -o json",
        "garbagetruck snapshot restore --from /mnt/backup --at 2026-03-01T12:30:00+00:00 --config n1.toml",
        "garbagetruck snapshot restore --from /mnt/n3 --config n1.toml --incarnation 4 --yes -o json",
    ],
)
def restore(  # noqa: PLR0917  # typer reads flags from parameters
    invocation: Invocation,
    source: From,
    config: NewConfig,
    data_dir: NewFolder = None,
    incarnation: Incarnation = None,
    at: At = None,
    old_cluster_is_dead: OldClusterIsDead = False,
) -> None:
    """Restore a cluster that has lost most of its disks.

    The source is one node's disk, a file or the storage. A restore deletes nothing: cleanups are paused until you
    resume them, and every lease has its full TTL again.
    """
    settings = load_settings_or_exit(config, []).settings
    if not is_storage_location(source) and (at is not None or old_cluster_is_dead):
        raise typer.BadParameter(
            "--at and --old-cluster-is-dead are only for a storage, but --from is a data folder or file"
        )
    wanted = RestoreRequest(source, _parse_restore_point(at), old_cluster_is_dead, incarnation)
    if incarnation is None and not is_storage_location(source):
        print_note(
            "If this cluster was restored since this backup was made, pass an --incarnation above all earlier ones."
        )
    invocation.confirm(
        f"Cluster {settings.cluster.id} will be restored from {format_without_password(source)}."
        " Writes that this source"
        " lacks will be lost, and the old nodes can never rejoin."
    )
    with _exit_on_error():
        restored = restore_from(settings, wanted, data_dir)
    fields = report(restored)
    _print_restore_report(invocation, fields | {"next": _build_post_restore_commands(fields, config, settings)})


def _parse_restore_point(at: str | None) -> Point:
    """Parse the value of --at, which is a log index or a time. A time without a zone is in this machine's time zone."""
    if at is None:
        return Point()
    if at.isdecimal():
        return Point(index=int(at))
    try:
        return Point(wall_ms=parse_time_flag(at).first_ms)
    except typer.BadParameter as error:
        raise typer.BadParameter(f"--at {at} is neither an index nor a time like 2026-03-01T12:30:00+00:00") from error


# -- The restore's report ----------------------------------------------------------------------------------------------

REPORT = (Column("RESTORED", "what"), Column("", "value"))
NEEDS_CREDENTIALS = "with GARBAGETRUCK_TLS_AUTHORITY and your credentials set"
NOT_IN_REPORT = ("source", "wait_ms", "may_be_missing", "doubt", "next")
UNIT = Path("/etc/systemd/system/garbagetruck.service")
CHART_FILE = "found.py"
"""The file that the Helm chart mounts beside a node's configuration. If it exists, Helm installed the node."""


def _print_restore_report(invocation: Invocation, fields: Fields) -> None:
    if invocation.output in {"table", "wide"}:
        flat = {f"from_{key}": value for key, value in fields["source"].items()}
        flat |= {key: value for key, value in fields.items() if key not in NOT_IN_REPORT}
        flat["wait"] = None if fields["wait_ms"] is None else format_remaining(fields["wait_ms"])
        rows = [{"what": key.replace("_", " "), "value": value} for key, value in flat.items() if value is not None]
        print_rows(invocation.output, rows, REPORT, "what")
        print_note(*_format_advice_after_restore(fields))
    else:
        print_result(invocation.output, fields, "data_dir", "")


def _format_advice_after_restore(restored: Fields) -> list[str]:
    """Return the lines to print after a restore: which data may be missing, and the numbered next steps.

    The steps are in the same order as on the manual's page about disaster recovery.
    """
    missing = reword_data_loss_warning(restored["may_be_missing"])
    serve, check_step, resume, join = restored["next"]
    command_only = resume.rpartition("  # ")[0]
    steps = [
        serve,
        join,
        f"{command_only}  # run this as soon as your programs can reach the cluster",
        f"{check_step.partition('; ')[0]}  # this can wait a day: it shows how to settle what is in doubt",
    ]
    if NEEDS_CREDENTIALS in check_step:
        steps[2] += f", {NEEDS_CREDENTIALS}"
    return [missing, restored["doubt"], *(f"{number}. {each}" for number, each in enumerate(steps, start=1))]


def _build_post_restore_commands(restored: Fields, config: Path, settings: NodeSettings) -> list[str]:
    """Return the shell commands that the operator should run after a restore.

    They start the node, check its state, resume cleanups and add the other nodes.
    """
    data_dir = shell_quote(restored["data_dir"])
    wait_ms = restored["wait_ms"]
    credentials: Fields = {name: os.environ.get(f"{ENV_PREFIX}_{name.upper()}", "") for name in CREDENTIALS}
    there = Invocation(endpoints=str(settings.client_endpoint), **credentials)
    is_in_chart = path_exists(config.with_name(CHART_FILE))
    if is_in_chart:  # the operator reaches the pods at another address, so the commands omit --endpoints
        there = replace(there, endpoints=os.environ.get(f"{ENV_PREFIX}_ENDPOINTS") or Invocation.endpoints)
    has_tls = settings.api_tls.listen or settings.api_tls.certificates_listen
    first = f"{NEEDS_CREDENTIALS}, " if has_tls else ""
    serve = f"garbagetruck serve --config {shell_quote(str(config))} --node-data-dir {data_dir}  # it serves alone"
    wait = "after the wait that status shows" if wait_ms is None else f"{format_remaining(wait_ms)} later"
    join = f"serve --join with an empty folder and cluster.incarnation = {restored['incarnation']}"
    last = f"garbagetruck member add --help  # for each other node: {join}, then add it"
    with suppress(OSError):  # if there is no systemd unit, suggest running `serve` directly
        if f"--config {config.absolute()}" in UNIT.read_text():
            is_moved = Path(restored["data_dir"]).resolve() != settings.node.data_dir.resolve()
            move = f"first move {data_dir} to {shell_quote(str(settings.node.data_dir))}; " if is_moved else ""
            serve = f"sudo systemctl enable --now {UNIT.stem}  # {move}it serves alone"
            join = f"set incarnation = {restored['incarnation']} in cluster.toml, and run `send --join`"
            last = f"garbagetruck docs disaster-recovery  # for the other nodes: {join}"
    if is_in_chart:
        values = f"set incarnation to {restored['incarnation']} and restoring to false, and upgrade the release"
        serve = f"garbagetruck docs deploy/helm  # to start this node, {values}; it serves alone"
        last = "garbagetruck member add --help  # then add each other pod, from your workstation"
    if restored["later_entries"]:
        serve += (
            ". It first applies the log after the snapshot; "
            f"`garbagetruck snapshot verify --data-dir {data_dir}` previews the result"
        )
    resume = format_command(there, "cleanup resume --all-namespaces")
    check_commands = "; ".join(format_command(there, each) for each in ("status", "lease list -A", "cleanup list -A"))
    return [
        serve,
        f"{check_commands}  # {first}check that it is what you expect",
        f"{resume}  # when holders and handlers are back; cleanups begin {wait}",
        last,
    ]
