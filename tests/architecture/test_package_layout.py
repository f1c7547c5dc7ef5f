"""The import package is made of links in a checkout; docs/decisions/0001-import-package-by-symlinks.md says why."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.architecture.checkout import PRODUCT_FOLDERS, ROOT, committed_paths, handwritten_modules, project_table

LINKS = {**{folder: f"../{folder}" for folder in PRODUCT_FOLDERS}, "v1": "../proto/garbagetruck/v1"}


@pytest.mark.parametrize("name", LINKS)
def test_each_folder_is_linked_into_the_import_package(name: str) -> None:
    link = ROOT / "garbagetruck" / name
    assert link.is_symlink(), f"{link} is not a symbolic link: does this checkout have core.symlinks off?"
    assert str(link.readlink()) == LINKS[name], "the target must be relative, or the link breaks in another checkout"
    assert (link / "__init__.py").is_file()


def test_the_links_are_committed_as_links() -> None:
    listed = subprocess.run(
        ["git", "ls-files", "--stage", "garbagetruck"], cwd=ROOT, check=True, capture_output=True, text=True
    ).stdout
    links = {line.split("\t")[1] for line in listed.splitlines() if line.startswith("120000 ")}
    assert links == {f"garbagetruck/{name}" for name in LINKS}


@pytest.mark.parametrize("target", ["wheel", "sdist"])
def test_build_includes_all_non_symlink_files(target: str) -> None:
    inside = {path for path in committed_paths() if path.is_relative_to("garbagetruck")}
    links = {Path("garbagetruck") / name for name in LINKS}
    named = map(Path, project_table()["tool"]["hatch"]["build"]["targets"][target]["only-include"])
    assert {Path(*path.parts[:2]) for path in inside - links} == {
        each for each in named if each.parts[0] == "garbagetruck"
    }


def test_every_folder_of_the_product_is_a_package() -> None:
    folders = {path.parent for path in handwritten_modules() if path.parts[0] in PRODUCT_FOLDERS}
    missing = [str(folder) for folder in sorted(folders) if not (ROOT / folder / "__init__.py").is_file()]
    assert missing == []


@pytest.mark.parametrize("path", sorted(ROOT.glob("client/**/__init__.py")), ids=lambda path: path.parent.name)
def test_front_page_of_the_client_defines_nothing(path: Path) -> None:
    assert re.findall(r"(?m)^(?:class|def|async def) (\w+)", path.read_text()) == [], "give them a module"


def test_machine_import_loads_no_client_or_grpc() -> None:
    script = (
        "import sys, garbagetruck.cluster.machine, garbagetruck\n"
        "print(sorted({'grpc', 'asyncio', 'garbagetruck.client', 'garbagetruck.v1'} & set(sys.modules)))\n"
    )
    printed = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True).stdout
    assert printed.strip() == "[]"


def test_package_error_names_unknown_attribute() -> None:
    import garbagetruck

    with pytest.raises(AttributeError, match=r"garbagetruck.*no attribute 'conect'"):
        _ = garbagetruck.conect


@pytest.mark.parametrize("name", ["Cleanup", "connect", "connect_sync"])
def test_package_reexports_client_names(name: str) -> None:
    import garbagetruck
    import garbagetruck.client

    assert getattr(garbagetruck, name) is getattr(garbagetruck.client, name)
    assert name in dir(garbagetruck)


@pytest.mark.parametrize("folder", ["cli", "client", "cluster", "cluster/node", "garbagetruck"])
def test_folder_has_few_loose_modules(folder):
    assert len(list((ROOT / folder).glob("*.py"))) <= 15, "give them a folder: see ARCHITECTURE.md"


def test_architecture_names_every_folder():
    folders = {path.parent for path in handwritten_modules() if path.parts[0] in ("cli", "client", "cluster")}
    page = (ROOT / "ARCHITECTURE.md").read_text()
    assert [each for each in folders if len(each.parts) == 2 and f"`{each}`" not in page] == []
