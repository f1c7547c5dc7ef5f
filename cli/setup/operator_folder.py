"""The base class for the folders that `init` generates. It prepares all files in memory, and then writes them.

A *source* file is one that the operator owns and may edit: settings, grants, tokens, keys and secrets. A *derived* file
is generated from the sources at each run. `written.json` has the hash of each derived file, so that a file that was
edited by hand can be told from an outdated one.

Invariants:
- Nothing is written until everything has been validated.
- No key and no manual edit is overwritten. A derived file is replaced or removed only if it is unchanged.
- The CAs are created only by the run that creates the folder. A CA's private key is never copied.
"""

import datetime as dt
import hashlib
import json
import re
import secrets
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from garbagetruck.base import reading
from garbagetruck.base.commands import shell_quote
from garbagetruck.base.files import PRIVATE, create_file, list_folder, path_exists, replace_file
from garbagetruck.cli.exits import UsageError
from garbagetruck.cluster.access import grants, issuing

GRANTS = "grants.toml"
RECORD = "written.json"
DATABASE_PASSWORD = "db.password"  # noqa: S105 - a file's name
FILE_BYTES_MAX = 16 * 1024 * 1024
CERTIFICATE_DAYS = 365
AUTHORITIES = (issuing.NODE_AUTHORITY, issuing.API_AUTHORITY)
_VARIABLES = re.compile(r"(.*/)?(operator|app|worker|scratch)\.env")
_REMAKE = "delete it to have it made again"


class SetupError(Exception):
    """Raised when the folder of `init` cannot be used as it is. The message names the file and the remedy."""


def read_record(path: Path) -> dict[str, Any] | None:
    """Return the content of a folder's `written.json`, or None if the folder is empty or missing.

    Raises `SetupError`.
    """
    if not list_folder(path):
        return None
    if not path_exists(path / RECORD):
        problem = f"{path} is not empty, and has no {RECORD}, so no run of `init` has completed it"
        raise SetupError(f"{problem}; name a new folder")
    try:
        return {**json.loads(reading.read_text(path / RECORD, FILE_BYTES_MAX))}
    except (ValueError, TypeError, RecursionError) as error:
        raise _damaged_record_error(path) from error


def _damaged_record_error(path: Path) -> SetupError:
    return SetupError(f"{path / RECORD} is damaged; restore it from a backup")


def format_path_for_shell(folder: Path, name: str) -> str:
    """Return the shell-quoted path of a file in the folder, for use in a printed command.

    `./` is prepended where needed, so that the path is neither mistaken for a flag nor looked up on `PATH`.
    """
    path = str(folder / name)
    if "/" not in path or path.startswith("-"):
        path = f"./{path}"
    return shell_quote(path)


