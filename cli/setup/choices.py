"""Turns the options of `init` into the text of cluster.toml and grants.toml. It does no I/O.

The operator may edit both files once they exist, so a later run only appends the tables that a new option needs.
"""

import hashlib
import ipaddress
import posixpath
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress

import tomlkit

from garbagetruck.cli.arguments.lists import format_list_error, is_list_of_words
from garbagetruck.cli.exits import UsageError
from garbagetruck.storage.postgres.address import Address
from garbagetruck.storage.postgres.tls_mode import require_tls_mode

HOST_CHARACTERS_MAX = 253
NODE_ID_CHARACTERS_MAX = 64
_HOST = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?(?:\.[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?)*", re.ASCII)

ADMIN_LINES = {"holders": 'holders = ["admin", "admin-*", "undo"]', "cleanups": 'cleanups = ["*"]'}
"""The lines of the admin's grant that are needed to undo a mistake, and to erase a kept file.

`holders` is deliberately not `*`, which would make the admin release other programs' leases as if they were its own.
"""

_CLUSTER = """\
# The settings of all nodes: see `garbagetruck docs configuration`. After a change, run the script `send`.

[cluster]
id = "{id}"
incarnation = 1  # after a restore, the number that it has reported
initial_grace_min = "15m"  # counts only at the founding; later, use `garbagetruck namespace set`

[access]
mode = "enforce"

[console]
tls = true

# All machines must see the same files here.
[handlers.file]
roots = {roots}
directories = true
default_root = true
trash = "7d"  # `garbagetruck trash restore` brings a thing back for so long
free_space_min = "5%"  # on a fuller disk, the oldest entries of the trash are purged early

# For workers that clean a disk of their own host: see `garbagetruck docs deploy/any-user`.
[handlers.host]
kind = "worker"
per_host = true
"""
_TRASHLESS_HANDLER = """
[handlers.tmp]
kind = "file"
roots = {roots}
directories = true
default_root = true  # for the grant `scratch`, which may not use the roots above
trash = "0s"
"""
_STORAGE = """
[storage]
kind = "postgres"
dsn = {dsn}
"""
_GRANTS = """\
# Who may do what: see `garbagetruck docs security`.{after_a_change}

[admin]
role = "admin"
proofs = ["{admin}"]
namespaces = ["*"]
{admin_lines[holders]}
{admin_lines[cleanups]}

[app]
role = "client"
proofs = ["{app}"]
namespaces = ["default"]
holders = ["app", "app-*"]  # the holder names that your programs use
cleanups = {cleanups}

[monitor]  # for Prometheus
role = "monitor"
proofs = ["{monitor}"]
namespaces = ["*"]
"""
_WORKER_GRANT = """
[worker]
role = "worker"
proofs = ["{worker}"]
namespaces = ["*"]
handlers = ["host"]
"""
_TRASHLESS_GRANT = """
[scratch]
role = "client"
proofs = ["{proof}"]
namespaces = ["scratch"]
cleanups = {cleanups}
"""


def parse_hosts(given: Iterable[str]) -> list[str]:
    """Validate and normalize the --node values, and remove duplicates. Raise `UsageError` for an invalid host name."""
    names = (each.strip().lower().removesuffix(".") for names in given for each in names.split(","))
    return list(dict.fromkeys(map(_parse_host, names)))


def _parse_host(name: str) -> str:
    if len(name) <= HOST_CHARACTERS_MAX and _HOST.fullmatch(name) and not name.rpartition(".")[2].isdecimal():
        return name
    with suppress(ValueError):
        address = ipaddress.ip_address(name.removeprefix("[").removesuffix("]"))
        if not (address.is_unspecified or "%" in name or getattr(address, "ipv4_mapped", None)):
            return str(address)
    if is_list_of_words(name):
        raise UsageError(format_list_error(name, "repeat --node for each machine"), "--node")
    remedy = "write a DNS name or an IP address, without a user, a port or a zone"
    raise UsageError(f"{name!r} is not a valid host name; {remedy}", "--node")


def node_id_for_host(host: str) -> str:
    """Return the node id for a host: the host name itself if it is a valid id, and otherwise a prefix plus a hash.

    This mapping must never change, because the ids are stored in certificates and data folders.
    """
    if len(host) <= NODE_ID_CHARACTERS_MAX and ":" not in host:
        return host
    start = re.sub(":+", "-", host.partition(".")[0])[:40].strip("-")
    return f"{start}-{hashlib.sha256(host.encode()).hexdigest()[:8]}"


def parse_root(given: str, flag: str) -> str:
    """Validate and normalize the path of a root folder. Raise `UsageError`, naming `flag`, if it is invalid."""
    if not given.startswith("/") or ".." in given.split("/") or not given.strip("/."):
        raise UsageError(f"{given!r} is not an absolute folder below /; write its path as the machines see it", flag)
    if not given.isprintable() or given != given.strip() or {*given} & {*'*"\\'}:
        raise UsageError(f'{given!r} cannot be a root; use a path without *, ", \\ and control characters', flag)
    return "/" + posixpath.normpath(given).lstrip("/")


def render_cluster_toml(cluster_id: str, roots: Sequence[str]) -> str:
    """Return the initial text of cluster.toml."""
    written = _format_toml(roots)
    # In a TOML list, each root is named after its base name. If two base names are equal, explicit names are needed.
    if len({posixpath.basename(each) for each in roots}) < len(roots):
        named = tomlkit.inline_table()
        named.update({f"{posixpath.basename(each)}-{number}": each for number, each in enumerate(roots, start=1)})
        written = named.as_string()
    return _CLUSTER.format(id=cluster_id, roots=written)


def render_trashless_handler(root: str) -> str:
    return _TRASHLESS_HANDLER.format(roots=_format_toml([root]))


def check_new_database(dsn: str) -> None:
    """Raise `UsageError` if the value of --postgres is invalid, or lacks an `sslmode` that it needs."""
    try:
        require_tls_mode(Address(dsn), {})  # the nodes do not have this process's variables
    except ValueError as error:
        raise UsageError(str(error), "--postgres") from None


def render_storage_table(dsn: str) -> str:
    return _STORAGE.format(dsn=_format_toml(dsn))


def render_initial_grants_file(roots: Sequence[str], **proofs: str) -> str:
    """Return the initial grants.toml for a cluster on machines. `proofs` maps each grant's name to its token's hash."""
    after_a_change = " After a change, run the script `send`."
    template = _GRANTS + _WORKER_GRANT
    return template.format(
        after_a_change=after_a_change, cleanups=_format_cleanup_patterns(roots), admin_lines=ADMIN_LINES, **proofs
    )


def render_kubernetes_grants_file(root: str, **proofs: str) -> str:
    return _GRANTS.format(
        after_a_change="\n# After a change, run `garbagetruck init` for this folder, and then the commands that it prints.",
        cleanups=_format_toml([f"{root}/"]),
        admin_lines=ADMIN_LINES,
        **proofs,
    )


def render_trashless_grant(root: str, proof: str) -> str:
    return _TRASHLESS_GRANT.format(proof=proof, cleanups=_format_cleanup_patterns([root]))


def _format_cleanup_patterns(roots: Sequence[str]) -> str:
    return _format_toml([*(f"{each}/" for each in roots), "worker:/host/"])


def _format_toml(value: object) -> str:
    return tomlkit.item(value).as_string()
