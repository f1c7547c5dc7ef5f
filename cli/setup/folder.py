"""Plans the files of the operator's folder, and then writes them.

::

    FOLDER/
      cluster.toml, grants.toml, NAME.token, secrets/, tls/     the sources, which belong to the operator
      HOST/, NAME.env, machines, send                           derived from the sources at each run
      HOST/founder     exists from the creating run until that machine has founded the cluster
      written.json     the machines, and the digest of each derived file

Invariants:
- Nothing is written until everything is checked.
- A source is only created or appended to. A derived file is replaced or removed only while it is as we wrote it,
  and a key never.
- Authorities and the founder are made only by the run that creates the folder. No authority's key is copied.
"""

import datetime as dt
import hashlib
import json
import re
import secrets
import sysconfig
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any

import tomlkit

from garbagetruck.base import reading
from garbagetruck.base.addresses import is_loopback
from garbagetruck.base.files import PRIVATE, create_file, is_there, listed, replace_file
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.setup import choices, machine
from garbagetruck.cli.setup.choices import SCRATCH, node_id_of
from garbagetruck.cluster.access import grants, issuing
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.config.tables import HANDLERS, parse_handler
from garbagetruck.cluster.handlers.file.handler import configured_roots

CLUSTER, GRANTS, RECORD, FOUNDER = "cluster.toml", "grants.toml", "written.json", "founder"
DATABASE_PASSWORD = "db.password"  # noqa: S105 - a file's name
FILE_BYTES_MAX = 16 * 1024 * 1024
CERTIFICATE_DAYS = 365
_AUTHORITIES = (issuing.NODE_AUTHORITY, issuing.API_AUTHORITY)
_RESERVED = re.compile(r"tls|secrets|send|machines|ca|api-ca|.*\.(toml|token|env|json)")
_ENVIRONMENTS = {"app": "", "worker": "", SCRATCH: SCRATCH}
"""The grants whose variables each machine gets, with their namespaces."""
_VARIABLES = re.compile(r"(.*/)?(operator|app|worker|scratch)\.env")
_REMAKE = "delete it to have it made again"
_NODE_HEADER = "# Made by `garbagetruck init` from cluster.toml. To change all nodes, edit that file.\n\n"


class SetupError(Exception):
    """The folder cannot be used as it is. The message names the file and the remedy."""


