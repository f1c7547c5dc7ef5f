"""Time `garbagetruck resource import` against three real nodes: measure_import.py [LINES].

Each line names a resource and the cleanup of a file. The last line of the output has the figure as JSON.
"""

import json
import subprocess
import sys
import time

from garbagetruck.cli.bench.subject import GARBAGETRUCK, Throwaway

LINES_DEFAULT = 50_000


def main(lines: int) -> None:
    cluster = Throwaway()
    try:
        cluster.start()
        listing = cluster.files.with_name("uploads.jsonl")
        with listing.open("w", encoding="ascii") as file:
            for name in (f"uploads/{number:032x}.jpg" for number in range(lines)):
                print(json.dumps({"resource": name, "cleanup": f"file:path={name}"}), file=file)
        command = [*GARBAGETRUCK, "resource", "import", str(listing), "--endpoints", cluster.endpoints, "-o", "json"]
        began_s = time.monotonic()
        report = json.loads(subprocess.check_output(command))
        took_s = time.monotonic() - began_s
    finally:
        cluster.stop()
    assert report["imported"] == lines, report
    print(f"{lines:,} lines: {took_s:.1f} s")
    print(json.dumps({"figures": [{"took_ms": 1_000 * took_s}]}))


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else LINES_DEFAULT)