class OperatorFolder(ABC):
    """A folder of deployment files.

    Call `load_saved_state`, then the subclass's methods that add to the folder, and finally `write_files`. The methods
    raise `SetupError`, `UsageError`, and the errors of reading and parsing the files.
    """

    def __init__(self, path: Path, templates: Path) -> None:
        self.path = path
        self.is_new = False
        self.warnings: list[str] = []
        self._templates = templates
        self._digests: dict[str, list[str]] = {}
        self._sources: dict[str, bytes] = {}
        """The new content of each operator-editable (source) file that this run creates or changes, by name."""
        self._changed: set[str] = set()
        """The names of the files in `_sources` (the files to be written) that already exist on disk."""
        self._signed: dict[str, issuing.Signed] = {}

    def load_saved_state(self) -> None:
        """Load the state that an earlier run of `init` saved in the folder, or set `is_new` if there is none."""
        record = read_record(self.path)
        self.is_new = record is None
        if record is None:
            return
        try:
            self._digests = {name: [*digests] for name, digests in record["digests"].items()}
            self._load_state(record)
        except (ValueError, LookupError, TypeError, AttributeError, UsageError) as error:
            raise _damaged_record_error(self.path) from error

    @abstractmethod
    def _load_state(self, record: dict[str, Any]) -> None:
        """Restore the state that `_state_to_save` returned in an earlier run, from the content of written.json."""

    @abstractmethod
    def _state_to_save(self) -> dict[str, Any]:
        """Return the state to save in written.json for the next run, apart from the hashes of the files."""

    @abstractmethod
    def _generate_files(self) -> Iterator[tuple[str, bytes]]:
        """Validate the files that the operator may edit, and yield the name and content of each derived file."""

    # -- Sources -------------------------------------------------------------------------------------------------------

    def _create_cluster_identity(self, name: str) -> str:
        """Create the CAs of a new cluster, and return a new cluster id that is derived from `name`.

        The id has a random suffix, because two clusters with the same id would accept each other's backups and tickets.
        """
        prefix = re.sub(r"[^A-Za-z0-9]+", "-", name)[:40].strip("-") or "cluster"
        cluster_id = f"{prefix}-{secrets.token_hex(4)}"
        self._append_to_source_file(".gitignore", "# This folder holds keys and tokens.\n*\n")
        for each in AUTHORITIES:
            self._stage_certificate(each, issuing.new_authority(each, cluster_id, dt.datetime.now(dt.UTC)))
        return cluster_id

    def _ensure_node_certificate(self, cluster_id: str, node_id: str) -> None:
        if not self._has_file(f"tls/{node_id}.key"):
            signer = self._load_ca(issuing.NODE_AUTHORITY)
            now = dt.datetime.now(dt.UTC)
            node = issuing.make_node(signer, cluster_id=cluster_id, node_id=node_id, now=now, days=CERTIFICATE_DAYS)
            self._stage_certificate(node_id, node)

    def _ensure_api_certificate(self, name: str, hosts: list[str]) -> None:
        if not self._has_file(f"tls/{name}.key"):
            signer = self._load_ca(issuing.API_AUTHORITY)
            self._stage_certificate(
                name, issuing.make_api(signer, hosts, now=dt.datetime.now(dt.UTC), days=CERTIFICATE_DAYS)
            )

    def _ensure_token(self, name: str) -> str:
        """Create the token file unless it exists, and return the hash by which grants.toml identifies the token."""
        if not self._has_file(f"{name}.token"):
            self._append_to_source_file(f"{name}.token", grants.new_token() + "\n")
        return self._hash_token_file(name)

    def _read_token(self, name: str) -> str:
        return self._read_text(f"{name}.token").strip()

    def _hash_token_file(self, name: str) -> str:
        return grants.token_proof(self._read_token(name))

    def _check_grants(self, token_names: Iterable[str]) -> None:
        """Raise `SetupError` if grants.toml is invalid, and warn about each of these tokens that has no grant."""
        try:
            parsed = grants.parse_grants(self._read_bytes(GRANTS))
        except grants.GrantsError as error:
            raise SetupError(f"{self.path / GRANTS}: {error}") from error
        self.warnings += [f"{self.path / GRANTS}: {each}" for each in grants.find_misread_entries(parsed)]
        for name in token_names:
            file = f"{name}.token"
            if self._has_file(file) and self._hash_token_file(name) not in self._read_text(GRANTS).lower():
                self.warnings.append(
                    f"no grant has the proof of {self.path / file}, so the cluster will refuse that token"
                )

    def _read_secrets(self, taken_names: Collection[str]) -> dict[str, bytes]:
        """Return the files in the folder `secrets`, by name, to be copied to every node.

        Raise `SetupError` if a file's name is in `taken_names`, or if a file contains a CA's private key.
        """
        key_files = [f"tls/{each}.key" for each in AUTHORITIES]
        keys = {self._read_bytes(file) for file in key_files if self._has_file(file)}
        files = {}
        for secret in list_folder(self.path / "secrets", "[!.]*"):
            content = self._read_bytes(f"secrets/{secret.name}")
            if secret.name in taken_names or any(key.strip() in content for key in keys):
                raise SetupError(f"{secret} has the name of a node's own file, or contains a CA's key; remove it")
            files[secret.name] = content
        return files

    def _stage_certificate(self, name: str, signed: issuing.Signed) -> None:
        if self._has_file(f"tls/{name}.pem"):
            raise SetupError(
                f"{self.path}/tls/{name}.pem has no key file; restore the key, or remove the certificate too"
            )
        self._sources[f"tls/{name}.pem"], self._sources[f"tls/{name}.key"] = issuing.encoded(signed)
        self._signed[name] = signed

    def _load_ca(self, name: str) -> issuing.Signed:
        return self._signed.get(name) or issuing.read(self.path / "tls", name)

    def _append_to_source_file(self, name: str, text: str) -> None:
        before = self._read_text(name) if self._has_file(name) else ""
        self._stage_source_file(name, (before + text).encode())

    def _stage_source_file(self, name: str, content: bytes) -> None:
        """Set the new content of an operator-editable (source) file in memory. `write_files` saves it."""
        if not self.is_new and path_exists(self.path / name):
            self._changed.add(name)
        self._sources[name] = content

    def _has_file(self, name: str) -> bool:
        return name in self._sources or path_exists(self.path / name)

    def _read_bytes(self, name: str) -> bytes:
        return self._sources.get(name) or reading.read_bytes(self.path / name, FILE_BYTES_MAX)

    def _read_text(self, name: str) -> str:
        with reading.convert_to_file_error(self.path / name):
            return reading.decode(self._read_bytes(name))

    def _read_toml(self, name: str) -> dict[str, Any]:
        with reading.convert_to_file_error(self.path / name):
            return reading.parse_toml(self._read_text(name))

    # -- Writing -------------------------------------------------------------------------------------------------------

    def write_files(self) -> None:
        """Generate the derived files, validate everything, and then write all new and changed files to disk."""
        derived = dict(self._generate_files())
        present = {name: self._read_bytes(name) for name in (*derived, *self._digests) if self._has_file(name)}
        for name in (each for each in present if each not in derived and _VARIABLES.fullmatch(each)):
            derived[name] = present[name]  # this .env file may hold the last copy of its token
            self.warnings.append(f"{self.path / name} stays as it is, because its token's file is gone")
        outdated = [name for name, content in present.items() if content != derived.get(name)]
        if keys := [name for name in outdated if name.endswith(("/node.key", "/api.key"))]:
            raise SetupError(
                f"{self.path / keys[0]} is not the key in {self.path / 'tls'}; delete it, and run `init` again"
            )
        unedited = {
            name: present[name] for name in outdated if _sha256_hex(present[name]) in self._digests.get(name, ())
        }
        for name in (each for each in outdated if each not in unedited):
            self.warnings.append(f"{self.path / name} was edited by hand, so `init` does not update it; {_REMAKE}")
        for folder in sorted({Path(), Path("tls"), Path("secrets"), *(Path(name).parent for name in derived)}):
            (self.path / folder).mkdir(mode=0o700, parents=True, exist_ok=True)
        # `create_file` never overwrites, so if two first runs race, the loser fails at its first file.
        for name, content in self._sources.items():
            write = replace_file if name in self._changed else create_file
            write((self.path / name).resolve(), content, mode=PRIVATE)
        # The old and new hashes are both saved first, so that an interrupted run is not mistaken for a manual edit.
        self._save_state_and_file_hashes(derived, unedited)
        for name in unedited.keys() - derived.keys():  # these files are no longer derived from any source
            (self.path / name).unlink()
        for name, content in derived.items():
            if name in unedited or name not in present:
                replace_file(self.path / name, content, mode=PRIVATE)
        self._save_state_and_file_hashes(derived)

    def _save_state_and_file_hashes(self, *versions: dict[str, bytes]) -> None:
        names = sorted({name for files in versions for name in files})
        digests = {name: [_sha256_hex(files[name]) for files in versions if name in files] for name in names}
        record = json.dumps({**self._state_to_save(), "digests": digests}, indent=1)
        replace_file(self.path / RECORD, record + "\n", mode=PRIVATE)


def _sha256_hex(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
