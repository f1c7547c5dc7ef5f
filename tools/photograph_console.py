"""Take the README's picture of the console: photograph_console.py. It needs `chromium` on the PATH.

It starts a node in a temporary folder, and gives it a file with a ticket, a file in its grace, and a folder in use.
"""

import json
import os
import subprocess
import tempfile
from pathlib import Path

import garbagetruck
from garbagetruck.cli.bench.subject import GARBAGETRUCK

PICTURE = Path(__file__).resolve().parents[1] / "docs/learn/resources.png"
BROWSER = (
    "chromium --headless --disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-sync"
    " --disable-component-update --hide-scrollbars --window-size=1280,430"
)


def photograph(folder: Path) -> None:
    (node,) = json.loads((folder / "cluster.json").read_bytes())["nodes"]
    with garbagetruck.connect_sync(node["api"], timeout=60) as truck:
        with truck.temp_file(prefix="upload-", suffix=".jpg", grace="15m", labels={"service": "api"}) as upload:
            upload.hand_over("7d")
        with truck.temp_file(prefix="export-", suffix=".csv", grace="15m", labels={"service": "reports"}):
            pass
        with truck.temp_dir(prefix="build-", grace="15m", labels={"service": "ci"}):
            flags = [f"--user-data-dir={folder}/browser", f"--screenshot={PICTURE}"]
            flags += ["--no-sandbox"] if os.geteuid() == 0 else []  # Chromium has no sandbox for root
            page = f"http://{node['http']}/resources"
            subprocess.run([*BROWSER.split(), *flags, page], check=True, capture_output=True)


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="") as folder:
        command = [*GARBAGETRUCK, "up", "--nodes", "1", "--base-port", "0", "--data-dir", folder]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as up:
            try:
                assert any(line.startswith("ready") for line in up.stdout or ()), "`up` has failed"
                photograph(Path(folder))
            finally:
                up.terminate()


if __name__ == "__main__":
    main()
