"""What a real cluster deletes with its default settings, and what it says of it."""

import pytest

from tests.cluster_fixtures.command_line import Line
from tests.support.waiting import until


@pytest.mark.long
def test_cleanups_of_expired_timers_are_logged(shared):
    line = Line(shared)
    line("namespace set timers")
    files = {holder: shared.files / f"timer-{holder}" for holder in ("ann", "bob", "cid")}
    for holder, path in files.items():
        path.touch()
        line(f"lease acquire {path.name} -n timers --ttl 5s --holder {holder} --cleanup file:path={path.name}")
    line("lease acquire typo -n timers --ttl 5s --holder dot --cleanup file:path=typo")

    until(lambda: not any(path.exists() for path in files.values()))
    until(lambda: len(line("cleanup list -n timers --state done -o name")[0].split()) == 4)

    assert "timers" not in line.json("status", exits=None)["cleanup"]["braked"]
    assert "nothing was there" in line("resource explain typo -n timers")[0]

    def logged():
        return {
            (each["last_holder"], each["target"], each["outcome"])
            for node in shared.nodes
            for each in shared.log_of(node)
            if each["event"] == "cleanup_done" and each["namespace"] == "timers"
        }

    until(lambda: len(logged()) >= 4)
    assert logged() >= {(holder, f"file:{path}", "deleted") for holder, path in files.items()}
    assert ("dot", f"file:{shared.files}/typo", "already_gone") in logged()
