"""Writes the folder of a release's `init`, without its private keys, and makes such a folder usable again.

`python -m tests.released.init_folders FOLDER` writes a release's record. Run it as `records.py` says, in that release's
code. The tokens in a record belong to no cluster that ever ran.
"""

import datetime as dt
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from unittest import mock

from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.access import issuing

HOSTS = ("n1.example.com", "n2.example.com", "n3.example.com")
DATABASE = "postgresql://truck@db.example.com/truck?sslrootcert=system"
PLACES = ("--root=/srv/uploads", "--scratch=/srv/scratch", f"--postgres={DATABASE}")


def init(folder, *flags):
    ran = CliRunner().invoke(app, ["init", str(folder), *flags], catch_exceptions=False)
    assert ran.exit_code == 0, ran.output
    return ran


def unpack(record, work):
    """Return the folder. Its `tls` has new keys and certificates, and the machines' folders have no keys yet."""
    subprocess.run(["tar", "--no-same-owner", "-xzf", record / "init.tgz", "-C", work], check=True)
    folder, now = work / "production", dt.datetime.now(dt.UTC)
    cluster_id = tomllib.loads((folder / "cluster.toml").read_text())["cluster"]["id"]
    nodes, api = names = issuing.NODE_AUTHORITY, issuing.API_AUTHORITY
    signed = {name: issuing.new_authority(name, cluster_id, now) for name in names}
    for host in HOSTS:
        signed[host] = issuing.make_node(signed[nodes], cluster_id=cluster_id, node_id=host, now=now, days=365)
        signed[f"api-{host}"] = issuing.make_api(signed[api], [host], now=now, days=365)
    for name, each in signed.items():
        (folder / f"tls/{name}.pem").unlink()
        issuing.write(folder / "tls", name, each)
    return folder


def write(record):
    with tempfile.TemporaryDirectory() as work, mock.patch("sysconfig.get_path", return_value="/opt/garbagetruck/bin"):
        folder = Path(work, "production")
        init(folder, *(f"--node={each}" for each in HOSTS), *PLACES)
        (folder / HOSTS[0] / "founder").unlink()  # as `send` does, once the cluster is founded
        init(folder)
        packing = ["--exclude=*.key", "--owner=0", "--group=0", "--sort=name"]
        subprocess.run(["tar", "-czf", record.resolve() / "init.tgz", *packing, "-C", work, folder.name], check=True)


if __name__ == "__main__":
    write(Path(sys.argv[1]))
