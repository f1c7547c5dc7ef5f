"""What is built can be installed and imported anywhere: the wheel from the checkout, and the wheel from the sdist."""

import ast
import os
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest

from garbagetruck import __version__
from tests.architecture.checkout import PRODUCT_FOLDERS, ROOT, committed_paths, handwritten_modules, project_table


def build(kind: str, source: Path, output: Path) -> Path:
    """Run the build backend without an index: it is installed already, and pinned."""
    command = [sys.executable, "-m", "hatchling", "build", "--target", kind, "--directory", str(output)]
    subprocess.run(command, cwd=source, check=True, capture_output=True)
    (built,) = output.iterdir()
    return built


def wheel_names(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return {name for name in archive.namelist() if ".dist-info/" not in name}


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build("wheel", ROOT, tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def clean_environment(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A fresh environment with the wheel in it; third-party packages are lent by ours, the checkout is not."""
    environment = tmp_path_factory.mktemp("clean") / "environment"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(environment)], check=True)
    python = environment / "bin" / "python"
    install = [sys.executable, "-m", "pip", "--python", str(python), "install", "--quiet", "--no-deps", "--no-index"]
    subprocess.run([*install, "--no-compile", str(wheel)], check=True, env=environment_without_paths())
    # Paths added by a .pth file are not searched for .pth files, so that our editable installation stays invisible.
    (site_packages,) = (environment / "lib").glob("python*/site-packages")
    (site_packages / "lent.pth").write_text(sysconfig.get_path("purelib") + "\n", encoding="utf-8")
    return environment


def environment_without_paths() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name not in {"PYTHONPATH", "PYTHONHOME"}}


def run_clean(environment: Path, *arguments: str) -> str:
    """Run a program of the clean environment from a folder where the checkout cannot be seen."""
    program, *rest = arguments
    command = [str(environment / "bin" / program), *rest]
    finished = subprocess.run(
        command, cwd=environment, env=environment_without_paths(), check=False, capture_output=True, text=True
    )
    assert finished.returncode == 0, finished.stderr
    return finished.stdout


def test_the_wheel_holds_every_module_under_one_name(wheel: Path) -> None:
    product = [path for path in handwritten_modules() if path.parts[0] in PRODUCT_FOLDERS]
    names = wheel_names(wheel)
    front = {
        str(path)
        for path in committed_paths()
        if path.parent == Path("garbagetruck") and not (ROOT / path).is_symlink()
    }
    assert {f"garbagetruck/{path}" for path in product} | front | {"garbagetruck/v1/__init__.py"} <= names
    assert {name.split("/")[0] for name in names} == {"garbagetruck"}, "nothing else may land in site-packages"


def test_wheel_holds_data_files_and_manual(wheel: Path) -> None:
    shared = ("docs/", "examples/", "deploy/", "proto/google/", "README.md")
    files = [path for path in committed_paths() if not (ROOT / path).is_dir()]
    wanted = {f"garbagetruck/{path}" for path in files if path.parts[0] in PRODUCT_FOLDERS}
    wanted |= {f"garbagetruck/share/{path}" for path in files if str(path).startswith(shared)}
    for_the_light_build = {f"garbagetruck/client/{name}" for name in ("pyproject.toml", "sdist.toml", "README.md")}
    assert wanted - wheel_names(wheel) == for_the_light_build


def test_the_wheel_holds_the_api_and_its_stubs(wheel: Path) -> None:
    names = wheel_names(wheel)
    for source in (ROOT / "proto" / "garbagetruck" / "v1").glob("*.proto"):
        generated = {f"{source.stem}{suffix}" for suffix in ("_pb2.py", "_pb2.pyi", "_pb2_grpc.py", "_pb2_grpc.pyi")}
        assert {f"garbagetruck/v1/{name}" for name in (source.name, *generated)} <= names


def unpacked_sdist(source: Path, tmp_path: Path) -> Path:
    sdist = build("sdist", source, tmp_path / "sdist")
    with tarfile.open(sdist) as archive:
        archive.extractall(tmp_path / "unpacked")
    (unpacked,) = (tmp_path / "unpacked").iterdir()
    return unpacked


@pytest.mark.long
def test_a_wheel_built_from_the_sdist_is_the_same(wheel: Path, tmp_path: Path) -> None:
    unpacked = unpacked_sdist(ROOT, tmp_path)
    assert not list(unpacked.rglob("node_modules"))
    (unpacked / "examples/node/node_modules").mkdir()
    (unpacked / "examples/node/node_modules/left-by-npm.js").touch()
    assert wheel_names(build("wheel", unpacked, tmp_path / "wheel")) == wheel_names(wheel)


@pytest.mark.long
def test_wheel_imports_from_its_own_environment(clean_environment: Path) -> None:
    script = (
        "import garbagetruck.cluster.machine, garbagetruck.storage, garbagetruck.v1.lease_pb2_grpc\n"
        "print(garbagetruck.cluster.machine.__file__)\n"
        "print(garbagetruck.v1.lease_pb2_grpc.__file__)\n"
    )
    for line in run_clean(clean_environment, "python", "-c", script).splitlines():
        assert Path(line).is_relative_to(clean_environment)


def test_no_folder_is_importable_without_its_prefix(clean_environment: Path) -> None:
    names = [*PRODUCT_FOLDERS, "proto"]
    script = f"import importlib.util, sys; sys.exit(list(filter(importlib.util.find_spec, {names})) or 0)"
    run_clean(clean_environment, "python", "-c", script)


def test_installed_command_prints_help(clean_environment: Path) -> None:
    assert "Usage" in run_clean(clean_environment, "garbagetruck", "--help")


# -- The light distribution --------------------------------------------------------------------------------------------

LIGHT_DEPENDENCIES = {
    "googleapis-common-protos": "google.rpc",
    "grpcio": "grpc",
    "protobuf": "google.protobuf",
}


@pytest.fixture(scope="module")
def light_wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build("wheel", ROOT / "client", tmp_path_factory.mktemp("light"))


@pytest.fixture
def light_folder(light_wheel: Path, tmp_path: Path) -> Path:
    with zipfile.ZipFile(light_wheel) as archive:
        archive.extractall(tmp_path)
    return tmp_path


def last_error(folder: Path, script: str) -> str:
    """Run with nothing but the standard library and this folder."""
    command = [sys.executable, "-S", "-E", "-c", script]
    return (
        subprocess.run(command, cwd=folder, check=False, capture_output=True, text=True).stderr.strip().split("\n")[-1]
    )


def imports_of(source: str):
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{each.name}" for each in node.names)
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") == "import_module":
            yield from (each.value for each in node.args[:1] if isinstance(each, ast.Constant))


def test_light_wheel_is_the_clients_part_of_the_full_one(light_wheel: Path, wheel: Path) -> None:
    others = tuple(f"garbagetruck/{each}/" for each in {*PRODUCT_FOLDERS, "share", "client/node"} - {"client"})
    assert wheel_names(light_wheel) == {each for each in wheel_names(wheel) if not each.startswith(others)}
    assert light_wheel.name.replace("client", "cluster") == wheel.name


@pytest.mark.long
def test_light_wheel_from_its_sdist_is_the_same(light_wheel: Path, tmp_path: Path) -> None:
    built = build("wheel", unpacked_sdist(ROOT / "client", tmp_path), tmp_path / "wheel")
    assert (built.name, wheel_names(built)) == (light_wheel.name, wheel_names(light_wheel))


def test_client_imports_only_what_the_light_wheel_brings(light_folder: Path) -> None:
    declared = tomllib.loads((ROOT / "client/pyproject.toml").read_text())["project"]["dependencies"]
    assert [each.partition(">=")[0] for each in declared] == list(LIGHT_DEPENDENCIES)
    assert set(declared) <= set(project_table()["project"]["dependencies"])
    own = [f"garbagetruck.{each.stem}" for each in (light_folder / "garbagetruck").iterdir()]
    brought = [*own, "garbagetruck.__version__", *LIGHT_DEPENDENCIES.values(), *sys.stdlib_module_names]
    prefixes = tuple(f"{each}." for each in brought)
    modules = list(light_folder.rglob("*.py"))
    missing = [
        (each, name) for each in modules for name in imports_of(each.read_text()) if not f"{name}.".startswith(prefixes)
    ]
    assert modules
    assert missing == []


@pytest.mark.parametrize(
    "script", ["import garbagetruck.testing", "from garbagetruck import cli", "import garbagetruck.cluster.machine"]
)
def test_missing_part_names_the_full_package(light_folder: Path, script: str) -> None:
    assert "is not part of garbagetruck-client; install garbagetruck-cluster" in last_error(light_folder, script)


def test_different_versions_say_so(light_folder: Path) -> None:
    (light_folder / "garbagetruck_cluster-0.1.0.dist-info").mkdir()
    assert f"client {__version__} and garbagetruck-cluster 0.1.0" in last_error(light_folder, "import garbagetruck")
    (light_folder / f"garbagetruck_cluster-{__version__}.dist-info").mkdir()  # `pip --target` leaves the old one
    assert last_error(light_folder, "import garbagetruck") == ""
