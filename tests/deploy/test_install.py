"""The ways of install.md and packages.md work outside the checkout, with dependencies from the package index."""

import json
import os
import re
import shutil

import pytest
from packaging.utils import canonicalize_name

from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.pages import blocks
from tests.deploy.environments import build_wheel, repository, stand_in_wheel, versions, virtual_environment
from tests.deploy.files import run
from tests.programs import program

pytestmark = [pytest.mark.long, pytest.mark.deploy]

PAGE, DETAILS = "docs/manual/install.md", "docs/reference/packages.md"
ACQUIRE = """
import garbagetruck, garbagetruck.testing
with garbagetruck.testing.Cluster() as cluster, garbagetruck.connect_sync() as truck:
    truck.acquire("a", ttl="1m", cleanup="blobs:path=a")
    cluster.advance("2m")
    assert cluster.cleaned == ["a"]
"""
NEIGHBOURS = "import boto3, opentelemetry.exporter.otlp.proto.grpc.trace_exporter"
"""dbt is only installed, because the version that pip chooses for Python 3.15 cannot be imported."""


def commands(heading):
    (block,) = (each for each in blocks(DETAILS) if each.heading == heading)
    return "\n".join(block.commands)


def install(source, folder):
    """Install the package into `folder/new`, with the page's command for this source."""
    command = re.search(rf"\| {source}.*`(pip install .*)`", (ROOT / PAGE).read_text())[1]
    build_wheel(folder)
    virtual_environment(folder / "new")
    shell(f"REPOSITORY={repository()}; {command} --no-compile", folder)


def shell(script, folder):
    """Run commands in the environment `folder/new`, which does not see the checkout."""
    variables = {name: value for name, value in os.environ.items() if name not in {"PYTHONPATH", "TEST_DATABASE_URL"}}
    return run("bash", "-ec", f". new/bin/activate\n{script}", cwd=folder, env=variables)


@pytest.fixture(scope="module", params=["a wheel", "git"])
def installed(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("installed")
    install(request.param, folder)
    yield folder
    shutil.rmtree(folder)


def test_readme_installs_from_a_clone(tmp_path):
    run("git", "clone", "--quiet", ROOT, tmp_path / "clone")
    installing = blocks("README.md")[0].commands
    virtual_environment(tmp_path / "new")
    script = "\n".join(["cd clone", *installing, "python -c 'import asyncpg'", "command -v garbagetruck"])
    output = shell(script.replace("~/", f"{tmp_path}/"), tmp_path)
    assert output.splitlines()[-1] == str(tmp_path / "truck-venv/bin/garbagetruck")
    shutil.rmtree(tmp_path / "truck-venv")


def test_install_includes_manual(installed):
    shell("python -c 'import garbagetruck.cluster.node.lifecycle'", installed)  # a node needs no extra
    output = shell(commands("What comes with it"), installed)
    assert "# Run it in production" in output
    assert output.splitlines()[-1].startswith(str(installed / "new"))


def test_copied_example_passes_without_extras(installed):
    alone = shell(commands("Start from the example"), installed)
    parallel = shell("pip install --quiet pytest-xdist; cd uploads; pytest --numprocesses 2", installed)
    for output in (alone, parallel):
        assert re.fullmatch(r"=+ \d+ passed in .* =+", output.splitlines()[-1]), output
    assert "2 workers" in parallel
    assert not {"botocore", "asyncpg"} & versions(installed / "new/bin/python").keys()


@pytest.mark.parametrize("opentelemetry", ["", "==1.39.*"], ids=["newest", "1.39"])
@pytest.mark.parametrize("source", ["a wheel", "git"])
def test_installs_beside_boto3_dbt_opentelemetry(source, opentelemetry, tmp_path):
    python = virtual_environment(tmp_path / "new")
    # The real package is a script that downloads a binary from GitHub, so it needs more than a package index.
    parser = stand_in_wheel(tmp_path, "dbt-core-experimental-parser", "2.999")
    exporter = [f"opentelemetry-{name}{opentelemetry}" for name in ("sdk", "exporter-otlp-proto-grpc")]
    neighbours = [parser, "boto3", "dbt-core", *exporter]
    report = json.loads(run(python, "-m", "pip", "install", "--quiet", "--dry-run", "--report=-", *neighbours))
    alone = {canonicalize_name(each["metadata"]["name"]): each["metadata"]["version"] for each in report["install"]}

    ours = build_wheel(tmp_path) if source == "a wheel" else f"garbagetruck-cluster @ git+{repository()}"
    run(python, "-m", "pip", "install", "--no-compile", ours, *neighbours)

    run(python, "-m", "pip", "check")
    theirs = {name: version for name, version in alone.items() if name.startswith(("boto", "dbt", "opentelemetry"))}
    together = versions(python)
    assert {name: together.get(name) for name in theirs} == theirs, "pip went back to older versions"
    run(python, "-c", NEIGHBOURS + ACQUIRE, cwd=tmp_path)
    shutil.rmtree(tmp_path / "new")


def test_go_and_java_stubs_generate(tmp_path):
    for name in ("protoc", "protoc-gen-go", "protoc-gen-go-grpc", "grpc_java_plugin"):
        program(name)
    (tmp_path / "proto").symlink_to(ROOT / "proto")
    run("bash", "-ec", commands("Other languages"), cwd=tmp_path)
    assert "package garbagetruckv1" in (tmp_path / "stubs/go/garbagetruck/v1/lease_grpc.pb.go").read_text()
    assert (tmp_path / "stubs/java/garbagetruck/v1/LeaseServiceGrpc.java").exists()
