"""The deployment files agree with the product. These tests need no tools."""

import json
import re
import tomllib
from fnmatch import fnmatchcase

import pytest

from garbagetruck import __version__
from garbagetruck.cli.setup.choices import render_kubernetes_grants_file
from garbagetruck.cluster.config.loading import load_settings
from tests.architecture.checkout import ROOT, committed_texts
from tests.deploy.files import DEPLOY, session_program, unit


def test_every_deployment_names_the_current_version():
    version = re.compile(r'(?:garbagetruck:|garbagetruck_cluster-|[Vv]ersion[:=] ?"?)(\d+\.\d+\.\d+)')
    places = (
        "deploy/image",
        "deploy/compose",
        "deploy/helm",
        "deploy/sidecar",
        "docs/operations/deploy",
        "docs/manual/install",
        "docs/reference/packages",
    )
    texts = (text for path, text in committed_texts() if str(path).startswith(places))
    assert set(version.findall("".join(texts))) == {__version__}


def test_the_node_js_package_has_the_current_version():
    for name in ("package.json", "package-lock.json"):
        assert json.loads((ROOT / "client/node" / name).read_text())["version"] == __version__


@pytest.mark.parametrize("folder", ["systemd", "compose", "image"])
def test_node_configs_are_valid_and_safe(folder):
    flags = {"raft.tls_certificate": "n1.pem", "raft.tls_key": "n1.key"} if folder == "compose" else {}
    loaded = load_settings(DEPLOY / folder / "node.toml", {"GARBAGETRUCK_NODE_ID": "n1"}, flags)
    assert loaded.warnings == ()
    assert loaded.settings.cluster.initial_grace_ms_min == 900_000
    options = tomllib.loads((DEPLOY / folder / "node.toml").read_text())["handlers"]["file"]
    assert ("free_space_min" in options) == ("trash" in options)
    assert options.get("trash", "7d") == "7d"
    assert loaded.settings.api_listen.is_loopback
    assert loaded.settings.api_tls.listen is None or loaded.settings.access.mode == "enforce"
    assert int(unit()["TimeoutStopSec"]) > 2 * loaded.settings.node.drain_timeout_ms / 1_000 + 10


def test_the_grants_for_kubernetes_allow_the_holder_of_the_guide():
    patterns = tomllib.loads(render_kubernetes_grants_file("/srv/uploads", admin="", app="", monitor=""))["app"][
        "holders"
    ]
    holders = re.findall(r'holder="(.*?)"', session_program())
    assert holders
    assert [holder for holder in holders if not any(fnmatchcase(holder, each) for each in patterns)] == []


def test_the_chart_has_the_current_alerts():
    """Helm reads no file outside the chart, and a link would not survive `cp -r`."""
    copy = (DEPLOY / "helm/alerts.yml").read_text()
    assert copy == (DEPLOY / "prometheus/alerts.yml").read_text(), "run `make reference`"
