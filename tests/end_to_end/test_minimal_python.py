"""A node runs on a Python that lacks the optional parts. tests/deploy/test_pythons.py tries real builds."""

import pytest

from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.cluster_fixtures.first_run import assert_leased_file_is_deleted, up_with_tls

MISSING_NAMES = {
    "os": "RWF_.*|MFD_.*|P_PIDFD|pidfd_open|memfd_create|copy_file_range|preadv|pwritev|getrandom|GRND_.*",
    "signal": "pidfd_send_signal",
    "socket": "TCP_NOTSENT_LOWAT|IPPROTO_MPTCP|SO_INCOMING_CPU",
    "select": "EPOLLEXCLUSIVE",
    "fcntl": "F_.*SEAL.*",
}
"""Python has these only if the C library of its build had them. conda-forge builds against an old one."""

MISSING_MODULES = ["_bz2", "_curses", "_dbm", "_lzma", "_sqlite3", "_tkinter", "_uuid", "readline"]
"""A build leaves these out if their libraries are not installed, as often happens with pyenv."""

SITECUSTOMIZE = f"""
import os, re, sys
for name, pattern in {MISSING_NAMES}.items():
    module = __import__(name)
    for each in filter(re.compile(pattern).fullmatch, dir(module)):
        delattr(module, each)
sys.modules.update(dict.fromkeys({MISSING_MODULES}))
open(f"{{os.path.dirname(__file__)}}/{{os.getpid()}}.sparse", "w").close()
"""


@pytest.mark.long
def test_node_needs_no_optional_part_of_python(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    folder = tmp_path / "cluster"
    with up_with_tls(GARBAGETRUCK, folder, nodes=1) as cluster:
        assert (tmp_path / f"{cluster['nodes'][0]['pid']}.sparse").exists(), "the node's Python lacks nothing"
        assert_leased_file_is_deleted(GARBAGETRUCK, folder, cluster)
