"""Makes the Python environments and the wheels that tests of installation need."""

import json
import os
import shutil
import sys
import zipfile

from packaging.utils import canonicalize_name

from tests.architecture.checkout import ROOT, project_table
from tests.deploy.files import run
from tests.programs import leave_out

TEST_TOOLS = [
    each
    for each in project_table()["dependency-groups"]["dev"]
    if each.startswith(("freezegun", "grpcio-status", "hypothesis", "psycopg", "pytest"))
]
SUITES = {
    "formats": "released unit/storage integration/raft/test_snapshots.py",
    "api-and-console": "unit/api unit/observe",
    "command-line": "unit/cli/test_every_command.py unit/cli/test_exits.py unit/cli/test_config.py"
    " unit/cli/test_render.py unit/cli/test_bench.py unit/cli/test_tls.py unit/cli/test_trash.py",
    "clients": "unit/client end_to_end/test_three_nodes.py end_to_end/test_security.py end_to_end/test_holders.py"
    " end_to_end/test_host_program.py unit/base/test_forking.py",
    "handlers": "integration/cleanup/test_grpc_handler.py integration/cleanup/test_http_handler.py"
    " integration/cleanup/test_kubernetes_answers.py integration/cleanup/test_s3_answers.py"
    " integration/cleanup/test_http_security.py integration/cleanup/test_s3_accounts.py"
    " integration/cleanup/test_bucket_listing.py integration/cleanup/test_store_tls.py"
    " integration/cleanup/test_s3_google.py"
    " integration/cleanup/test_s3_handler.py integration/cleanup/test_sql_handler.py",
    "azure": "integration/cleanup/azure_blobs",
    "databases": "integration/survey/test_mysql.py integration/survey/test_mysql_sessions.py",
    "fixture": "integration/testing",
}
"""The tests that depend most on how libraries behave."""


def run_suite(python, suite, folder):
    """Run one of `SUITES` in an environment that has `TEST_TOOLS`."""
    chosen = ["-m", "not long", *(f"tests/{each}" for each in SUITES[suite].split())]
    # Libraries use deprecated parts of each other.
    fixed = ["-q", "-W", "ignore::DeprecationWarning", "-p", "no:cacheprovider", f"--basetemp={folder}"]
    path = os.pathsep.join([f"{sys.prefix}/programs/bin", *os.get_exec_path()])
    print(run(python, "-m", "pytest", *fixed, *chosen, cwd=ROOT, env=os.environ | {"PATH": path}))


def repository():
    """The git address of the last commit."""
    return f"file://localhost{ROOT}@{run('git', 'rev-parse', 'HEAD', cwd=ROOT).strip()}"


def virtual_environment(folder):
    """The Python of a new environment that has only pip."""
    run(sys.executable, "-m", "venv", folder)
    return folder / "bin/python"


def conda_python(version, folder):
    """The same, with conda-forge's build of this version."""
    conda = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None) or leave_out("micromamba")
    channel = "--override-channels", "--channel", "conda-forge"
    run(conda, "create", "--yes", "--quiet", "--prefix", folder, *channel, f"python={version}", "pip")
    return folder / "bin/python"


def versions(python):
    """The installed versions, by package."""
    listed = json.loads(run(python, "-m", "pip", "list", "--format=json"))
    return {canonicalize_name(each["name"]): each["version"] for each in listed}


def build_wheel(folder):
    """Build the checkout's wheel in `folder/dist`."""
    run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder / "dist", cwd=ROOT)
    (wheel,) = folder.glob("dist/*.whl")
    return wheel


def stand_in_wheel(folder, name, version, *, requires="", files=None):
    """Write a wheel with this name, which holds only `files`."""
    stem = f"{name.replace('-', '_')}-{version}"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
    contents = (files or {}) | {
        f"{stem}.dist-info/METADATA": metadata + (requires and f"Requires-Dist: {requires}\n"),
        f"{stem}.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{stem}.dist-info/RECORD": "",
    }
    wheel = folder / f"{stem}-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        for path, text in contents.items():
            archive.writestr(path, text)
    return wheel
