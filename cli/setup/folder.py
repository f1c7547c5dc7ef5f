"""The operator's folder for a cluster on machines with systemd.

::

    FOLDER/
      cluster.toml, grants.toml, NAME.token, secrets/, tls/     the sources, which belong to the operator
      HOST/, NAME.env, machines, send                           derived from the sources at each run
      HOST/founder     exists from the creating run until that machine has founded the cluster
      written.json     the machines, and the digest of each derived file

A source is only created or appended to. The founder is chosen only by the run that creates the folder.
`operator_folder.py` has the other invariants.
"""

import re
import sysconfig
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import tomlkit
from typing_extensions import override

from garbagetruck.base.addresses import is_loopback
from garbagetruck.base.files import is_there
from garbagetruck.cli.arguments.lists import check_new_root
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.setup import choices, machine, operator_folder
from garbagetruck.cli.setup.choices import SCRATCH, node_id_of
from garbagetruck.cli.setup.operator_folder import AUTHORITIES, DATABASE_PASSWORD, GRANTS, OperatorFolder
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.config.tables import HANDLERS, parse_handler
from garbagetruck.cluster.handlers.file.handler import configured_roots

REPEAT_ROOT = "repeat --root for each folder"
CLUSTER = "cluster.toml"
FOUNDER = "founder"
# Releases have offered these names here.
RECORD = operator_folder.RECORD
FILE_BYTES_MAX = operator_folder.FILE_BYTES_MAX
CERTIFICATE_DAYS = operator_folder.CERTIFICATE_DAYS
SetupError = operator_folder.SetupError

_RESERVED = re.compile(r"tls|secrets|send|machines|ca|api-ca|.*\.(toml|token|env|json)")
_ENVIRONMENTS = {"app": "", "worker": "", SCRATCH: SCRATCH}
"""The grants whose variables each machine gets, with their namespaces."""
_NODE_HEADER = "# Made by `garbagetruck init` from cluster.toml. To change all nodes, edit that file.\n\n"


