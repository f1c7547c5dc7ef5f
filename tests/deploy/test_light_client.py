"""The light distribution, installed as the manual says, and both distributions on other systems."""

import os
import re
import shutil
import subprocess
import sys
import tomllib

import pytest

from garbagetruck import __version__
from garbagetruck.testing import Cluster
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.first_run import up_with_tls
from tests.deploy.environments import build_wheel, versions, virtual_environment
from tests.deploy.files import run
from tests.programs import program

pytestmark = [pytest.mark.long, pytest.mark.deploy]

PAGE = "".join((ROOT / "docs" / each).read_text() for each in ("manual/install.md", "reference/packages.md"))
PACKAGES = {"garbagetruck-client", "googleapis-common-protos", "grpcio", "protobuf", "typing-extensions"}
FIXTURE = "import garbagetruck.testing as testing\nwith testing.Cluster() as cluster: cluster.advance('1s')"
WORKER = """
import garbagetruck
with garbagetruck.connect_sync() as truck:
    truck.release(truck.acquire("a", ttl="1m", cleanup="blobs:path=a"))
    truck.work("blobs", lambda task: print(task.path, flush=True), on_ready=lambda: print(flush=True))
"""


def isolated(python, *arguments):
    """Run a Python that sees neither the checkout nor the current folder."""
    return subprocess.run([python, "-I", *arguments], check=False, capture_output=True, text=True)


def pip(python, *arguments):
    run(python, "-I", "-m", "pip", "--quiet", *arguments)


def build_light(folder, source=ROOT):
    run(sys.executable, "-m", "hatchling", "build", "--directory", folder / "dist", cwd=source / "client")
    return next(folder.glob("dist/garbagetruck_client-*.whl"))


def checkout_without_links(folder):
    run("git", "clone", "--quiet", "--config", "core.symlinks=false", ROOT, folder)
    assert (folder / "garbagetruck/client").is_file()
    return folder


@pytest.fixture(params=["its wheel", "its git address", "its folder", "its sdist"])
def light(request, tmp_path):
    python = virtual_environment(tmp_path / "new")
    checkout = checkout_without_links(tmp_path / "checkout")
    build_light(checkout, checkout)
    commands = dict(re.findall(r"\| (its .*) \| `(pip install .*)`", PAGE))
    command = (commands | {"its sdist": "pip install dist/*.tar.gz"})[request.param]
    script = f"unset PYTHONPATH; . ../new/bin/activate; REPOSITORY=file://localhost{ROOT}; {command} --no-compile"
    run("bash", "-ec", script, cwd=checkout)
    yield python
    shutil.rmtree(tmp_path)


def test_light_client_is_small_and_runs_a_worker(light):
    assert versions(light).keys() - {"pip", "setuptools"} == PACKAGES
    (site,) = light.parent.parent.glob("lib/*/site-packages")
    ours = [each for each in site.iterdir() if not each.name.startswith(("pip", "setuptools", "pkg_res", "_distutils"))]
    size_mb = sum(file.stat().st_size for each in ours for file in (each, *each.rglob("*")) if file.is_file()) / 1e6
    print(f"{size_mb:.1f} MB")
    assert size_mb < 1.25 * int(re.search(r"5\s+packages\s+and\s+(\d+)\s+MB", PAGE)[1])
    assert isolated(light, "-c", FIXTURE).stderr.endswith("install garbagetruck-cluster\n")

    with Cluster() as cluster:
        cluster.handle("blobs", kind="worker")
        with subprocess.Popen([light, "-I", "-c", WORKER], stdout=subprocess.PIPE, text=True) as worker:
            try:
                assert worker.stdout.readline() == "\n"
                cluster.advance("1h")
            finally:
                worker.kill()
            assert (worker.stdout.read(), cluster.cleaned) == ("a\n", ["a"])


def test_light_client_uses_tls(tmp_path):
    python = virtual_environment(tmp_path / "new")
    pip(python, "install", "--no-compile", build_light(tmp_path))
    command = [sys.executable, "-c", "from garbagetruck.cli.main import main; main()"]
    with up_with_tls(command, tmp_path / "cluster", nodes=1) as cluster:
        tls = f"garbagetruck.Tls({str(tmp_path / 'cluster/tls/api-ca.pem')!r})"
        connect = f"garbagetruck.connect_sync({cluster['nodes'][0]['api_tls']!r}, tls={tls}, timeout=60)"
        ran = isolated(python, "-c", f"import garbagetruck\nwith {connect} as truck: truck.acquire('a', ttl='1m')")
        assert ran.returncode == 0, ran.stderr


