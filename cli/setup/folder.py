"""Generates the folder of `garbagetruck init` for a cluster on machines with systemd.

::

    FOLDER/
      cluster.toml, grants.toml, NAME.token, secrets/, tls/     the source files, which the operator may edit
      HOST/, NAME.env, machines, prometheus.yml, send           generated from the source files at each run
      HOST/founder     marks the machine that will bootstrap the cluster, until it has done so
      written.json     the list of machines, and the hash of each generated file

A source file is only ever created or appended to. The founder is chosen only by the run that creates the folder. See
`operator_folder.py` for the other invariants.
"""

import re
import sysconfig
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, override

import tomlkit

from garbagetruck.base.addresses import is_loopback
from garbagetruck.base.files import path_exists
from garbagetruck.cli.arguments.lists import check_new_root
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.setup import choices, machine
from garbagetruck.cli.setup.choices import node_id_for_host
from garbagetruck.cli.setup.operator_folder import AUTHORITIES, DATABASE_PASSWORD, GRANTS, OperatorFolder
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.config.scratch_root import SCRATCH_HANDLER, SCRATCH_NAME
from garbagetruck.cluster.config.tables import HANDLERS, parse_handler
from garbagetruck.cluster.handlers.file.handler import list_configured_root_paths

REPEAT_ROOT = "repeat --root for each folder"
CLUSTER = "cluster.toml"
FOUNDER = "founder"

_RESERVED = re.compile(r"tls|secrets|send|machines|ca|api-ca|.*\.(toml|token|env|json)")
_ENVIRONMENTS = {"app": "", "worker": "", SCRATCH_NAME: SCRATCH_NAME}
"""The grants for which each machine gets a NAME.env file, mapped to the namespace that the file selects."""
_NODE_HEADER = "# Made by `garbagetruck init` from cluster.toml. To change all nodes, edit that file.\n\n"


