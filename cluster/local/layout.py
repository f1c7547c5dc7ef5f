"""Lays out the cluster that `up` runs on one machine: addresses, folders, configuration files and `cluster.json`.

This module plans the nodes, writes their configuration, and reads what an earlier `up` left in the folder. It does not
manage processes.

::

    DIR/
      cluster.toml    the cluster's id and size, written before any node is started
      cluster.json    the running nodes, written when all are ready, and removed when the next `up` starts
      postgres/       the server of `--postgres embedded`
      tls/            the certificates of `--tls`
      storage/        the backups of `--storage folder`
      files/          the root of the `file` handler, without a trash; `up` itself deletes nothing there
      n1.toml  n1.log  n1/    configuration, log and data folder of each node

Invariants: files are replaced atomically. `--fresh` removes only the two `cluster` files, and the configuration, log
and data folder of each node `nN`, even if `up` did not create that node.
"""

import fcntl
import json
import os
import shutil
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import tomlkit

from garbagetruck.base.addresses import PORT_MAX, split_address
from garbagetruck.base.files import PRIVATE, path_exists, path_is_file, path_is_folder, replace_file
from garbagetruck.base.reading import TOML_BYTES_MAX, FileError, read_toml
from garbagetruck.cluster.cleanup.registry import is_installed
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import merge_handler_tables, read_handlers_file
from garbagetruck.cluster.config.tables import MEMBERS_MAX
from garbagetruck.cluster.config.up_folder import CLUSTER_FILE, FILES_FOLDER, is_cluster_file_of_up
from garbagetruck.cluster.local.ports import (
    HOST,
    HTTP_PORT_OFFSET,
    PEER_PORT_OFFSET,
    RAFT_PORT_OFFSET,
    TLS_PORT_OFFSETS,
)
from garbagetruck.cluster.members.identity import DataFolder, IdentityError

TLS_FOLDER = "tls"
STORAGES = ("none", "folder", "postgres")
ACCESS_MODES = ("off", "observe", "enforce")
EMBEDDED = "embedded"
READY_MS_MAX = 600_000
"""The default timeout for all nodes to become ready. A restart with a million leases can take minutes."""

_GRACE = "2s"
"""The shortest grace there is, so that somebody who tries the cluster sees a file go."""
_LOCK = ".lock"
_RUNNING = "cluster.json"
_STORAGE = "storage"
_FILE_HANDLER = "file"
_WORKER = {"kind": "worker", "embargo_after_success": False}
_WORKER_HANDLERS = {"worker": _WORKER, "host": _WORKER | {"per_host": True}}
_USES = {
    _FILE_HANDLER: "files below {files}",
    "worker": "your own function or command",
    "host": "files on a worker's own disk",
}
_PER_PROCESS_PATHS = ("/dev/stdin", "/dev/fd/", "/proc/self/")


class UpError(Exception):
    """`up` cannot start the cluster as requested. The message gives the reason and what to do."""


class UpUsageError(UpError):
    """The options of `up` are invalid. No node was started or changed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UpOptions:
    """The command-line options of `up`."""

    data_dir: Path
    nodes: int = 3
    base_port: int = 7100
    storage: str = "none"
    postgres: str = ""
    """The server to use if `storage` is "postgres": an address, or `EMBEDDED`, which is the default."""
    fresh: bool = False
    """Whether to start an empty cluster. This removes the earlier nodes' data folders, but not the users' files."""
    restart: bool = False
    """Whether to restart a node that exits unexpectedly."""
    ready_ms_max: int = READY_MS_MAX
    """The timeout for all nodes to become ready."""
    file_roots: tuple[Path, ...] = ()
    """Further folders in which the `file` handler may delete, in addition to `DIR/files`."""
    handlers: Path | None = None
    """A TOML file with further `[handlers.NAME]` tables, and with limits for the `file` handler."""
    grants: Path | None = None
    access: str = ""
    """The access control mode, one of `ACCESS_MODES`. Defaults to "enforce" if `grants` is set, and otherwise "off"."""
    tls: bool = False
    """Whether to also serve the API with TLS. The caller must create the certificates in `TLS_FOLDER`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalNode:
    """The addresses and paths of one node of a local cluster."""

    id: str
    api: str
    http: str
    raft: str
    peer: str
    data_dir: Path
    config: Path
    log: Path
    bootstrap: bool
    """Whether to start the node with `--bootstrap`: its data folder is new, and the cluster has never been ready."""
    tls: Mapping[str, str] = field(default_factory=dict)
    """The node's TLS API addresses, with the same keys as `TLS_PORT_OFFSETS`. Empty without `--tls`."""

    @property
    def addresses(self) -> dict[str, str]:
        return {"api": self.api, "http": self.http, "raft": self.raft, "peer": self.peer, **self.tls}


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalCluster:
    """The id, folder and nodes of the cluster that `up` will start."""

    cluster_id: str
    folder: Path
    nodes: tuple[LocalNode, ...]