class Folder:
    """`open` it, add what is wanted, and `write` it. Each raises `SetupError`, `UsageError` or what its readers do."""

    def __init__(self, path: Path, templates: Path) -> None:
        self.path, self._templates = path, templates
        self.is_new = False
        self.hosts: list[str] = []
        self.warnings: list[str] = []
        self._digests: dict[str, list[str]] = {}
        self._sources: dict[str, bytes] = {}
        """The sources that are new, or have grown."""
        self._signed: dict[str, issuing.Signed] = {}

    def open(self) -> None:
        self.is_new = not listed(self.path)
        if self.is_new:
            return
        if not is_there(self.path / RECORD):
            problem = f"{self.path} is not empty, and has no {RECORD}, so no run of `init` has completed it"
            raise SetupError(f"{problem}; name a new folder")
        try:
            record = json.loads(self._text(RECORD))
            recorded = choices.hosts_of(record["machines"])
            self._digests = {name: [*digests] for name, digests in record["digests"].items()}
        except (ValueError, LookupError, TypeError, AttributeError, UsageError) as error:
            raise SetupError(f"{self.path / RECORD} is damaged; bring it back from a copy") from error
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
        """Its id is new, because two clusters with one id would take each other's backups and tickets."""
        name = re.sub(r"[^A-Za-z0-9]+", "-", self.path.resolve().name)[:40].strip("-") or "cluster"
        cluster_id = f"{name}-{secrets.token_hex(4)}"
        self._append(CLUSTER, choices.cluster_tables(cluster_id, roots, has_scratch=bool(scratch)))
        self._append(".gitignore", "# This folder holds keys and tokens.\n*\n")
        proofs = {each: self._new_token(each) for each in ("admin", "app", "worker")}
        self._append(GRANTS, choices.first_grants([*roots, scratch] if scratch else roots, **proofs))
        for each in _AUTHORITIES:
            self._keep(each, issuing.new_authority(each, cluster_id, dt.datetime.now(dt.UTC)))

    def require_roots(self, roots: Sequence[str]) -> None:
        if missing := [each for each in roots if each not in self._roots()]:
            remedy = f"add it to a handler in {self.path / CLUSTER}, and to `cleanups` in {self.path / GRANTS}"
            raise UsageError(f"only the first `init` sets roots, and {missing[0]} is not one; {remedy}", "--root")

    def add_scratch(self, root: str) -> bool:
        """Returns whether it is new."""
        handler = HANDLERS.parse(self._tables(CLUSTER).get("handlers", {})).get("tmp")
        if isinstance(handler, dict) and handler.get("roots") == [root]:
            return False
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
        now, node_id = dt.datetime.now(dt.UTC), node_id_of(host)
        cluster_id = self._checked_settings(self.hosts[0])["cluster"]["id"]
        if not self._has(f"tls/{node_id}.key"):
            signer = self._authority(issuing.NODE_AUTHORITY)
            node = issuing.make_node(signer, cluster_id=cluster_id, node_id=node_id, now=now, days=CERTIFICATE_DAYS)
            self._keep(node_id, node)
        if not self._has(f"tls/api-{node_id}.key"):
            signer = self._authority(issuing.API_AUTHORITY)
            self._keep(f"api-{node_id}", issuing.make_api(signer, [host], now=now, days=CERTIFICATE_DAYS))

    def _new_token(self, name: str) -> str:
        if not self._has(f"{name}.token"):
            self._append(f"{name}.token", grants.new_token() + "\n")
        return self._proof(name)

    def _proof(self, name: str) -> str:
        return grants.token_proof(self._text(f"{name}.token").strip())

    def _keep(self, name: str, signed: issuing.Signed) -> None:
        if self._has(f"tls/{name}.pem"):
            raise SetupError(f"{self.path}/tls/{name}.pem has lost its key; bring that back, or remove it, too")
        self._sources[f"tls/{name}.pem"], self._sources[f"tls/{name}.key"] = issuing.encoded(signed)
        self._signed[name] = signed

    def _authority(self, name: str) -> issuing.Signed:
        return self._signed.get(name) or issuing.read(self.path / "tls", name)

    def _append(self, name: str, text: str) -> None:
        self._sources[name] = ((self._text(name) if self._has(name) else "") + text).encode()

    def _has(self, name: str) -> bool:
        return name in self._sources or is_there(self.path / name)

    def _bytes(self, name: str) -> bytes:
        return self._sources.get(name) or reading.read_bytes(self.path / name, FILE_BYTES_MAX)

    def _text(self, name: str) -> str:
        with reading.blaming(self.path / name):
            return reading.decode(self._bytes(name))

    def _tables(self, name: str) -> dict[str, Any]:
        with reading.blaming(self.path / name):
            return reading.parse_toml(self._text(name))

    def _roots(self, handler: str = "") -> list[str]:
        tables = HANDLERS.parse(self._tables(CLUSTER).get("handlers", {}))
        roots = configured_roots(parse_handler(name, table) for name, table in tables.items() if handler in ("", name))
        for root, own in product(roots, machine.OWN_FOLDERS):
            if f"{own}/".startswith(f"{root}/") or root.startswith(f"{own}/"):
                raise SetupError(f"the root {root} overlaps the node's own {own}; name a folder of its own")
        return roots

    # -- Derived files -------------------------------------------------------------------------------------------------

    def _checked_settings(self, host: str) -> dict[str, Any]:
        """The founder knows only itself, so that it founds alone. Handlers' secrets exist only on the machines."""
        tables = machine.node_settings(self._tables(CLUSTER), host, [host] if host == self.founder else self.hosts)
        if self._has(f"secrets/{DATABASE_PASSWORD}") and "storage" in tables:
            tables = machine.merged({"storage": {"password_file": DATABASE_PASSWORD}}, tables)
        checked = {name: table for name, table in tables.items() if name != "handlers"}
        if isinstance(cleanup := checked.get("cleanup"), dict):
            checked["cleanup"] = {key: value for key, value in cleanup.items() if key != "handlers_file"}
        load_settings(self.path / CLUSTER, {}, table=checked)
        return tables

    def _derived(self) -> Iterator[tuple[str, bytes]]:
        try:
            grants.parse_grants(self._bytes(GRANTS))
        except grants.GrantsError as error:
            raise SetupError(f"{self.path / GRANTS}: {error}") from error
        for name in ("admin", *_ENVIRONMENTS):
            if self._has(file := f"{name}.token") and self._proof(name) not in self._text(GRANTS).lower():
                self.warnings.append(f"no grant has the proof of {self.path / file}, so its variables will be refused")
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
                self._text(f"{name}.token").strip(),
                namespace=_ENVIRONMENTS.get(name, ""),
                export=name == "admin",
            )
            for name in names
            if self._has(f"{name}.token")
        }

    def _files_of(self, host: str) -> dict[str, bytes]:
        settings, roots, systemd = self._checked_settings(host), self._roots(), self._templates / "systemd"
        node_id, own_scratch = node_id_of(host), self._roots("tmp") if self.hosts == [host] else []
        values = {"cluster": settings["cluster"]["id"], "roots": "\n".join(roots), "scratch": "\n".join(own_scratch)}
        texts = self._variables(f"{machine.CONFIG_FOLDER}/api-ca.pem", [*_ENVIRONMENTS]) | {
            "node.toml": _NODE_HEADER + tomlkit.dumps(settings),
            "garbagetruck.service": machine.unit(systemd / "garbagetruck.service", roots),
            "install": machine.script(systemd / "install", node=node_id, **values),
        }
        copied = {GRANTS: GRANTS, **{f"{each}.pem": f"tls/{each}.pem" for each in _AUTHORITIES}}
        for suffix in ("pem", "key"):
            copied |= {f"node.{suffix}": f"tls/{node_id}.{suffix}", f"api.{suffix}": f"tls/api-{node_id}.{suffix}"}
        files = {name: text.encode() for name, text in texts.items()}
        files["garbagetruck-worker@.service"] = (self._templates / "worker/garbagetruck-worker@.service").read_bytes()
        files |= {name: self._bytes(source) for name, source in copied.items()}
        keys = {self._bytes(key) for each in _AUTHORITIES if self._has(key := f"tls/{each}.key")}
        for secret in listed(self.path / "secrets", "[!.]*"):
            content = self._bytes(f"secrets/{secret.name}")
            if secret.name in (*files, FOUNDER) or any(key.strip() in content for key in keys):
                raise SetupError(f"{secret} has the name of a node's own file, or an authority's key; take it out")
            files[secret.name] = content
        return files

    # -- Writing -------------------------------------------------------------------------------------------------------

    def write(self) -> None:
        derived = dict(self._derived())
        present = {name: self._bytes(name) for name in (*derived, *self._digests) if self._has(name)}
        for name in (each for each in present if each not in derived and _VARIABLES.fullmatch(each)):
            derived[name] = present[name]  # it may hold the last copy of its token
            self.warnings.append(f"{self.path / name} stays as it is, because its token's file is gone")
        outdated = [name for name, content in present.items() if content != derived.get(name)]
        if keys := [name for name in outdated if name.endswith(("/node.key", "/api.key"))]:
            raise SetupError(f"{self.path / keys[0]} is not the key in {self.path / 'tls'}; delete it to get that one")
        unedited = {name: present[name] for name in outdated if _digest(present[name]) in self._digests.get(name, ())}
        for name in (each for each in outdated if each not in unedited):
            self.warnings.append(f"{self.path / name} was edited by hand, so `init` does not update it; {_REMAKE}")
        for name in ("", "tls", "secrets", *self.hosts):
            (self.path / name).mkdir(mode=0o700, parents=True, exist_ok=True)
        for name, content in self._sources.items():  # of two first runs, the second fails at its first file
            write = replace_file if name in (CLUSTER, GRANTS) and not self.is_new else create_file
            write((self.path / name).resolve(), content, mode=PRIVATE)
        # Recording both versions first lets the next run tell an interrupted one from an edit.
        self._record(derived, unedited)
        for name in unedited.keys() - derived.keys():  # its source is gone
            (self.path / name).unlink()
        for name, content in derived.items():
            if name in unedited or name not in present:
                replace_file(self.path / name, content, mode=PRIVATE)
        self._record(derived)

    def _record(self, *versions: dict[str, bytes]) -> None:
        names = sorted({name for files in versions for name in files})
        digests = {name: [_digest(files[name]) for files in versions if name in files] for name in names}
        record = json.dumps({"machines": self.hosts, "digests": digests}, indent=1)
        replace_file(self.path / RECORD, record + "\n", mode=PRIVATE)


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