class Folder(OperatorFolder):
    """The folder that `init` generates for a systemd deployment, with a subfolder for each machine."""

    def __init__(self, path: Path, templates: Path) -> None:
        super().__init__(path, templates)
        self.hosts: list[str] = []

    @override
    def _state_to_save(self) -> dict[str, Any]:
        return {"machines": self.hosts}

    @override
    def _load_state(self, record: dict[str, Any]) -> None:
        recorded = choices.parse_hosts(record["machines"])
        self.hosts = [each for each in recorded if path_exists(self.path / each)]
        self.warnings += [
            f"{each} is removed from the list of machines, because its folder is gone"
            for each in recorded
            if each not in self.hosts
        ]
        if not self.hosts:
            self.warnings.append(
                "no machine of this cluster is left, so a new machine has nothing to join; restore the cluster, or run"
                " `init` with a new folder to create a new cluster"
            )

    @property
    def founder(self) -> str:
        """The machine that has yet to bootstrap the cluster, or "" if there is none."""
        return next((each for each in self.hosts if self._has_file(f"{each}/{FOUNDER}")), "")

    # -- Sources -------------------------------------------------------------------------------------------------------

    def prepare_new_cluster(self, roots: Sequence[str], trashless_root: str) -> None:
        """Prepare the source files of a new cluster in memory. `write_files` saves them."""
        for root in roots:
            check_new_root(root, "--root", REPEAT_ROOT)
        cluster_id = self._create_cluster_identity(self.path.resolve().name)
        self._append_to_source_file(CLUSTER, choices.render_cluster_toml(cluster_id, roots))
        proofs = {each: self._ensure_token(each) for each in ("admin", "app", "monitor", "worker")}
        all_roots = [*roots, trashless_root] if trashless_root else roots
        self._append_to_source_file(GRANTS, choices.render_initial_grants_file(all_roots, **proofs))

    def require_roots(self, roots: Sequence[str]) -> None:
        """Raise `UsageError` if one of these roots is not configured, because only the first run can set roots."""
        if missing := [each for each in roots if each not in self._configured_roots()]:
            check_new_root(missing[0], "--root", REPEAT_ROOT)
            remedy = f"add it to a handler in {self.path / CLUSTER}, and to `cleanups` in {self.path / GRANTS}"
            raise UsageError(
                f"{missing[0]} is not a root of this cluster, and only the first `init` sets roots; {remedy}", "--root"
            )

    def add_trashless_root(self, root: str) -> bool:
        """Add a handler and a grant for a root without a trash. Return False if that root is already configured."""
        handler = HANDLERS.parse(self._read_toml(CLUSTER).get("handlers", {})).get(SCRATCH_HANDLER)
        if isinstance(handler, dict) and handler.get("roots") == [root]:
            return False
        check_new_root(root, "--scratch", "name one folder")
        if root in self._configured_roots():
            raise UsageError(f"{root} is a root already; name a separate folder", "--scratch")
        grant = self._read_toml(GRANTS).get(SCRATCH_NAME)  # an interrupted run may have added it
        if handler is not None or (grant is not None and f"{root}/" not in str(grant)):
            remedy = f"edit {self.path / CLUSTER} and {self.path / GRANTS}"
            raise UsageError(f"there is a handler `tmp` or a grant `scratch` already; {remedy}", "--scratch")
        if grant is None:
            self._append_to_source_file(GRANTS, choices.render_trashless_grant(root, self._ensure_token(SCRATCH_NAME)))
        self._append_to_source_file(CLUSTER, choices.render_trashless_handler(root))
        return True

    def add_storage(self, dsn: str) -> bool:
        """Configure PostgreSQL as the backup storage. Return False if this DSN is already configured."""
        storage = self._read_toml(CLUSTER).get("storage")
        if storage is None:
            choices.check_new_database(dsn)
            self._append_to_source_file(CLUSTER, choices.render_storage_table(dsn))
        elif not isinstance(storage, dict) or storage.get("dsn") != dsn:
            raise UsageError(
                "the cluster is already configured with a different storage for its backup; to use this database"
                f" instead, edit [storage] in {self.path / CLUSTER}",
                "--postgres",
            )
        return storage is None

    def add_machine(self, host: str) -> None:
        """Add a machine, and issue its certificates. If `tls/` already has keys for the machine, they are reused."""
        if _RESERVED.fullmatch(host) or any(f"api-{host}" == each or f"api-{each}" == host for each in self.hosts):
            raise UsageError(f"the name {host!r} clashes with other files of `init`; use another one", "--node")
        if self.hosts and is_loopback(host) != is_loopback(self.hosts[0]):
            problem = f"{host} and {self.hosts[0]} could not reach each other, because one is on loopback"
            raise UsageError(f"{problem}; use names that all machines resolve alike", "--node")
        self.hosts.append(host)
        if self.is_new and not self.founder:
            self._append_to_source_file(
                f"{host}/{FOUNDER}", "This machine has yet to found the cluster. `send` removes this file.\n"
            )
        node_id = node_id_for_host(host)
        cluster_id = self._build_node_settings(self.hosts[0])["cluster"]["id"]
        self._ensure_node_certificate(cluster_id, node_id)
        self._ensure_api_certificate(f"api-{node_id}", [host])

    def _configured_roots(self, handler: str = "") -> list[str]:
        tables = HANDLERS.parse(self._read_toml(CLUSTER).get("handlers", {}))
        roots = list_configured_root_paths(
            parse_handler(name, table) for name, table in tables.items() if handler in ("", name)
        )
        machine.check_roots_avoid_node_folders(roots, machine.OWN_FOLDERS)
        return roots

    # -- Derived files -------------------------------------------------------------------------------------------------

    def _build_node_settings(self, host: str) -> dict[str, Any]:
        """Build and validate the node.toml settings for a machine.

        The machine that bootstraps the cluster (the founder) lists only itself as a member, so that it can start alone.
        """
        shared = self._read_toml(CLUSTER)
        members = [host] if host == self.founder else self.hosts
        tables = machine.build_node_settings(shared, host, members)
        if self._has_file(f"secrets/{DATABASE_PASSWORD}") and "storage" in tables:
            tables = machine.merge_tables({"storage": {"password_file": DATABASE_PASSWORD}}, tables)
        load_settings(self.path / CLUSTER, {}, table=machine.without_handlers(tables))
        return tables

    @override
    def _generate_files(self) -> Iterator[tuple[str, bytes]]:
        self._check_grants(("admin", "monitor", *_ENVIRONMENTS))
        self.warnings += self._generate_admin_grant_warnings()
        texts = self._render_env_files(str(self.path.absolute() / "tls/api-ca.pem"), ("admin", "app", SCRATCH_NAME))
        texts["machines"] = "".join(f"{each}\n" for each in self.hosts)
        if self._has_file("monitor.token"):
            cluster_id = self._build_node_settings(self.hosts[0])["cluster"]["id"]
            texts["prometheus.yml"] = machine.render_prometheus_job(cluster_id, self.hosts)
        texts["send"] = machine.render_script(self._templates / "systemd/send", programs=sysconfig.get_path("scripts"))
        yield from ((name, text.encode()) for name, text in texts.items())
        for host in self.hosts:
            yield from ((f"{host}/{name}", content) for name, content in self._generate_machine_files(host).items())

    def _generate_admin_grant_warnings(self) -> Iterator[str]:
        """Yield a warning if the admin's grant lacks `holders` or `cleanups`.

        Any value for these keys is accepted as the operator's choice.
        """
        admin = self._read_toml(GRANTS).get("admin", {})
        missing = " and ".join(f"`{line}`" for key, line in choices.ADMIN_LINES.items() if key not in admin)
        for number, line in enumerate(self._read_text(GRANTS).split("\n"), start=1):
            if missing and admin.get("role") == "admin" and line.lstrip().startswith("[admin]"):
                yield (
                    f"the admin cannot undo a mistake or erase a kept file; in {self.path / GRANTS}, add {missing}"
                    f" below line {number}, `[admin]`, and run `send`. You may allow less than these values do: this"
                    " warning ends as soon as the keys are set"
                )

    def _render_env_files(self, authority: str, names: Sequence[str]) -> dict[str, str]:
        """Return the text of the .env file for each of these grants, by file name.

        A grant without a token file is skipped, because the operator may store the token elsewhere.
        """
        files = {}
        for name in names:
            if self._has_file(f"{name}.token"):
                is_admin = name == "admin"
                file = "operator.env" if is_admin else f"{name}.env"
                namespace = _ENVIRONMENTS.get(name, "")
                files[file] = machine.render_env_file(
                    self.hosts, authority, self._read_token(name), namespace=namespace, export=is_admin
                )
        return files

    def _generate_machine_files(self, host: str) -> dict[str, bytes]:
        settings = self._build_node_settings(host)
        roots = self._configured_roots()
        systemd = self._templates / "systemd"
        node_id = node_id_for_host(host)
        own_trashless = self._configured_roots(SCRATCH_HANDLER) if self.hosts == [host] else []
        values = {"cluster": settings["cluster"]["id"], "roots": "\n".join(roots), "scratch": "\n".join(own_trashless)}
        texts = self._render_env_files(f"{machine.CONFIG_FOLDER}/api-ca.pem", [*_ENVIRONMENTS]) | {
            "node.toml": _NODE_HEADER + tomlkit.dumps(settings),
            "garbagetruck.service": machine.render_systemd_unit(systemd / "garbagetruck.service", roots),
            "install": machine.render_script(systemd / "install", node=node_id, **values),
        }
        copied = {GRANTS: GRANTS, **{f"{each}.pem": f"tls/{each}.pem" for each in AUTHORITIES}}
        for suffix in ("pem", "key"):
            copied |= {f"node.{suffix}": f"tls/{node_id}.{suffix}", f"api.{suffix}": f"tls/api-{node_id}.{suffix}"}
        files = {name: text.encode() for name, text in texts.items()}
        files["garbagetruck-worker@.service"] = (self._templates / "worker/garbagetruck-worker@.service").read_bytes()
        files |= {name: self._read_bytes(source) for name, source in copied.items()}
        return files | self._read_secrets(taken_names=(*files, FOUNDER))
