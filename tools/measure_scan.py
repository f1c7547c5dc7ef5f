"""Time `garbagetruck scan` against three real nodes: measure_scan.py [FILES...], by default 100,000 and a million.

Of each 100 files, 1 is tracked, 1 kept, 8 young, 70 referenced and 20 unexplained; one more reference is missing. The
counts are checked, and the import file is written. A second scan gets references in a wrong spelling, which all match
nothing: that takes the most memory. The files are empty, and lie in TMPDIR. The last line has the figures as JSON.
"""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import garbagetruck
from garbagetruck.cli.bench.subject import GARBAGETRUCK, Throwaway, resident_mib

SIZES_DEFAULT = (100_000, 1_000_000)
CLASSES = ["tracked", "kept", *["young"] * 8, *["referenced"] * 70, *["unexplained"] * 20]
FILES_PER_FOLDER = 1_000
POLL_S = 0.05


def name_of(number: int) -> str:
    return f"uploads/{number // FILES_PER_FOLDER:05}/{number:032x}.jpg"


def plant(root: Path, files: int, endpoints: str) -> None:
    for number in range(files):
        path = root / name_of(number)
        if number % FILES_PER_FOLDER == 0:
            path.parent.mkdir(parents=True)
        os.close(os.open(path, os.O_CREAT))
        if CLASSES[number % len(CLASSES)] == "young":  # nobody can make a file old, so these lie in the future
            os.utime(path, (time.time() + 86_400,) * 2)
    with garbagetruck.connect_sync(endpoints, timeout=60, namespace="default", token="", tls=False) as truck:
        for start in range(0, files, len(CLASSES) * 500):
            numbers = range(start, min(files, start + len(CLASSES) * 500))
            names = [name_of(each) for each in numbers if CLASSES[each % len(CLASSES)] in {"tracked", "kept"}]
            requests = [
                garbagetruck.LeaseRequest(resource=each, ttl="1d", cleanup=f"file:path={each}") for each in names
            ]
            for lease in truck.acquire_many(requests)[1::2]:
                assert isinstance(lease, garbagetruck.SyncLease), lease
                truck.release(lease.id, keep_resource=True)


def scan(root: Path, files: int, endpoints: str, spelling: str) -> tuple[dict[str, int], float, float]:
    """The count of each class, the seconds, and the peak memory in MiB."""
    used, report = root.with_name("used.txt"), root.with_name("report.json")
    with used.open("w", encoding="ascii") as file:
        numbers = (each for each in range(files) if CLASSES[each % len(CLASSES)] == "referenced")
        file.writelines(f"{spelling}{name_of(each)}\n" for each in numbers)
        file.writelines(f"{spelling}absent/{each}\n" for each in range(files // len(CLASSES)))
    flags = ["--folder", str(root), "--cleanup", "file:path={path}", "--references", str(used), "-o", "json"]
    flags += ["--older-than", "0s"]
    flags += ["--endpoints", endpoints, "--timeout", "60s", "--import-file", str(root.with_name("garbage.jsonl"))]
    began_s, peak_mib = time.monotonic(), 0.0
    with (
        report.open("wb") as output,
        subprocess.Popen([*GARBAGETRUCK, "scan", *flags], stdout=output) as process,
    ):  # our own command
        while process.poll() is None:
            peak_mib = resident_mib(process.pid, peak=True) or peak_mib
            time.sleep(POLL_S)
    fields = json.loads(report.read_bytes())
    return {each: fields[each]["count"] for each in [*CLASSES, "missing"]}, time.monotonic() - began_s, peak_mib


def measure(files: int) -> list[dict[str, object]]:
    cluster, rows = Throwaway(), list[dict[str, object]]()
    try:
        cluster.start()
        endpoints = ",".join(node.api for node in cluster.nodes.values())
        plant(cluster.files, files, endpoints)
        planted = Counter(CLASSES[each % len(CLASSES)] for each in range(files))
        for title, spelling in (("right references", ""), ("misspelled references", "media/")):
            counts, took_s, peak_mib = scan(cluster.files, files, endpoints, spelling)
            assert spelling or counts == {**planted, "missing": files // len(CLASSES)}, counts
            print(f"{files:,} files, {title}: {took_s:.1f} s, {peak_mib:.0f} MiB", flush=True)  # its result
            rows.append({"files": files, "misspelled": bool(spelling), "took_ms": 1_000 * took_s, "peak_mib": peak_mib})
    finally:
        cluster.stop()
    return rows


if __name__ == "__main__":
    sizes = [int(each) for each in sys.argv[1:]] or SIZES_DEFAULT
    print(json.dumps({"figures": [row for size in sizes for row in measure(size)]}))
