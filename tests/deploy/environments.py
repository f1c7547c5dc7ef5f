"""Makes the Python environments and the wheels that tests of installation need."""

import json
import shutil
import sys
import zipfile

from packaging.utils import canonicalize_name

from tests.architecture.checkout import ROOT
from tests.deploy.files import run
from tests.programs import leave_out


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
