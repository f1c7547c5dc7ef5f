"""What is committed belongs to the project alone: no machine, no index and no person's folder shows in it."""

import re
import tomllib
from itertools import chain

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests.architecture.checkout import ROOT, committed_paths, committed_texts, project_table

REQUIREMENTS_FILES = [
    str(path) for path in committed_paths() if path.match("requirements*.txt") and path.parts[0] != "examples"
]
APPLICATIONS = "tests/applications/requirements.txt"
ONE_ENVIRONMENT = [each for each in REQUIREMENTS_FILES if each != APPLICATIONS]

# Written in pieces, so that this file does not find itself.
INDEX_ADDRESS = re.compile(
    "|".join(("--(?:extra-)?index" + "-url", "--find" + "-links", "--trusted" + "-host", "pypi" + r"\.org/simple"))
)
MACHINE_PATH = re.compile(r"/(?<![\w.]/)" + r"(?:work|root)" + r"(?:/|\b)")


def lines_matching(pattern: re.Pattern[str]) -> list[str]:
    return [
        f"{path}:{number}: {line.strip()}"
        for path, text in committed_texts()
        if pattern.search(text)
        for number, line in enumerate(text.splitlines(), start=1)
        if pattern.search(line)
    ]


def test_no_committed_file_names_a_package_index() -> None:
    assert lines_matching(INDEX_ADDRESS) == []


def test_no_file_names_machine_specific_path() -> None:
    assert lines_matching(MACHINE_PATH) == []
    assert lines_matching(re.compile(re.escape(str(ROOT)) + r"\b")) == []


@pytest.mark.parametrize("name", REQUIREMENTS_FILES)
def test_requirements_are_exact_pins(name: str) -> None:
    for line in (ROOT / name).read_text(encoding="utf-8").splitlines():
        assert re.fullmatch(r"#.*|[a-z0-9][a-z0-9.-]*==[0-9][0-9a-z.+]*(; sys_platform != 'win32')?", line), line


def pinned(file_names=ONE_ENVIRONMENT):
    pins = {}
    for file_name in file_names:
        for line in (ROOT / file_name).read_text(encoding="utf-8").splitlines():
            if not line.startswith("#"):
                name, version = line.partition(";")[0].split("==")
                assert name not in pins, f"{name} is pinned twice"
                pins[name] = version
    return pins


def test_ceilings_admit_only_the_tested_series():
    project, pins = project_table()["project"], pinned()
    asked = map(Requirement, chain(project["dependencies"], *project["optional-dependencies"].values()))
    ceilings = {each.name: bound.version for each in asked for bound in each.specifier if bound.operator == "<"}
    tested = {name: Version(pins[name]) for name in ("botocore", "lightkube", "pymysql", "typer")}
    assert ceilings == {name: f"{each.major}.{each.minor + 1}" for name, each in tested.items()}


def test_light_client_has_no_ceiling():
    asked = tomllib.loads((ROOT / "client/pyproject.toml").read_text())["project"]["dependencies"]
    assert {bound.operator for each in asked for bound in Requirement(each).specifier} == {">="}


def test_pins_satisfy_declared_requirements() -> None:
    table = project_table()
    groups = table["dependency-groups"]
    asked = [
        *table["project"]["dependencies"],
        *(line for extra in table["project"]["optional-dependencies"].values() for line in extra),
        *(line for name, group in groups.items() if name != "applications" for line in group),
    ]
    assert unserved(asked, pinned()) == [], "run `make pins`"
    assert unserved(groups["applications"], pinned([APPLICATIONS])) == [], "run `make pins`"


def unserved(asked, pins):
    return [
        line
        for line in asked
        if not Requirement(line).specifier.contains(pins.get(canonicalize_name(Requirement(line).name), "0"))
    ]


def test_symlinks_resolve_inside_repository() -> None:
    links = [path for path in committed_paths() if (ROOT / path).is_symlink()]
    astray = [str(path) for path in links if not (ROOT / path).resolve(strict=True).is_relative_to(ROOT)]
    assert astray == []


def test_generated_code_has_no_version_check() -> None:
    modules = list(ROOT.glob("proto/garbagetruck/v1/*_pb2*.py"))
    assert modules
    assert [path.name for path in modules if re.search("GRPC_VERSION|runtime_version", path.read_text())] == []


def test_the_index_of_decisions_lists_every_record() -> None:
    folder = ROOT / "docs" / "decisions"
    index = (folder / "README.md").read_text(encoding="utf-8")
    missing = [path.name for path in sorted(folder.glob("[0-9]*.md")) if f"]({path.name})" not in index]
    assert missing == []