def validate_options(options: UpOptions) -> None:
    """Validate the options before anything is created. Raises `UpUsageError`."""
    if options.storage not in STORAGES:
        raise UpUsageError(f"--storage {options.storage} is not known; choose one of {', '.join(STORAGES)}")
    if options.postgres and options.storage != "postgres":
        raise UpUsageError(f"--postgres {EMBEDDED} or --postgres ADDRESS needs --storage postgres")
    if options.access not in ("", *ACCESS_MODES):
        raise UpUsageError(f"--access {options.access} is not known; choose one of {', '.join(ACCESS_MODES)}")
    if options.access not in ("", "off") and options.grants is None:
        raise UpUsageError(f"--access {options.access} needs --grants FILE; see `garbagetruck docs security`")
    if not 1 <= options.nodes <= MEMBERS_MAX:
        raise UpUsageError(f"--nodes {options.nodes} is out of bounds; choose from 1 to {MEMBERS_MAX}, ideally 3 or 5")
    base_port_max = PORT_MAX - PEER_PORT_OFFSET - options.nodes
    if not 1 <= options.base_port <= base_port_max:
        raise UpUsageError(f"--base-port {options.base_port} is out of bounds; choose from 1 to {base_port_max}")
    for root in options.file_roots:
        if not path_is_folder(root):
            raise UpUsageError(f"--file-root {root} is not a folder; make it first, or name another")


def plan_cluster(options: UpOptions, *, new_cluster_id: str) -> LocalCluster:
    """Plan the cluster's nodes, reusing the cluster id of an earlier `up` in the same folder. Raises `UpError`."""
    folder = _make_absolute(options.data_dir)
    earlier = None if options.fresh else _read_earlier_cluster(folder)
    served = path_exists(folder / _RUNNING) or (earlier is not None and earlier["served"])
    if earlier is not None and earlier["nodes"] != options.nodes:
        raise UpError(
            f"{folder} holds a cluster of {earlier['nodes']} nodes, and {options.nodes} were asked for;"
            f" use --nodes {earlier['nodes']}, another --data-dir, or --fresh to start a new cluster"
        )
    nodes = tuple(_plan_node(options, folder, number, served=served) for number in range(1, options.nodes + 1))
    cluster_id = new_cluster_id if earlier is None else earlier["id"]
    return LocalCluster(cluster_id=cluster_id, folder=folder, nodes=nodes)


def write_node_configs(cluster: LocalCluster, options: UpOptions, storage: Mapping[str, object] | None = None) -> str:
    """Write the nodes' configuration files, with `storage` as their `[storage]` table. Raises `UpError`.

    Returns a message for the user that lists the configured handlers.
    """
    folder = cluster.folder
    handlers, greeting = _build_handler_config(folder, options)
    try:
        if options.fresh:
            _remove_earlier_cluster(folder)
        served = not any(node.bootstrap for node in cluster.nodes)
        _write_cluster_toml(cluster, served=served)
        (folder / _RUNNING).unlink(missing_ok=True)
        (folder / FILES_FOLDER).mkdir(exist_ok=True)
        if options.storage == "folder":
            (folder / _STORAGE).mkdir(mode=0o700, exist_ok=True)
        update_handlers_file_copy(folder, options)
        for node in cluster.nodes:
            config = _build_node_config(cluster, node, options, storage, handlers)
            replace_file(node.config, tomlkit.dumps(config), mode=PRIVATE)  # handlers and the storage may have secrets
    except OSError as error:
        raise UpError(f"{folder} cannot be written: {error.strerror}; name another --data-dir") from error
    return greeting


@contextmanager
def lock_cluster_folder(folder: Path) -> Iterator[None]:
    """Lock the folder during the block, so that no other `up` can use it. Raises `UpError`."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        lock = (folder / _LOCK).open("a")
    except OSError as error:
        raise UpError(f"{folder} cannot be used: {error.strerror}; name another --data-dir") from error
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise UpError(f"another `up` runs in {folder}; stop it first, or name another --data-dir") from error
        yield


def was_removed(node: LocalNode) -> bool:
    """Return True if the node's data folder records that the node was removed from the cluster."""
    try:
        with DataFolder(node.data_dir) as folder:
            return folder.lock_and_read_identity().removed
    except IdentityError:
        return False


