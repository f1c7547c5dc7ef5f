"""Fetches what the sandbox is made of. Nothing else of the sandbox uses the network.

Each download is kept in `CACHE`, under a name that depends on its pins. You may delete that folder between runs.
"""

import fcntl
import hashlib
import re
import shutil
import sys
import tomllib
from pathlib import Path

from tests.deploy.files import run
from tests.programs import program

CACHE = Path("/var/cache/garbagetruck-sandbox")
"""It is not in the checkout, because the sandbox's root is an unprivileged user who must be able to reach it."""
PINS = tomllib.loads(Path(__file__).with_name("pins.toml").read_text())
READABLE_BY_ALL = 0o022


def system():
    """The root file system of the sandbox, as a tar file."""
    return _debian("system", **PINS["system"])


def base():
    """The root file system of the base image, without Python, as a tar file."""
    return _debian("base", **PINS["base"])


def python():
    """A Python that works once it is copied to /usr/local."""
    return _conda("python", "--relocate-prefix=/usr/local", *PINS["conda"]["python"])


def programs():
    """A folder with Kubernetes, etcd, CoreDNS and Helm in `bin`."""
    return _conda("programs", *PINS["conda"]["programs"])


def wheels(source):
    """A folder with the packages that the Dockerfile in the folder `source` installs."""
    text = (source / "requirements.txt").read_text() + (source / "deploy/requirements-build.txt").read_text()
    pins = [line for line in text.splitlines() if not line.startswith("#")] + PINS["pypi"]["packages"]
    series = re.search(r"FROM python:([\d.]+)", (source / "deploy/image/Dockerfile").read_text())[1]

    def fetch(target):
        download = ("-m", "pip", "download", "--no-deps", f"--python-version={series}", f"--dest={target}")
        run(sys.executable, *download, *pins, umask=READABLE_BY_ALL)

    return _cached("wheels", (series, pins), fetch)


def _debian(name, suite, packages):
    options = [
        "--variant=apt",
        "--format=tar",
        "--dpkgopt=path-exclude=/usr/share/doc/*",
        "--dpkgopt=path-exclude=/usr/share/locale/*",
        f"--include={','.join(packages)}",
        suite,
    ]
    return _cached(name, options, lambda target: run(program("mmdebstrap"), *options, target, umask=READABLE_BY_ALL))


def _conda(name, *arguments):
    def fetch(target):
        create = ("create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge", f"--prefix={target}")
        run(program("micromamba"), *create, *arguments, umask=READABLE_BY_ALL)

    return _cached(name, arguments, fetch)


def _cached(name, pins, fetch):
    """The path of a download. If it is missing, `fetch(target)` makes it, while other test runs wait."""
    digest = hashlib.sha256(repr(pins).encode()).hexdigest()[:12]
    download = CACHE / f"{name}-{digest}"
    CACHE.mkdir(exist_ok=True)
    CACHE.chmod(0o755)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not download.exists():
            unfinished = CACHE / f"{name}.unfinished"
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir()
            fetch(unfinished / name)
            (unfinished / name).rename(download)
            unfinished.rmdir()
    return download
