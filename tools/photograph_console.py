"""Take the manual's two pictures of the console: photograph_console.py. It needs `chromium` on the PATH.

Each picture gets a cluster of its own, in a temporary folder. The second takes over a minute, because the console
lists a cleanup as late only then.
"""

import json
import os
import sqlite3
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import tomlkit

import garbagetruck
from garbagetruck.cli.bench.subject import GARBAGETRUCK

DOCS = Path(__file__).resolve().parents[1] / "docs"
BROWSER = (
    "chromium --headless --disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-sync"
    " --disable-component-update --hide-scrollbars"
)
UNTIL_LATE_S = 75
PHOTOS = 240
PHOTO_BYTES = 1_800_000


@dataclass(frozen=True)
class TrialCluster:
    """A running cluster of `garbagetruck up`, with the addresses of its first node."""

    folder: Path
    api: str
    http: str


@contextmanager
def start_cluster(nodes: int, *, has_place: bool = False) -> Iterator[TrialCluster]:
    with tempfile.TemporaryDirectory(prefix="", dir="/tmp") as folder:  # The pictures show this path.
        command = [*GARBAGETRUCK, "up", "--nodes", str(nodes), "--base-port", "0", "--data-dir", folder]
        if has_place:
            command += ["--handlers", str(create_place(Path(folder, "app")))]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as up:
            try:
                assert any(line.startswith("ready") for line in up.stdout or ()), "`up` has failed"
                node, *_ = json.loads(Path(folder, "cluster.json").read_bytes())["nodes"]
                yield TrialCluster(Path(folder), node["api"], node["http"])
            finally:
                up.terminate()


def create_place(app: Path) -> Path:
    """Create an application's photos and their rows. Return the handlers' file, which declares their place."""
    photos = app / "uploads/photos"
    photos.mkdir(parents=True)
    names = [f"{uuid.uuid4().hex}.jpg" for _ in range(PHOTOS)]
    for name in names:
        with (photos / name).open("wb") as photo:
            photo.truncate(PHOTO_BYTES)
    run_sql(app, "CREATE TABLE photos (id INTEGER PRIMARY KEY, key TEXT)")
    run_sql(app, "INSERT INTO photos (key) SELECT value FROM json_each(?)", json.dumps(names))

    dsn = app / "dsn"
    dsn.touch(mode=0o600)
    dsn.write_text(f"sqlite:{app}/app.db")
    place = {"place": str(photos), "columns": ["photos.key"], "undo_window": "2m"}
    handlers = {
        "uploads": {"kind": "file", "roots": [str(photos.parent)], "trash": "7d"},
        "app": {"kind": "sql", "dsn": {"file": str(dsn)}, "references": {"photos": place}},
    }
    file = app / "handlers.toml"
    file.write_text(tomlkit.dumps({"handlers": handlers}))
    return file


def run_sql(app: Path, statement: str, *arguments: str) -> None:
    with closing(sqlite3.connect(app / "app.db", autocommit=True)) as database:
        database.execute(statement, arguments)


def photograph(cluster: TrialCluster, page: str, picture: Path, height: int) -> None:
    flags = [f"--user-data-dir={cluster.folder}/browser", f"--window-size=1280,{height}", f"--screenshot={picture}"]
    flags += ["--no-sandbox"] if os.geteuid() == 0 else []  # Chromium has no sandbox for root
    subprocess.run([*BROWSER.split(), *flags, f"http://{cluster.http}{page}"], check=True, capture_output=True)


def photograph_resources() -> None:
    """Show a file with a ticket, a file in its grace, and a folder in use."""
    with (
        start_cluster(nodes=1) as cluster,
        garbagetruck.connect_sync(cluster.api, timeout=60, namespace="default", token="", tls=False) as truck,
    ):
        with truck.temp_file(prefix="upload-", suffix=".jpg", grace="15m", labels={"service": "api"}) as upload:
            upload.hand_over("7d")
        with truck.temp_file(prefix="export-", suffix=".csv", grace="15m", labels={"service": "reports"}):
            pass
        with truck.temp_dir(prefix="build-", grace="15m", labels={"service": "ci"}):
            photograph(cluster, "/resources", DOCS / "manual/resources.png", height=430)


def photograph_first_page() -> None:
    """Show an engaged brake, a pause and a dead letter, each in a namespace of its own, and a place."""
    with (
        start_cluster(nodes=3, has_place=True) as cluster,
        garbagetruck.connect_sync(cluster.api, timeout=60, namespace="default", token="", tls=False) as truck,
    ):
        for name in ("ci", "media", "shop"):
            truck.namespaces.set(name)
        ci, media, shop = map(truck.in_namespace, ("ci", "media", "shop"))

        for runner in ("runner-1", "runner-2", "runner-3"):
            ci.acquire(runner, ttl="2s", holder=runner, renewed=True, cleanup=f"file:path={runner}")

        media.cleanups.pause(reason="moving the bucket")
        media.acquire("clip", ttl="1s", cleanup="file:path=clip.mp4")

        (cluster.folder / "files/cart").symlink_to("elsewhere")  # the handler refuses to delete a link
        shop.acquire("cart", ttl="1s", cleanup="file:path=cart")

        while not any(place.survey for handler in truck.handlers() for place in handler.places):
            time.sleep(1)
        run_sql(cluster.folder / "app", "DELETE FROM photos WHERE id <= 12")

        with truck.temp_dir():
            time.sleep(UNTIL_LATE_S)
            photograph(cluster, "/", DOCS / "operations/console.png", height=1200)


if __name__ == "__main__":
    photograph_resources()
    photograph_first_page()
