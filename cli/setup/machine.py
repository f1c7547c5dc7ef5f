"""Derives a machine's configuration, units and script from the operator's settings. It only reads templates."""

import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import Any

from garbagetruck.base.addresses import is_loopback, join_address
from garbagetruck.cli.setup.choices import node_id_of
from garbagetruck.cli.setup.operator_folder import SetupError

CONFIG_FOLDER = "/etc/garbagetruck"
DATA_FOLDER = "/var/lib/garbagetruck"
OWN_FOLDERS = (CONFIG_FOLDER, DATA_FOLDER, "/opt/garbagetruck")
PORTS = {"api": 7601, "http": 7201, "raft": 7301, "peer": 7501}
"""A member's `api` is its port with TLS, so that running clients can learn of new members."""
PLAIN_PORT = 7101


def node_settings(shared: Mapping[str, Any], host: str, members: Sequence[str]) -> dict[str, Any]:
    """The tables of node.toml. A key of `shared` replaces a default, but neither the node's id nor the members."""
    outer, inner = (host, host) if is_loopback(host) else ("::", "127.0.0.1")
    listeners = _addresses(outer)
    defaults = {
        "node": {"data_dir": DATA_FOLDER, **listeners, "api": join_address(inner, PLAIN_PORT)},
        "raft": {"tls_certificate": "node.pem", "tls_key": "node.key", "tls_authority": "ca.pem"},
        "api_tls": {"listen": listeners["api"], "certificate": "api.pem", "key": "api.key"},
        "access": {"grants": "grants.toml"},
    }
    entries = [{"id": node_id_of(each), **_addresses(each)} for each in members]
    return merged(merged(defaults, shared), {"node": {"id": node_id_of(host)}, "cluster": {"members": entries}})


def _addresses(host: str) -> dict[str, str]:
    return {name: join_address(host, port) for name, port in PORTS.items()}


def merged(first: Mapping[str, Any], second: Mapping[str, Any]) -> dict[str, Any]:
    """Join tables key by key. What is no table in either stays, for the check of the settings to report."""
    tables = {**second, **first}
    for name in first.keys() & second.keys():
        if isinstance(first[name], dict):
            tables[name] = first[name] | second[name] if isinstance(second[name], dict) else second[name]
    return tables


def without_handlers(tables: Mapping[str, Any]) -> dict[str, Any]:
    """The settings that can be checked on the workstation. Handlers' secrets exist only where the nodes run."""
    checked = {name: table for name, table in tables.items() if name != "handlers"}
    if isinstance(cleanup := checked.get("cleanup"), dict):
        checked["cleanup"] = {key: value for key, value in cleanup.items() if key != "handlers_file"}
    return checked


def refuse_own_folders(roots: Iterable[str], own_folders: Iterable[str]) -> None:
    """Raise `SetupError` if a root is, contains or lies in a folder with the node's own files."""
    for root, own in product(roots, own_folders):
        if f"{own}/".startswith(f"{root}/") or root.startswith(f"{own}/"):
            raise SetupError(f"the root {root} overlaps the node's own {own}; name a folder of its own")


def unit(template: Path, roots: Sequence[str]) -> str:
    """The node's unit, which may write to these roots. `install` adapts it to /home, /tmp and the machine's mounts."""
    return _with_values(template, {"ReadWritePaths": _paths(f"-{each}" for each in roots)})


def _paths(paths: Iterable[str]) -> str:
    return " ".join('"' + re.sub(r'["\\]', r"\\\g<0>", each).replace("%", "%%") + '"' for each in paths)


def script(template: Path, **values: str) -> str:
    """A shell script with these values for the variables at its top."""
    return _with_values(template, {name: shlex.quote(value) for name, value in values.items()})


def _with_values(template: Path, values: Mapping[str, str]) -> str:
    text = template.read_text(encoding="utf-8")
    return re.sub(rf"(?m)^({'|'.join(values)})=.*", lambda found: f"{found[1]}={values[found[1]]}", text)


def variables(hosts: Sequence[str], authority: str, token: str, *, namespace: str, export: bool = False) -> str:
    """Without `export`, systemd, Docker and dotenv read these lines, too."""
    values = {
        "ENDPOINTS": ",".join(_addresses(each)["api"] for each in hosts),
        "TLS_AUTHORITY": authority,
        "TOKEN": token,
        "NAMESPACE": namespace,
    }
    prefix = "export " if export else ""
    return "".join(f"{prefix}GARBAGETRUCK_{name}={shlex.quote(value)}\n" for name, value in values.items() if value)