def write_cluster_json(cluster: LocalCluster, pids: Mapping[str, int]) -> None:
    """Write `cluster.json`, which lists the addresses, paths and process ids of the nodes in `pids`."""
    nodes = []
    for node in cluster.nodes:
        if node.id in pids:
            paths = {"data_dir": str(node.data_dir), "config": str(node.config), "log": str(node.log)}
            nodes.append({"id": node.id, "pid": pids[node.id], **node.addresses, **paths})
    content = {"cluster_id": cluster.cluster_id, "supervisor_pid": os.getpid(), "nodes": nodes}
    _write_cluster_toml(cluster, served=True)
    replace_file(cluster.folder / _RUNNING, json.dumps(content, indent=1) + "\n")


def check_ports(cluster: LocalCluster) -> None:
    """Raise `UpError` if any of the cluster's ports is already in use. The message lists all such addresses."""
    taken = [
        f"{address} ({node.id}'s {part})"
        for node in cluster.nodes
        for part, address in node.addresses.items()
        if not _is_address_free(address)
    ]
    if taken:
        leftovers = _describe_leftover_processes(cluster.folder)
        raise UpError(
            f"these addresses are in use already: {', '.join(taken)}; stop what listens there{leftovers},"
            " or choose other ports with --base-port"
        )


def _plan_node(options: UpOptions, folder: Path, number: int, *, served: bool) -> LocalNode:
    node_id = f"n{number}"
    data_dir = folder / node_id
    tls = {}
    if options.tls:
        tls = {name: f"{HOST}:{options.base_port + offset + number}" for name, offset in TLS_PORT_OFFSETS.items()}
    return LocalNode(
        id=node_id,
        api=f"{HOST}:{options.base_port + number}",
        http=f"{HOST}:{options.base_port + HTTP_PORT_OFFSET + number}",
        raft=f"{HOST}:{options.base_port + RAFT_PORT_OFFSET + number}",
        peer=f"{HOST}:{options.base_port + PEER_PORT_OFFSET + number}",
        data_dir=data_dir,
        config=folder / f"{node_id}.toml",
        log=folder / f"{node_id}.log",
        bootstrap=options.fresh or (not served and not path_exists(data_dir / "node.json")),
        tls=tls,
    )


def _read_earlier_cluster(folder: Path) -> dict[str, Any] | None:
    """Read the `cluster.toml` of an earlier `up`, or return None if the folder has none. Raises `UpError`."""
    path = folder / CLUSTER_FILE
    try:
        content = read_toml(path)
    except FileError as error:
        if error.is_missing:
            return None
        raise UpError(f"{error.what}; restore the file, or use --fresh to start a new cluster") from error
    if not is_cluster_file_of_up(content):
        raise UpError(f"{path} is damaged or not from `up`; restore the file, or use --fresh to start a new cluster")
    return content


def _build_node_config(
    cluster: LocalCluster,
    node: LocalNode,
    options: UpOptions,
    storage: Mapping[str, object] | None,
    handlers: Mapping[str, object],
) -> dict[str, Any]:
    if options.storage == "folder":
        storage = {"kind": "directory", "folder": str(cluster.folder / _STORAGE)}
    elif options.storage == "postgres":
        storage = storage or {"kind": "postgres"}
    config: dict[str, Any] = {
        "cluster": {
            "id": cluster.cluster_id,
            "initial_grace_min": _GRACE,
            "members": [
                {"id": each.id, "api": each.api, "http": each.http, "raft": each.raft, "peer": each.peer}
                for each in cluster.nodes
            ],
        },
        "node": {"id": node.id, "data_dir": str(node.data_dir)},
        "storage": storage or {},
        "log": {"format": "json"},
        **handlers,
    }
    if options.grants is not None:
        config["access"] = {"mode": options.access or "enforce", "grants": str(options.grants.absolute())}
    if node.tls:
        files = {"certificate": "api-localhost.pem", "key": "api-localhost.key", "client_authority": "api-ca.pem"}
        config["api_tls"] = {
            "listen": node.tls["api_tls"],
            "certificates_listen": node.tls["api_certificates"],
            **{key: str(cluster.folder / TLS_FOLDER / name) for key, name in files.items()},
        }
    return config


