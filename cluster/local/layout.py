"""A cluster on one machine, as `up` lays it out: addresses, folders, configuration files and `cluster.json`.

Duty: plan the nodes of a folder, write what they are started with, and read what an earlier `up` left there.

::

    DIR/
      cluster.toml    id and size of the cluster, written before any node is started
      cluster.json    what runs: written when every node serves, removed when the next `up` begins
      postgres/       the server of `--postgres embedded`
      tls/            the certificates of `--tls`
      storage/        the copies of `--storage folder`
      files/          what the `file` handler may clean; never touched by `up` itself
      n1.toml  n1.log  n1/    configuration, log and data folder of each node

Invariants: files are replaced whole; nothing that `up` did not write is ever removed.
Must not know: processes.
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
from garbagetruck.base.files import PRIVATE, replace_file
from garbagetruck.base.reading import TOML_BYTES_MAX, FileError, read_toml
from garbagetruck.cluster.cleanup.registry import is_installed
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import read_handlers_file, with_further_handlers
from garbagetruck.cluster.config.tables import MEMBERS_MAX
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
ALSO_NONE = ("directory", "memory")
"""These values of `storage.kind` make no copies either, and `--storage` still takes them."""
ACCESS_MODES = ("off", "observe", "enforce")
EMBEDDED = "embedded"
READY_MS_MAX = 600_000
"""With a million leases on a slow machine, nodes that start again take minutes."""

_LOCK = ".lock"
_CLUSTER = "cluster.toml"
_RUNNING = "cluster.json"
_STORAGE = "storage"
_FILES = "files"
_FILE_HANDLER = "file"
_WORKER = {"kind": "worker", "embargo_after_success": False}
_WORKER_HANDLERS = {"worker": _WORKER, "host": _WORKER | {"per_host": True}}
_USES = {
    _FILE_HANDLER: "files below {files}",
    "worker": "your own function or command",
    "host": "files on a worker's own disk",
}
_OF_THIS_PROCESS = ("/dev/stdin", "/dev/fd/", "/proc/self/")


class UpError(Exception):
    """The cluster cannot be started as asked; the message says why, and what to do."""


class UpUsageError(UpError):
    """The options are invalid. Nothing was changed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UpOptions:
    """The options of `up`."""

    data_dir: Path
    nodes: int = 3
    base_port: int = 7100
    storage: str = "directory"
    postgres: str = ""
    """For `storage` postgres: `EMBEDDED`, which is the default, or a server's address."""
    fresh: bool = False
    """Begin with an empty cluster: the nodes' folders of an earlier one are removed, files are not."""
    restart: bool = False
    """Start a node again that ended by itself."""
    ready_ms_max: int = READY_MS_MAX
    """How long the nodes may take until all of them serve."""
    file_roots: tuple[Path, ...] = ()
    """Roots of the `file` handler beside `DIR/files`."""
    handlers: Path | None = None
    """A TOML file with further `[handlers.NAME]` tables, and with limits for the `file` handler."""
    grants: Path | None = None
    access: str = ""
    """One of `ACCESS_MODES`. Default: enforce with `grants`, else off."""
    tls: bool = False
    """Also serve the API with TLS. The caller makes the certificates in `TLS_FOLDER`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalNode:
    """One planned node."""

    id: str
    api: str
    http: str
    raft: str
    peer: str
    data_dir: Path
    config: Path
    log: Path
    bootstrap: bool
    """Whether its folder is new, and was never part of a cluster that served."""
    tls: Mapping[str, str] = field(default_factory=dict)
    """The addresses of the API with TLS, by the names of `TLS_PORT_OFFSETS`."""

    @property
    def addresses(self) -> dict[str, str]:
        return {"api": self.api, "http": self.http, "raft": self.raft, "peer": self.peer, **self.tls}


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalCluster:
    """A planned cluster."""

    cluster_id: str
    folder: Path
    nodes: tuple[LocalNode, ...]


def check(options: UpOptions) -> None:
    """Validate the options before anything is created. Raises `UpUsageError`."""
    if options.storage not in STORAGES + ALSO_NONE:
        raise UpUsageError(f"--storage {options.storage} is not known; choose one of {', '.join(STORAGES)}")
    if options.postgres and options.storage != "postgres":
        raise UpUsageError(f"--postgres {EMBEDDED} or an address goes with --storage postgres")
    if options.access not in ("", *ACCESS_MODES):
        raise UpUsageError(f"--access {options.access} is not known; choose one of {', '.join(ACCESS_MODES)}")
    if options.access not in ("", "off") and options.grants is None:
        raise UpUsageError(f"--access {options.access} needs --grants FILE; see `garbagetruck docs security`")
    if not 1 <= options.nodes <= MEMBERS_MAX:
        raise UpUsageError(f"--nodes {options.nodes} is out of bounds; choose from 1 to {MEMBERS_MAX}, 3 or 5 best")
    base_port_max = PORT_MAX - PEER_PORT_OFFSET - options.nodes
    if not 1 <= options.base_port <= base_port_max:
        raise UpUsageError(f"--base-port {options.base_port} is out of bounds; choose from 1 to {base_port_max}")
    for root in options.file_roots:
        if not root.is_dir():
            raise UpUsageError(f"--file-root {root} is not a folder; make it first, or name another")


def plan(options: UpOptions, *, new_cluster_id: str) -> LocalCluster:
    """Decide what to start, keeping what an earlier `up` decided for this folder. Raises `UpError`."""
    folder = _absolute(options.data_dir)
    earlier = None if options.fresh else _earlier(folder)
    served = (folder / _RUNNING).exists() or (earlier is not None and earlier["served"])
    if earlier is not None and earlier["nodes"] != options.nodes:
        raise UpError(
            f"{folder} holds a cluster of {earlier['nodes']} nodes, and {options.nodes} were asked for;"
            f" use --nodes {earlier['nodes']}, another --data-dir, or --fresh to begin anew"
        )
    nodes = tuple(_node(options, folder, number, served=served) for number in range(1, options.nodes + 1))
    return LocalCluster(cluster_id=earlier["id"] if earlier is not None else new_cluster_id, folder=folder, nodes=nodes)


def prepare(cluster: LocalCluster, options: UpOptions, storage: Mapping[str, object] | None = None) -> str:
    """Write the nodes' configuration files, with `storage` as their `[storage]` table. Raises `UpError`.

    Returns a sentence that names the handlers.
    """
    folder = cluster.folder
    handlers, greeting = _handlers_of(folder, options)
    try:
        if options.fresh:
            _remove_earlier(folder)
        served = not any(node.bootstrap for node in cluster.nodes)
        _write_cluster(cluster, served=served)
        (folder / _RUNNING).unlink(missing_ok=True)
        (folder / _FILES).mkdir(exist_ok=True)
        if options.storage == "folder":
            (folder / _STORAGE).mkdir(mode=0o700, exist_ok=True)
        copy_handlers(folder, options)
        for node in cluster.nodes:
            replace_file(node.config, tomlkit.dumps(_config_of(cluster, node, options, storage, handlers)))
    except OSError as error:
        raise UpError(f"{folder} cannot be written: {error.strerror}; name another --data-dir") from error
    return greeting


@contextmanager
def exclusive(folder: Path) -> Iterator[None]:
    """Keep every other `up` out of this folder. Raises `UpError`."""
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
    """Whether the node was removed from the cluster."""
    try:
        with DataFolder(node.data_dir) as folder:
            return folder.look().removed
    except IdentityError:
        return False


def announce(cluster: LocalCluster, pids: Mapping[str, int]) -> None:
    """Write `cluster.json`, which lists the nodes in `pids` as serving."""
    shown = ("data_dir", "config", "log")
    nodes = [
        {"id": node.id, "pid": pids[node.id], **node.addresses, **{name: str(getattr(node, name)) for name in shown}}
        for node in cluster.nodes
        if node.id in pids
    ]
    content = {"cluster_id": cluster.cluster_id, "supervisor_pid": os.getpid(), "nodes": nodes}
    _write_cluster(cluster, served=True)
    replace_file(cluster.folder / _RUNNING, json.dumps(content, indent=1) + "\n")


def check_ports(cluster: LocalCluster) -> None:
    """Raise `UpError` that names every address of the plan that is taken."""
    taken = [
        f"{address} ({node.id}'s {part})"
        for node in cluster.nodes
        for part, address in node.addresses.items()
        if not _is_free(address)
    ]
    if taken:
        raise UpError(
            f"in use already: {', '.join(taken)}; stop what listens there{_still_running(cluster.folder)},"
            " or choose other ports with --base-port"
        )


def _node(options: UpOptions, folder: Path, number: int, *, served: bool) -> LocalNode:
    node_id = f"n{number}"
    data_dir = folder / node_id
    return LocalNode(
        id=node_id,
        api=f"{HOST}:{options.base_port + number}",
        http=f"{HOST}:{options.base_port + HTTP_PORT_OFFSET + number}",
        raft=f"{HOST}:{options.base_port + RAFT_PORT_OFFSET + number}",
        peer=f"{HOST}:{options.base_port + PEER_PORT_OFFSET + number}",
        data_dir=data_dir,
        config=folder / f"{node_id}.toml",
        log=folder / f"{node_id}.log",
        bootstrap=options.fresh or (not served and not (data_dir / "node.json").exists()),
        tls={name: f"{HOST}:{options.base_port + at + number}" for name, at in TLS_PORT_OFFSETS.items() if options.tls},
    )


def _earlier(folder: Path) -> dict[str, Any] | None:
    """What `cluster.toml` says, None when there is no cluster in this folder."""
    path = folder / _CLUSTER
    try:
        content = read_toml(path)
    except FileError as error:
        if error.is_missing:
            return None
        raise UpError(f"{error.what}; bring it back, or use --fresh to begin anew") from error
    types: dict[str, type] = {"id": str, "nodes": int, "served": bool}
    if set(content) != set(types) or any(type(content[name]) is not kind for name, kind in types.items()):
        raise UpError(f"{path} is not what `up` writes; bring it back, or use --fresh to begin anew")
    return content


def _config_of(
    cluster: LocalCluster,
    node: LocalNode,
    options: UpOptions,
    storage: Mapping[str, object] | None,
    handlers: Mapping[str, object],
) -> dict[str, Any]:
    if options.storage == "folder":
        storage = {"kind": "directory", "folder": str(cluster.folder / _STORAGE)}
    config: dict[str, Any] = {
        "cluster": {
            "id": cluster.cluster_id,
            "members": [
                {"id": each.id, "api": each.api, "http": each.http, "raft": each.raft, "peer": each.peer}
                for each in cluster.nodes
            ],
        },
        "node": {"id": node.id, "data_dir": str(node.data_dir)},
        "storage": storage or {"kind": "directory" if options.storage == "none" else options.storage},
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


def _handlers_of(folder: Path, options: UpOptions) -> tuple[dict[str, Any], str]:
    """The parts of a node's configuration that declare handlers, and a sentence about them.

    Nodes follow a copy of the user's file, unless that can be read only once.
    """
    own: dict[str, Any] = {_FILE_HANDLER: {"roots": _roots(folder, options.file_roots), "default_root": True}}
    if _removes_directories(folder, options):
        own[_FILE_HANDLER]["directories"] = True
    if not is_installed("worker"):  # a plug-in of that name would get these tables
        own |= _WORKER_HANDLERS
    file = options.handlers
    try:
        further = {} if file is None else read_handlers_file(file, has_file_handler=True)
    except SettingsError as error:
        raise UpError(f"--handlers {error}") from error
    theirs = [name for name in further if name != _FILE_HANDLER]
    uses = [f"{name} ({_USES[name].format(files=folder / _FILES)})" for name in own if name not in theirs]
    greeting = f"handlers: {', '.join((*uses, *theirs))}; see `garbagetruck docs handlers`"
    if file is None or not file.is_file() or str(file).startswith(_OF_THIS_PROCESS):
        return {"handlers": with_further_handlers(own, further)}, greeting
    return {"handlers": own, "cleanup": {"handlers_file": str(_copy_of(file, folder))}}, greeting


def _removes_directories(folder: Path, options: UpOptions) -> bool:
    """Only in the folder that `up` made, and only if this cluster always did: an old dead letter may name a tree."""
    if options.file_roots:
        return False
    try:
        earlier = read_toml(folder / "n1.toml")
        return options.fresh or earlier["handlers"][_FILE_HANDLER]["directories"] is True
    except (FileError, KeyError, TypeError):
        return options.fresh or not (folder / "n1").exists()


def copy_handlers(folder: Path, options: UpOptions) -> None:
    """Bring the nodes' copy of `--handlers` up to date. With it they can restart after the file is gone.

    Raises `OSError`.
    """
    file = options.handlers
    if file is not None and file.is_file() and not str(file).startswith(_OF_THIS_PROCESS):
        with file.open("rb") as stream:
            content = stream.read(TOML_BYTES_MAX + 1)  # the nodes report a file that is too large
        copy = _copy_of(file, folder)
        if not copy.exists() or copy.read_bytes() != content:
            replace_file(copy, content, mode=PRIVATE)


def _copy_of(file: Path, folder: Path) -> Path:
    return folder / f"copy-of-{file.name}"


def _roots(folder: Path, more: Sequence[Path]) -> dict[str, str]:
    """Name each root by its last path component, with a number appended if that name is taken."""
    roots = {_FILES: str(folder / _FILES)}
    for root in more:
        name = wanted = _absolute(root).name
        number = 2
        while name in roots:
            name = f"{wanted}-{number}"
            number = number + 1
        roots[name] = str(_absolute(root))
    return roots


def _absolute(path: Path) -> Path:
    """The `file` handler refuses roots with `..`. Other paths keep their links, which may be swapped later."""
    return path.resolve() if ".." in path.parts else path.absolute()


def _write_cluster(cluster: LocalCluster, *, served: bool) -> None:
    content = {"id": cluster.cluster_id, "nodes": len(cluster.nodes), "served": served}
    replace_file(cluster.folder / _CLUSTER, tomlkit.dumps(content))


def _remove_earlier(folder: Path) -> None:
    """Remove the nodes of an earlier `up`, and nothing else. Without its `cluster.toml` there is no earlier `up`."""
    if not (folder / _CLUSTER).exists():
        return
    (folder / _RUNNING).unlink(missing_ok=True)
    for number in range(1, MEMBERS_MAX + 1):
        data_dir = folder / f"n{number}"
        if (data_dir / "node.json").exists():
            shutil.rmtree(data_dir)
        for suffix in (".toml", ".log"):
            (folder / f"n{number}{suffix}").unlink(missing_ok=True)
    (folder / _CLUSTER).unlink()


def _is_free(address: str) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(split_address(address))
        except OSError:
            return False
    return True


def _still_running(folder: Path) -> str:
    """Name the processes of an earlier `up` that are alive, since they are the likeliest to hold the ports."""
    try:
        content = json.loads((folder / _RUNNING).read_text(encoding="utf-8"))
        pids = [content["supervisor_pid"], *(node["pid"] for node in content["nodes"])]
    except (OSError, ValueError, KeyError, TypeError):
        return ""
    alive = [str(pid) for pid in pids if isinstance(pid, int) and Path(f"/proc/{pid}").exists()]
    return f" (an earlier cluster in this folder has live processes: {', '.join(alive)})" if alive else ""