class Folder(OperatorFolder):
    """The operator's folder, and in it a folder for each machine."""

    def __init__(self, path: Path, templates: Path) -> None:
        super().__init__(path, templates)
        self.hosts: list[str] = []

    @override
    def _remembered(self) -> dict[str, Any]:
        return {"machines": self.hosts}

    @override
    def _recall(self, record: dict[str, Any]) -> None:
        recorded = choices.hosts_of(record["machines"])
        self.hosts = [each for each in recorded if is_there(self.path / each)]
        self.warnings += [
            f"{each} has no folder any more, and is forgotten" for each in recorded if each not in self.hosts
        ]
        if not self.hosts:
            self.warnings.append("no machine is left to join; restore the cluster, or name a new folder to found one")

    @property
    def founder(self) -> str:
        return next((each for each in self.hosts if self._has(f"{each}/{FOUNDER}")), "")

    # -- Sources -------------------------------------------------------------------------------------------------------

    def create(self, roots: Sequence[str], scratch: str) -> None:
        """Plan the sources of a new cluster."""
        for root in roots:
            check_new_root(root, "--root", REPEAT_ROOT)
        cluster_id = self._begin_cluster(self.path.resolve().name)
        self._append(CLUSTER, choices.cluster_tables(cluster_id, roots, has_scratch=bool(scratch)))
        proofs = {each: self._new_token(each) for each in ("admin", "app", "worker")}
        self._append(GRANTS, choices.first_grants([*roots, scratch] if scratch else roots, **proofs))

    def require_roots(self, roots: Sequence[str]) -> None:
        if missing := [each for each in roots if each not in self._roots()]:
            check_new_root(missing[0], "--root", REPEAT_ROOT)
            remedy = f"add it to a handler in {self.path / CLUSTER}, and to `cleanups` in {self.path / GRANTS}"
            raise UsageError(f"only the first `init` sets roots, and {missing[0]} is not one; {remedy}", "--root")

    def add_scratch(self, root: str) -> bool:
        """Returns whether it is new."""
        handler = HANDLERS.parse(self._tables(CLUSTER).get("handlers", {})).get("tmp")
        if isinstance(handler, dict) and handler.get("roots") == [root]:
            return False
        check_new_root(root, "--scratch", "name one folder")
        if root in self._roots():
            raise UsageError(f"{root} is a root already; name a folder of its own", "--scratch")
        grant = self._tables(GRANTS).get(SCRATCH)  # an interrupted run may have added it
        if handler is not None or (grant is not None and f"{root}/" not in str(grant)):
            remedy = f"edit {self.path / CLUSTER} and {self.path / GRANTS}"
            raise UsageError(f"there is a handler `tmp` or a grant `scratch` already; {remedy}", "--scratch")
        if grant is None:
            self._append(GRANTS, choices.scratch_grant(root, self._new_token(SCRATCH)))
        self._append(CLUSTER, choices.scratch_table(root))
        return True

    def add_storage(self, dsn: str) -> bool:
        """Returns whether it is new."""
        storage = self._tables(CLUSTER).get("storage")
        if storage is None:
            self._append(CLUSTER, choices.storage_table(dsn))
        elif not isinstance(storage, dict) or storage.get("dsn") != dsn:
            raise UsageError(f"the cluster has another storage; change it in {self.path / CLUSTER}", "--postgres")
        return storage is None

    def add_machine(self, host: str) -> None:
        """A machine that had a folder before gets its keys again."""
        if _RESERVED.fullmatch(host) or any(f"api-{host}" == each or f"api-{each}" == host for each in self.hosts):
            raise UsageError(f"the folder needs the name {host!r} for other files; use another one", "--node")
        if self.hosts and is_loopback(host) != is_loopback(self.hosts[0]):
            problem = f"{host} and {self.hosts[0]} could not reach each other, because one is on loopback"
            raise UsageError(f"{problem}; use names that all machines resolve alike", "--node")
        self.hosts.append(host)
        if self.is_new and not self.founder:
            self._append(f"{host}/{FOUNDER}", "This machine has yet to found the cluster. `send` removes this file.\n")
        node_id = node_id_of(host)
        cluster_id = self._checked_settings(self.hosts[0])["cluster"]["id"]
        self._ensure_node_certificate(cluster_id, node_id)
        self._ensure_api_certificate(f"api-{node_id}", [host])

    def _roots(self, handler: str = "") -> list[str]:
        tables = HANDLERS.parse(self._tables(CLUSTER).get("handlers", {}))
        roots = configured_roots(parse_handler(name, table) for name, table in tables.items() if handler in ("", name))
        machine.refuse_own_folders(roots, machine.OWN_FOLDERS)
        return roots

    # -- Derived files -------------------------------------------------------------------------------------------------

    def _checked_settings(self, host: str) -> dict[str, Any]:
        """The founder knows only itself, so that it founds alone."""
        tables = machine.node_settings(self._tables(CLUSTER), host, [host] if host == self.founder else self.hosts)
        if self._has(f"secrets/{DATABASE_PASSWORD}") and "storage" in tables:
            tables = machine.merged({"storage": {"password_file": DATABASE_PASSWORD}}, tables)
        load_settings(self.path / CLUSTER, {}, table=machine.without_handlers(tables))
        return tables

    @override
    def _derived(self) -> Iterator[tuple[str, bytes]]:
        self._check_grants(("admin", *_ENVIRONMENTS))
        self.warnings += self._admin_warnings()
        texts = self._variables(str(self.path.absolute() / "tls/api-ca.pem"), ("admin", "app", SCRATCH))
        texts["machines"] = "".join(f"{each}\n" for each in self.hosts)
        texts["send"] = machine.script(self._templates / "systemd/send", programs=sysconfig.get_path("scripts"))
        yield from ((name, text.encode()) for name, text in texts.items())
        for host in self.hosts:
            yield from ((f"{host}/{name}", content) for name, content in self._files_of(host).items())

    def _admin_warnings(self) -> Iterator[str]:
        """Version 0.5 wrote neither key. Any value is the operator's choice."""
        admin = self._tables(GRANTS).get("admin", {})
        missing = " and ".join(f"`{line}`" for key, line in choices.ADMIN_LINES.items() if key not in admin)
        for number, line in enumerate(self._text(GRANTS).split("\n"), start=1):
            if missing and admin.get("role") == "admin" and line.lstrip().startswith("[admin]"):
                yield (
                    f"the admin cannot undo a mistake or erase a kept file; in {self.path / GRANTS}, add {missing}"
                    f" below line {number}, `[admin]`, and run `send`. Narrower values end this warning, too"
                )

    def _variables(self, authority: str, names: Sequence[str]) -> dict[str, str]:
        """The operator may keep a token elsewhere."""
        return {
            "operator.env" if name == "admin" else f"{name}.env": machine.variables(
                self.hosts,
                authority,
                self._token(name),
                namespace=_ENVIRONMENTS.get(name, ""),
                export=name == "admin",
            )
            for name in names
            if self._has(f"{name}.token")
        }

    def _files_of(self, host: str) -> dict[str, bytes]:
        settings = self._checked_settings(host)
        roots = self._roots()
        systemd = self._templates / "systemd"
        node_id = node_id_of(host)
        own_scratch = self._roots("tmp") if self.hosts == [host] else []
        values = {"cluster": settings["cluster"]["id"], "roots": "\n".join(roots), "scratch": "\n".join(own_scratch)}
        texts = self._variables(f"{machine.CONFIG_FOLDER}/api-ca.pem", [*_ENVIRONMENTS]) | {
            "node.toml": _NODE_HEADER + tomlkit.dumps(settings),
            "garbagetruck.service": machine.unit(systemd / "garbagetruck.service", roots),
            "install": machine.script(systemd / "install", node=node_id, **values),
        }
        copied = {GRANTS: GRANTS, **{f"{each}.pem": f"tls/{each}.pem" for each in AUTHORITIES}}
        for suffix in ("pem", "key"):
            copied |= {f"node.{suffix}": f"tls/{node_id}.{suffix}", f"api.{suffix}": f"tls/api-{node_id}.{suffix}"}
        files = {name: text.encode() for name, text in texts.items()}
        files["garbagetruck-worker@.service"] = (self._templates / "worker/garbagetruck-worker@.service").read_bytes()
        files |= {name: self._bytes(source) for name, source in copied.items()}
        return files | self._secrets(taken_names=(*files, FOUNDER))