def _build_handler_config(folder: Path, options: UpOptions) -> tuple[dict[str, Any], str]:
    """Return the handler sections of a node's configuration, and a message for the user that lists the handlers.

    The nodes watch a copy of the `--handlers` file for changes. If the file can be read only once, like a pipe, its
    handlers are written directly into the configuration instead.
    """
    defaults: dict[str, Any] = {
        _FILE_HANDLER: {"roots": _name_file_roots(folder, options.file_roots), "default_root": True}
    }
    if _may_delete_directories(folder, options):
        defaults[_FILE_HANDLER]["directories"] = True
    if not is_installed("worker"):  # if a plug-in has the name "worker", these tables would configure it
        defaults |= _WORKER_HANDLERS
    file = options.handlers
    try:
        further = {} if file is None else read_handlers_file(file, has_file_handler=True)
    except SettingsError as error:
        raise UpError(f"--handlers {error}") from error
    user_defined = [name for name in further if name != _FILE_HANDLER]
    uses = [
        f"{name} ({_USES[name].format(files=folder / FILES_FOLDER)})" for name in defaults if name not in user_defined
    ]
    greeting = f"handlers: {', '.join((*uses, *user_defined))}; see `garbagetruck docs handlers`"
    if file is None or not path_is_file(file) or str(file).startswith(_PER_PROCESS_PATHS):
        return {"handlers": merge_handler_tables(defaults, further)}, greeting
    return {"handlers": defaults, "cleanup": {"handlers_file": str(_get_handlers_copy_path(file, folder))}}, greeting


def _may_delete_directories(folder: Path, options: UpOptions) -> bool:
    """Return True if the `file` handler should be allowed to delete directories.

    Two conditions must hold. The handler's only root must be the folder that `up` created. And this cluster must always
    have allowed it to delete directories, or else an old dead letter that names a directory could delete the whole
    tree.
    """
    if options.file_roots:
        return False
    try:
        earlier = read_toml(folder / "n1.toml")
        return options.fresh or earlier["handlers"][_FILE_HANDLER]["directories"] is True
    except FileError, KeyError, TypeError:
        return options.fresh or not path_exists(folder / "n1")


def update_handlers_file_copy(folder: Path, options: UpOptions) -> None:
    """Update the nodes' copy of the `--handlers` file. Raises `OSError`.

    The copy lets the nodes restart even after the original file is gone.
    """
    file = options.handlers
    if file is not None and path_is_file(file) and not str(file).startswith(_PER_PROCESS_PATHS):
        with file.open("rb") as stream:
            content = stream.read(TOML_BYTES_MAX + 1)  # the nodes report a file that is too large
        copy = _get_handlers_copy_path(file, folder)
        if not path_exists(copy) or copy.read_bytes() != content:
            replace_file(copy, content, mode=PRIVATE)


def _get_handlers_copy_path(file: Path, folder: Path) -> Path:
    return folder / f"copy-of-{file.name}"


def _name_file_roots(folder: Path, more: Sequence[Path]) -> dict[str, str]:
    """Return the `file` handler's roots by name. A name is the last path component, plus a number if it is taken."""
    roots = {FILES_FOLDER: str(folder / FILES_FOLDER)}
    for root in more:
        name = wanted = _make_absolute(root).name
        number = 2
        while name in roots:
            name = f"{wanted}-{number}"
            number += 1
        roots[name] = str(_make_absolute(root))
    return roots


def _make_absolute(path: Path) -> Path:
    """Make the path absolute. Resolve it only if it contains `..`, which the `file` handler refuses in a root.

    Other paths keep their symlinks, because the user may repoint those later.
    """
    return path.resolve() if ".." in path.parts else path.absolute()


def _write_cluster_toml(cluster: LocalCluster, *, served: bool) -> None:
    content = {"id": cluster.cluster_id, "nodes": len(cluster.nodes), "served": served}
    replace_file(cluster.folder / CLUSTER_FILE, tomlkit.dumps(content))


def _remove_earlier_cluster(folder: Path) -> None:
    """Remove the node folders, configurations and logs of an earlier `up`. Do nothing if there is no `cluster.toml`."""
    if not path_exists(folder / CLUSTER_FILE):
        return
    (folder / _RUNNING).unlink(missing_ok=True)
    for number in range(1, MEMBERS_MAX + 1):
        data_dir = folder / f"n{number}"
        if path_exists(data_dir / "node.json"):
            shutil.rmtree(data_dir)
        for suffix in (".toml", ".log"):
            (folder / f"n{number}{suffix}").unlink(missing_ok=True)
    (folder / CLUSTER_FILE).unlink()


def _is_address_free(address: str) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(split_address(address))
        except OSError:
            return False
    return True


def _describe_leftover_processes(folder: Path) -> str:
    """Return a hint that lists the live processes of an earlier `up`, which probably hold the ports, or "" if none."""
    try:
        content = json.loads((folder / _RUNNING).read_text(encoding="utf-8"))
        pids = [content["supervisor_pid"], *(node["pid"] for node in content["nodes"])]
    except OSError, ValueError, KeyError, TypeError:
        return ""
    alive = [str(pid) for pid in pids if isinstance(pid, int) and path_exists(Path(f"/proc/{pid}"))]
    return f" (an earlier cluster in this folder has live processes: {', '.join(alive)})" if alive else ""
