"""`up` opens the folder that a release's `up` left, and the commands say of it what they said then."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.cluster_fixtures.ports import free_base_port
from tests.released.clusters import Up

RECORDS = sorted(path.parent for path in Path(__file__).parent.glob("*/cluster.tgz"))


def restricted(now, then):
    """`now` without the fields that later versions have added."""
    if isinstance(now, dict) and isinstance(then, dict):
        return {key: restricted(each, then[key]) for key, each in now.items() if key in then}
    if isinstance(now, list) and isinstance(then, list) and len(now) == len(then):
        return list(map(restricted, now, then))
    return now


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.name)
def test_released_cluster_opens_whole(record, tmp_path):
    subprocess.run(["tar", "--no-same-owner", "--xattrs", "-xzf", record / "cluster.tgz", "-C", tmp_path], check=True)
    up, then = Up(tmp_path, free_base_port(3)), json.loads((record / "cluster.json").read_text())
    with up.running():
        assert restricted(up.said(), then) == then
        if "trash list" in then:
            assert up("lease acquire order --ttl 1h --cleanup worker:path=order")["kept"]
            up(f"trash restore draft build --root {up.root}")
            contents = [(up.root / name).read_text() for name in ("invoice", "draft", "build/log")]
            assert contents == ["invoice", "draft", "build"]
