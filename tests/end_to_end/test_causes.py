"""Each cause comes about through the commands, and `cleanup history` tells it with its operator and its reason."""

import pytest

from garbagetruck.client import HistoryCause
from garbagetruck.client.world import user_at_host
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import steady_cluster
from tests.support.waiting import until

HANDLERS = """
[handlers.files]
kind = "file"
roots = ["{root}"]
trash = "0s"
"""
CAUSES = set(HistoryCause) - {HistoryCause.REFERENCED, HistoryCause.DROPPED, HistoryCause.UNKNOWN}
"""Those that commands bring about. The others need a database, or a history of an old version."""


@pytest.fixture
def root(tmp_path):
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


@pytest.fixture
def run(tmp_path, root):
    (handlers := tmp_path / "handlers.toml").write_text(HANDLERS.format(root=root))
    with steady_cluster(tmp_path / "cluster", nodes=1, storage=tmp_path / "storage", handlers=handlers) as cluster:
        yield Line(cluster)


@pytest.mark.long
def test_i13_history_tells_each_cause(run, root):
    def acquire(name, ttl="1h", grace="0s"):
        return run.name(f"lease acquire {name} --holder job --ttl {ttl} --grace {grace} --cleanup files:path={name}")

    def told():
        rows = run.json("cleanup history")["cleanups"]
        return {row["resource"]: (row["cause"], row["outcome"], row["reason"]) for row in rows}

    for name in ("released", "expired", "revoked", "erased", "kept", "forgotten"):
        (root / name).write_text("12345")
    run("lease release", acquire("released"))
    acquire("expired", ttl="1s")
    run("lease release --reason stuck", acquire("revoked", ttl="3s"))
    run("lease release", acquire("erased", grace="1h"))
    run("cleanup now erased --actor ann --yes --reason", "Löschung 7")
    run("lease release --keep-resource", acquire("kept"))
    acquire("forgotten")
    run("resource forget forgotten --force --yes --reason moved")
    for name in ("finished", "discarded"):
        (root / name / "folders may not be removed").mkdir(parents=True)
        run("lease release", acquire(name))
    until(lambda: len(run.name("cleanup list --state dead_letter").split()) == 2)
    run("cleanup finish finished --done --actor bob --yes --reason by-hand")
    run("cleanup discard discarded --actor eve --yes --reason hopeless")

    until(lambda: len(told()) == len(CAUSES))
    assert told() == {
        "released": ("released", "deleted", None),
        "expired": ("expired", "deleted", None),
        "revoked": ("revoked", "deleted", "stuck"),
        "erased": ("erased", "deleted", "Löschung 7"),
        "kept": ("kept", "kept", None),
        "forgotten": ("forgotten", "abandoned", "moved"),
        "finished": ("finished", "settled", "by-hand"),
        "discarded": ("discarded", "abandoned", "hopeless"),
    }
    actors = {"erased": "ann", "finished": "bob", "discarded": "eve", "released": None}
    for cause, actor in (actors | dict.fromkeys(("revoked", "forgotten"), user_at_host())).items():
        assert [row["actor"] for row in run.json(f"cleanup history --cause {cause}")["cleanups"]] == [actor]
