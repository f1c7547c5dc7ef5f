"""Renders a machine's node.toml, systemd units and scripts from the operator's settings. It writes no files."""

import json
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import Any

from garbagetruck.base.addresses import is_loopback, join_address
from garbagetruck.cli.setup.choices import node_id_for_host
from garbagetruck.cli.setup.operator_folder import SetupError

CONFIG_FOLDER = "/etc/garbagetruck"
DATA_FOLDER = "/var/lib/garbagetruck"
OWN_FOLDERS = (CONFIG_FOLDER, DATA_FOLDER, "/opt/garbagetruck")
PORTS = {"api": 7601, "http": 7201, "raft": 7301, "peer": 7501}
"""The ports in a member's addresses.

`api` is the API's TLS port, because running clients connect to that address when they learn of a new member.
"""
PLAIN_PORT = 7101

_PROMETHEUS_JOB = """\
# Made by `garbagetruck init`. Copy monitor.token and tls/api-ca.pem to the paths below, where only Prometheus should
# read the token. Then add this job to the `scrape_configs` of Prometheus's own configuration.
scrape_configs:
  - job_name: garbagetruck/{cluster_id}
    scrape_interval: 15s
    scheme: https
    authorization: {{ credentials_file: /etc/prometheus/garbagetruck/monitor.token }}
    tls_config: {{ ca_file: /etc/prometheus/garbagetruck/api-ca.pem }}
    static_configs:
      - targets: {targets}
"""


def build_node_settings(shared: Mapping[str, Any], host: str, members: Sequence[str]) -> dict[str, Any]:
    """Return the tables of a machine's node.toml.

    The settings in `shared` override the defaults, but cannot override the node's id or the member list.
    """
    if is_loopback(host):
        listen_host = host
        plaintext_host = host
    else:
        listen_host = "::"
        plaintext_host = "127.0.0.1"
    listeners = _member_addresses(listen_host)
    defaults = {
        "node": {"data_dir": DATA_FOLDER, **listeners, "api": join_address(plaintext_host, PLAIN_PORT)},
        "raft": {"tls_certificate": "node.pem", "tls_key": "node.key", "tls_authority": "ca.pem"},
        "api_tls": {"listen": listeners["api"], "certificate": "api.pem", "key": "api.key"},
        "access": {"grants": "grants.toml"},
    }
    entries = [{"id": node_id_for_host(each), **_member_addresses(each)} for each in members]
    return merge_tables(
        merge_tables(defaults, shared), {"node": {"id": node_id_for_host(host)}, "cluster": {"members": entries}}
    )


def _member_addresses(host: str) -> dict[str, str]:
    return {name: join_address(host, port) for name, port in PORTS.items()}


def merge_tables(first: Mapping[str, Any], second: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two sets of TOML tables. Within a table, the keys of `second` win.

    A value that is not a table is preserved, so that the validation of the settings can report it.
    """
    tables = {**second, **first}
    for name in first.keys() & second.keys():
        if isinstance(first[name], dict):
            tables[name] = first[name] | second[name] if isinstance(second[name], dict) else second[name]
    return tables


def without_handlers(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings without the handlers, whose secrets exist only on the nodes and cannot be validated here."""
    checked = {name: table for name, table in tables.items() if name != "handlers"}
    cleanup = checked.get("cleanup")
    if isinstance(cleanup, dict):
        checked["cleanup"] = {key: value for key, value in cleanup.items() if key != "handlers_file"}
    return checked


def check_roots_avoid_node_folders(roots: Iterable[str], own_folders: Iterable[str]) -> None:
    """Raise `SetupError` if a root overlaps a folder that holds the node's own files."""
    for root, own in product(roots, own_folders):
        if f"{own}/".startswith(f"{root}/") or root.startswith(f"{own}/"):
            raise SetupError(f"the root {root} overlaps the node's own {own}; name a separate folder")


def render_systemd_unit(template: Path, roots: Sequence[str]) -> str:
    """Render the node's systemd unit, with write access to these roots.

    The `install` script later adapts the unit to /home, /tmp and the machine's mounts.
    """
    return _fill_template(template, {"ReadWritePaths": _quote_systemd_paths(f"-{each}" for each in roots)})


def _quote_systemd_paths(paths: Iterable[str]) -> str:
    return " ".join('"' + re.sub(r'["\\]', r"\\\g<0>", each).replace("%", "%%") + '"' for each in paths)


def render_script(template: Path, **values: str) -> str:
    """Render a shell script from a template, by replacing the assignments to these variables."""
    return _fill_template(template, {name: shlex.quote(value) for name, value in values.items()})


def _fill_template(template: Path, values: Mapping[str, str]) -> str:
    text = template.read_text(encoding="utf-8")
    return re.sub(rf"(?m)^({'|'.join(values)})=.*", lambda found: f"{found[1]}={values[found[1]]}", text)


def render_prometheus_job(cluster_id: str, hosts: Sequence[str]) -> str:
    targets = [_member_addresses(each)["http"] for each in hosts]
    return _PROMETHEUS_JOB.format(cluster_id=cluster_id, targets=json.dumps(targets))


def render_env_file(hosts: Sequence[str], authority: str, token: str, *, namespace: str, export: bool = False) -> str:
    """Render the environment variables with which a client connects to the cluster.

    With `export`, the result is for a shell. Without it, systemd, Docker and dotenv can read it too.
    """
    values = {
        "ENDPOINTS": ",".join(_member_addresses(each)["api"] for each in hosts),
        "TLS_AUTHORITY": authority,
        "TOKEN": token,
        "NAMESPACE": namespace,
    }
    prefix = "export " if export else ""
    return "".join(f"{prefix}GARBAGETRUCK_{name}={shlex.quote(value)}\n" for name, value in values.items() if value)