@pytest.mark.parametrize("kept", ["client", "cluster"])
def test_both_together_and_then_one(kept, tmp_path):
    python = virtual_environment(tmp_path / "new")
    wheels = {"cluster": build_wheel(tmp_path), "client": build_light(tmp_path)}
    pip(python, "install", "--no-compile", *wheels.values())
    pip(python, "check")
    assert isolated(python, "-c", FIXTURE).returncode == 0

    other = checkout_without_links(tmp_path / "other")
    front = other / "garbagetruck/__init__.py"
    front.write_text(front.read_text().replace(f'"{__version__}"', '"99.0"'))
    pip(python, "install", "--no-compile", build_light(other, other))
    said = isolated(python, "-c", "import garbagetruck").stderr
    assert f"garbagetruck-client 99.0 and garbagetruck-cluster {__version__}" in said

    pip(python, *re.search(r"`pip (uninstall [^`]*)`", PAGE)[1].split(), "--yes")
    pip(python, "install", "--no-compile", wheels[kept])
    assert isolated(python, "-c", "from garbagetruck import connect").returncode == 0
    assert (isolated(python, "-c", FIXTURE).returncode == 0) == (kept == "cluster")
    shutil.rmtree(tmp_path)


def uv(project, *arguments):
    """Run uv with the index that pip uses, and a cache beside the project."""
    index = isolated(sys.executable, "-m", "pip", "config", "get", "global.index-url").stdout.strip()
    variables = {"UV_CACHE_DIR": str(project.parent / "cache"), "UV_PYTHON": sys.executable, "UV_DEFAULT_INDEX": index}
    inherited = {name: value for name, value in os.environ.items() if name not in {"PYTHONPATH", "VIRTUAL_ENV"}}
    run(
        program("uv"), *arguments, cwd=project, env=inherited | {name: each for name, each in variables.items() if each}
    )


@pytest.fixture(scope="module")
def uv_project(tmp_path_factory):
    """An application with the page's settings, which needs the light client, and the full package for its tests."""
    folder = tmp_path_factory.mktemp("uv")
    (project := folder / "application").mkdir()
    (settings,) = re.findall(r"(?ms)^```toml\n(.*?)^```", PAGE)
    table = '[project]\nname = "application"\nversion = "1"\nrequires-python = ">=3.15"\n'
    (project / "pyproject.toml").write_text(table + settings)
    for source, flags in (("its git address", ()), ("git", ("--dev",))):
        requirement = re.search(rf'\| {source} \| `pip install "(.*)"`', PAGE)[1]
        uv(project, "add", "--no-sync", *flags, requirement.replace("$REPOSITORY", f"file://localhost{ROOT}"))
    yield project
    shutil.rmtree(folder)


@pytest.mark.parametrize(
    "lines",
    [
        ("sync", "sync --no-dev", "sync"),
        ("sync --no-dev", "sync", "sync --no-dev"),
        ("run true", "sync --no-dev --frozen", "run --no-dev true"),
    ],
    ids=", ".join,
)
def test_light_client_survives_uv_sync(lines, uv_project):
    shutil.rmtree(uv_project / ".venv", ignore_errors=True)
    python = uv_project / ".venv/bin/python"
    for line in lines:
        uv(uv_project, *line.split())
        imported = isolated(python, "-c", "from garbagetruck import connect, temp_dir")
        assert imported.returncode == 0, f"after uv {line}: {imported.stderr}"
        assert (isolated(python, "-c", FIXTURE).returncode == 0) == ("--no-dev" not in line)


@pytest.mark.parametrize("platform", ["aarch64-apple-darwin", "x86_64-pc-windows-msvc"])
def test_requirements_have_wheels_for(platform, tmp_path):
    """With uv, because pip would evaluate the markers for Linux."""
    python = virtual_environment(tmp_path / "new")
    pip(python, "install", "uv")
    index = isolated(python, "-m", "pip", "config", "get", "global.index-url").stdout.strip()
    projects = [tomllib.loads((ROOT / each / "pyproject.toml").read_text())["project"] for each in (".", "client")]
    (tmp_path / "ours.txt").write_text("\n".join(each for project in projects for each in project["dependencies"]))
    resolved = run(
        python,
        "-m",
        "uv",
        "pip",
        "compile",
        "--no-cache",
        "--python-platform",
        platform,
        "--only-binary",
        ":all:",
        "--no-binary",
        "pysyncobj",  # it is pure Python, and published only as source
        tmp_path / "ours.txt",
        ROOT / "examples/fastapi_uploads/requirements.txt",
        *(("--default-index", index) if index else ()),
        cwd=tmp_path,
    )
    assert "grpcio==" in resolved
    assert ("uvloop==" in resolved) == ("windows" not in platform)
