"""Leaves a cluster of `up` in the middle of a queue's work, with tickets that nobody has used yet.

`python -m tests.released.tickets FOLDER` writes a release's record: the cluster's folder, the queue, and what the
commands said. Run it as `records.py` says, in that release's code.

Tickets and holds end by the cluster's clock, which stands still while no node runs. So the record does not expire.
"""

import json
import sys
import tempfile
from pathlib import Path

import garbagetruck
from tests.cluster_fixtures.ports import free_base_port
from tests.released.clusters import Up
from tests.support.waiting import until


def one_node(work):
    return Up(work, free_base_port(1), "--nodes", "1", "--storage", "folder")


def deleted(up):
    return up("cleanup history --outcome deleted")["cleanups"]


def holds(up):
    """Without the date of their end, which moves while no node runs."""
    return [{key: each[key] for key in each if key != "until_at"} for each in up("resource get review")["holds"]]


def _fill_queue(up):
    """Each file holds its own name in the queue. The third is not handed over, so it goes."""
    queue = {}
    with garbagetruck.connect_sync(up.endpoint, timeout=30) as truck:
        for name in ("waiting", "kept", "finished"):
            with truck.temp_file(prefix=name) as file:
                file.path.write_text(name)
                if name != "finished":
                    queue[name] = file.hand_over("30d")
                if name == "kept":
                    file.keep()
    return queue


def _hold_and_expire(up):
    """An orphan has a hold with an end, and another file goes because its lease expires."""
    for name in ("review", "abandoned"):
        (up.files / name).write_text(name)
    lease = up("lease acquire review --ttl 1h --holder job --cleanup file:path=review")
    up("resource hold review --for 60d --reason audit")
    up(f"lease release {lease['id']}")
    up("lease acquire abandoned --ttl 1s --holder job --cleanup file:path=abandoned")


def write(record):
    with tempfile.TemporaryDirectory() as work:
        up = one_node(Path(work))
        with up.running():
            queue = _fill_queue(up)
            _hold_and_expire(up)
            until(lambda: len(deleted(up)) == 2)
            said = {"root": str(up.files), "queue": queue, "history": deleted(up), "holds": holds(up)}
        (record / "tickets.json").write_text(json.dumps(said, indent=2) + "\n")
        up.pack(record / "tickets.tgz")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
