"""Turns the options of `init` into the tables of cluster.toml and grants.toml. Everything is pure.

Both files belong to the operator once they exist. So a later run only appends the tables that an option asks for.
"""

import hashlib
import ipaddress
import posixpath
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress

import tomlkit

from garbagetruck.cli.arguments.lists import is_list_of_words, list_problem
from garbagetruck.cli.exits import UsageError

HOST_CHARACTERS_MAX = 253
NODE_ID_CHARACTERS_MAX = 64
SCRATCH = "scratch"
"""The name of the grant and the namespace for scratch data."""
_HOST = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?(?:\.[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?)*", re.ASCII)

ADMIN_LINES = {"holders": 'holders = ["admin", "admin-*", "undo"]', "cleanups": 'cleanups = ["*"]'}
"""What undoing and erasing need. With every holder name, the admin would release others' leases as its own."""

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
default_root = {is_default}
trash = "7d"  # `garbagetruck trash restore` brings a thing back for so long
free_space_min = "5%"  # on a fuller disk, the oldest entries of the trash are purged early

# For workers that clean a disk of their own host: see `garbagetruck docs deploy/any-user`.
[handlers.host]
kind = "worker"
per_host = true
"""
_SCRATCH_HANDLER = """
[handlers.tmp]
kind = "file"
roots = {roots}
directories = true
default_root = true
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
"""
_WORKER_GRANT = """
[worker]
role = "worker"
proofs = ["{worker}"]
namespaces = ["*"]
handlers = ["host"]
"""
_SCRATCH_GRANT = """
[scratch]
role = "client"
proofs = ["{proof}"]
namespaces = ["scratch"]
cleanups = {cleanups}
"""


def hosts_of(given: Iterable[str]) -> list[str]:
    """The machines' names in their plain form, each once. Raises `UsageError`."""
    names = (each.strip().lower().removesuffix(".") for names in given for each in names.split(","))
    return list(dict.fromkeys(map(_host_of, names)))


def _host_of(name: str) -> str:
    if len(name) <= HOST_CHARACTERS_MAX and _HOST.fullmatch(name) and not name.rpartition(".")[2].isdecimal():
        return name
    with suppress(ValueError):
        address = ipaddress.ip_address(name.removeprefix("[").removesuffix("]"))
        if not (address.is_unspecified or "%" in name or getattr(address, "ipv4_mapped", None)):
            return str(address)
    if is_list_of_words(name):
        raise UsageError(list_problem(name, "repeat --node for each machine"), "--node")
    remedy = "write a DNS name or an IP address, without a user, a port or a zone"
    raise UsageError(f"{name!r} is no machine's name; {remedy}", "--node")


def node_id_of(host: str) -> str:
    """The machine's name, if that can be an id. Certificates and data folders have the result, so it never changes."""
    if len(host) <= NODE_ID_CHARACTERS_MAX and ":" not in host:
        return host
    start = re.sub(":+", "-", host.partition(".")[0])[:40].strip("-")
    return f"{start}-{hashlib.sha256(host.encode()).hexdigest()[:8]}"


def root_of(given: str, flag: str) -> str:
    """The plain form of a root's path. Raises `UsageError`."""
    if not given.startswith("/") or ".." in given.split("/") or not given.strip("/."):
        raise UsageError(f"{given!r} is no absolute folder below /; write its path as the machines see it", flag)
    if not given.isprintable() or given != given.strip() or {*given} & {*'*"\\'}:
        raise UsageError(f'{given!r} cannot be a root; use a path without *, ", \\ and control characters', flag)
    return "/" + posixpath.normpath(given).lstrip("/")


def cluster_tables(cluster_id: str, roots: Sequence[str], *, has_scratch: bool) -> str:
    written = _toml(roots)
    if len({posixpath.basename(each) for each in roots}) < len(roots):  # a list names each root by its last part
        named = tomlkit.inline_table()
        named.update({f"{posixpath.basename(each)}-{number}": each for number, each in enumerate(roots, start=1)})
        written = named.as_string()
    return _CLUSTER.format(id=cluster_id, roots=written, is_default=_toml(not has_scratch))


def scratch_table(root: str) -> str:
    return _SCRATCH_HANDLER.format(roots=_toml([root]))


def storage_table(dsn: str) -> str:
    return _STORAGE.format(dsn=_toml(dsn))


def first_grants(roots: Sequence[str], **proofs: str) -> str:
    after_a_change = " After a change, run the script `send`."
    template = _GRANTS + _WORKER_GRANT
    return template.format(after_a_change=after_a_change, cleanups=_cleanups(roots), admin_lines=ADMIN_LINES, **proofs)


def kubernetes_grants(root: str, admin_proof: str, app_proof: str) -> str:
    return _GRANTS.format(
        after_a_change="\n# After a change, run `garbagetruck init` for this folder, and then the commands that it prints.",
        cleanups=_toml([f"{root}/"]),
        admin_lines=ADMIN_LINES,
        admin=admin_proof,
        app=app_proof,
    )


def scratch_grant(root: str, proof: str) -> str:
    return _SCRATCH_GRANT.format(proof=proof, cleanups=_cleanups([root]))


def _cleanups(roots: Sequence[str]) -> str:
    return _toml([*(f"{each}/" for each in roots), "worker:/host/"])


def _toml(value: object) -> str:
    return tomlkit.item(value).as_string()
