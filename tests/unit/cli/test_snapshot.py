"""`snapshot ...` on folders as a node leaves them: what is shown, and how each refusal ends."""

import asyncio
import json
import random
import shlex
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner, Result

from garbagetruck.cli.app import app
from garbagetruck.cli.commands import snapshot as snapshot_commands
from garbagetruck.cli.commands.config import EXAMPLE
from garbagetruck.cluster.backup.recovery import report, restore
from garbagetruck.cluster.backup.recovery.restore import Beginning
from garbagetruck.cluster.config.values import parse_address
from garbagetruck.cluster.members.identity import DataFolder, NodeIdentity
from garbagetruck.cluster.replication.machine_snapshots import encode_as_pieces
from garbagetruck.storage.directory import DirectoryStorage
from garbagetruck.storage.records import Incarnation
from garbagetruck.storage.records import SnapshotHeader as StoredHeader
from tests.support.integrity import state_of
from tests.support.machine_driver import MachineDriver, file
from tests.support.sizes import long_except


def run(*arguments: object, exits: int = 0) -> Result:
    result = CliRunner().invoke(app, ["snapshot", *map(str, arguments)])
    assert result.exit_code == exits, result.output
    assert result.exception is None or isinstance(result.exception, SystemExit)
    return result


ALONE = ("--yes", "-o", "json", "--config")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A node's folder with one snapshot of two leases and an orphan, and no journal yet."""
    log = MachineDriver().begin()
    log.lease("a", ttl_ms=60_000)
    log.lease("b", ttl_ms=1_000)
    log.release(log.lease("orphan", cleanup=file("o")).id)
    state = state_of(log.machine)
    identity = NodeIdentity(cluster_id="cluster-1", node_id="n3", disk_id="disk-3", incarnation=1, has_journal=False)
    restore.write_restored_data_folder(
        tmp_path / "n3",
        identity,
        Beginning(encode_as_pieces(state, 41, 7), random.Random(0).randbytes(16).hex(), 41, 7),
    )
    return tmp_path / "n3"


@pytest.fixture
def config(tmp_path: Path) -> Path:
    """The example, with its first node alone."""
    first, own, *_ = EXAMPLE.split("[[cluster.members]]")
    rest = EXAMPLE[EXAMPLE.index("[node]") :]
    path = tmp_path / "n1.toml"
    text = f"{first}[[cluster.members]]{own}{rest}"
    path.write_text(
        text.replace('id = "example"', 'id = "cluster-1"').replace('"n1"\n\n#', f'"{tmp_path / "new"}"\n\n#')
    )
    return path


def test_snapshots_are_listed_and_verified(folder: Path) -> None:
    (listed,) = json.loads(run("list", "--data-dir", folder, "-o", "json").stdout)["snapshots"]
    assert (listed["index"], listed["term"], listed["incarnation"], listed["cluster_id"]) == (41, 7, 1, "cluster-1")
    assert (listed["leases"], listed["damage"], listed["offset"]) == (None, "", None), "only the header was read"
    (verified,) = json.loads(run("verify", "--data-dir", folder, "-o", "json").stdout)["snapshots"]
    assert (verified["leases"], verified["resources"], verified["clock_ms"], verified["damage"]) == (2, 3, 1_000, "")
    assert run("verify", "--data-dir", verified["file"], "-o", "name").stdout.strip() == verified["file"]
    assert "INDEX" in run("list", "--data-dir", folder).stdout


def test_damaged_snapshot_exits_1_with_offset(folder: Path) -> None:
    (path,) = (folder / "raft" / "snapshots").glob("*.snap")
    content = bytearray(path.read_bytes())
    content[4_200] ^= 1
    path.write_bytes(content)
    (verified,) = json.loads(run("verify", "--data-dir", folder, "-o", "json", exits=1).stdout)["snapshots"]
    assert (verified["damage"], verified["offset"]) == ("a chunk is not what was written", 4_096)
    assert run("list", "--data-dir", folder).exit_code == 0
    path.write_bytes(b"nothing")
    (listed,) = json.loads(run("list", "--data-dir", folder, "-o", "json").stdout)["snapshots"]
    assert (listed["index"], listed["damage"]) == (None, "it ends after 7 bytes")


@pytest.mark.parametrize("name", long_except(["production.snapshot", "backup", "./" + "5f" * 16], "backup"))
def test_verify_reads_the_file_that_it_is_given(folder: Path, name: str, monkeypatch, closed_port) -> None:
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", f"127.0.0.1:{closed_port}")
    monkeypatch.chdir(folder.parent)
    (original,) = folder.glob("raft/snapshots/*.snap")
    shutil.copy(original, name)
    file, disk = json.loads(run("verify", name, folder, "-o", "json").stdout)["snapshots"]
    assert (file["file"], file["leases"], disk["file"]) == (str(Path(name)), 2, str(original))
    Path(name).write_bytes(original.read_bytes()[:4_200])
    run("verify", folder, name, exits=1)


def test_verify_distinguishes_files_from_ids(folder: Path, storage: Path, monkeypatch, closed_port) -> None:
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", f"127.0.0.1:{closed_port}")
    monkeypatch.chdir(folder.parent)
    snapshot_id = "5f" * 16
    Path(snapshot_id).touch()
    run("verify", snapshot_id, "--timeout", "50ms", exits=3)  # the cluster is asked
    assert "absent.snap does not exist" in run("verify", "absent.snap", exits=4).stderr
    Path("loop.snap").symlink_to("loop.snap")
    assert "loop.snap does not exist" in run("verify", "loop.snap", exits=4).stderr
    assert "specify either files or ids" in run("verify", folder, snapshot_id, exits=2).stderr
    assert "omit --from" in run("verify", folder, "--from", storage, exits=2).stderr
    for address in (storage, f"postgresql://truck:opensesame@127.0.0.1:{closed_port}/trucks"):
        reported = run("verify", address, exits=2).stderr
        assert "specify a storage with --from" in reported
        assert "opensesame" not in reported


def test_verify_says_when_it_found_no_snapshot(folder: Path) -> None:
    next(folder.glob("raft/snapshots/*.snap")).unlink()
    assert "nothing was verified" in run("verify", folder).stderr


def test_non_data_folder_exits_4(tmp_path: Path) -> None:
    for verb in ("list", "verify"):
        reported = run(verb, "--data-dir", tmp_path, exits=4).stderr
        assert "is neither a snapshot nor a node's data folder with raft/snapshots" in reported


# -- a storage, without a cluster --------------------------------------------------------------------------------------


@pytest.fixture
def storage(tmp_path: Path) -> Path:
    """A storage in a folder, with snapshots of two nodes of `cluster-1`, and one of another cluster."""
    place = tmp_path / "storage"
    for cluster_id, node_id, index in (("cluster-1", "n1", 41), ("cluster-1", "n2", 30), ("other", "n1", 7)):
        asyncio.run(store(place, cluster_id, node_id, index))
    return place


async def store(place: Path, cluster_id: str, node_id: str, index: int, digest: str = "") -> None:
    """Put a snapshot of one lease there; `digest`: what it says of its state, by default the truth."""
    log = MachineDriver().begin()
    log.lease("a", ttl_ms=60_000)
    with ThreadPoolExecutor(1) as executor:
        storage = DirectoryStorage(place, cluster_id, executor)
        state = state_of(log.machine)
        incarnation = Incarnation(1, "i")
        await storage.incarnations.reserve(incarnation, by="a test")
        header = StoredHeader(
            snapshot_id=f"of-{cluster_id}-{node_id}",
            incarnation=incarnation,
            node_id=node_id,
            index=index,
            term=7,
            clock_ms=state.clock_ms,
            format=1,
            digest=digest or f"{log.machine.digest():016x}",
            taken_at_ms=1_700_000_000_000,
        )
        sink = await storage.snapshots.begin(header)
        for piece in encode_as_pieces(state, index, 7):
            await sink.write(piece)
        await sink.finish()


def test_storage_snapshots_are_read_without_cluster(storage: Path) -> None:
    listed = json.loads(run("list", "--from", storage, "--cluster", "cluster-1", "-o", "json").stdout)
    assert listed["next_page_token"] == ""
    assert [(each["snapshot_id"], each["node_id"], each["index"]) for each in listed["snapshots"]] == [
        ("of-cluster-1-n1", "n1", 41),
        ("of-cluster-1-n2", "n2", 30),
    ]
    assert listed["snapshots"][0]["taken_at"] == "2023-11-14T22:13:20+00:00"
    assert listed["snapshots"][0]["location"] == str(storage)
    reported = run("verify", "--from", storage, "--cluster", "cluster-1", "-o", "json").stdout
    for each in json.loads(reported)["snapshots"]:
        assert (each["leases"], each["resources"], each["damage"]) == (1, 1, "")
        assert (each["chunks_verified"], each["bytes_verified"]) == (each["chunks"], each["size_bytes"])
    (one,) = json.loads(
        run("verify", "of-cluster-1-n2", "--from", storage, "--cluster", "cluster-1", "-o", "json").stdout
    )["snapshots"]
    assert one["snapshot_id"] == "of-cluster-1-n2"
    assert "CHUNKS" in run("verify", "--from", storage, "--cluster", "cluster-1").stdout
    assert (
        run("list", "--from", storage, "--cluster", "cluster-1", "--limit", "1", "-o", "name").stdout
        == "of-cluster-1-n1\n"
    )


def test_shared_storage_needs_cluster_flag(storage: Path) -> None:
    assert (
        "the storage has clusters cluster-1, other: name one with --cluster"
        in run("list", "--from", storage, exits=4).stderr
    )
    assert "No snapshots" in run("list", "--from", storage, "--cluster", "third").stderr
    assert "is not a valid cluster id" in run("list", "--from", storage, "--cluster", "a b", exits=4).stderr
    shutil.rmtree(storage / "cluster-other")
    assert run("list", "--from", storage, "-o", "name").stdout.splitlines() == ["of-cluster-1-n1", "of-cluster-1-n2"]


def test_config_selects_cluster(storage: Path, config: Path) -> None:
    config.write_text(config.read_text().replace('"cluster-1"', '"other"'))
    assert run("list", "--from", storage, "--config", config, "-o", "name").stdout.splitlines() == ["of-other-n1"]
    assert (
        run("list", "--from", storage, "--config", config, "--cluster", "cluster-1", "-o", "name").stdout.count(
            "of-cluster-1"
        )
        == 2
    )


def test_damaged_storage_snapshot_exits_1(storage: Path) -> None:
    path = storage / "cluster-cluster-1" / "snapshots" / "of-cluster-1-n1.snap"
    content = bytearray(path.read_bytes())
    content[-100] ^= 1
    path.write_bytes(content)
    reported = run("verify", "--from", storage, "--cluster", "cluster-1", "-o", "json", exits=1).stdout
    damage = {each["snapshot_id"]: each["damage"] for each in json.loads(reported)["snapshots"]}
    assert damage["of-cluster-1-n2"] == ""
    assert "is damaged" in damage["of-cluster-1-n1"]


def test_state_not_matching_header_is_damage(storage: Path) -> None:
    """Its chunks are what was written; what was written is not what its header tells."""
    asyncio.run(store(storage, "cluster-1", "n3", 50, digest="0" * 16))
    (bad,) = json.loads(
        run("verify", "of-cluster-1-n3", "--from", storage, "--cluster", "cluster-1", "-o", "json", exits=1).stdout
    )["snapshots"]
    assert (bad["chunks_verified"], bad["leases"]) == (1, None)
    assert "header records 0000000000000000" in bad["damage"]
    (foreign,) = json.loads(run("verify", "--from", storage, "--cluster", "other", "-o", "json", exits=1).stdout)[
        "snapshots"
    ]
    assert foreign["damage"] == "the snapshot belongs to cluster cluster-1"


def test_storage_errors_have_own_exit_codes(storage: Path, closed_port) -> None:
    reported = run("verify", "of-cluster-1-n9", "--from", storage, "--cluster", "cluster-1", exits=4).stderr
    assert "the storage has no snapshot of-cluster-1-n9" in reported
    away = f"postgresql://truck:opensesame@127.0.0.1:{closed_port}/trucks"
    reported = run("list", "--from", away, "--cluster", "cluster-1", exits=3).stderr
    assert "opensesame" not in reported


def test_from_takes_a_nodes_data_folder_too(folder: Path) -> None:
    listed = run("list", "--from", folder, "-o", "json").stdout
    assert listed == run("list", "--data-dir", folder, "-o", "json").stdout


# -- restoring ---------------------------------------------------------------------------------------------------------


def test_restore_reports_result_and_next_steps(folder: Path, config: Path, tmp_path: Path) -> None:
    reported = json.loads(run("restore", "--from", folder, "--config", config, "--yes", "-o", "json").stdout)
    assert (reported["cluster_id"], reported["incarnation"], reported["node_id"]) == ("cluster-1", 2, "n1")
    assert reported["data_dir"] == str(tmp_path / "new")
    assert (reported["source"]["node_id"], reported["source"]["last_index"], reported["source"]["term"]) == (
        "n3",
        41,
        7,
    )
    assert (reported["leases"], reported["resources"], reported["due"], reported["wait_ms"]) == (2, 3, 1, 60_000)
    assert "Writes after entry 41 are missing, because n3 never got them" in reported["may_be_missing"]
    assert [step.split()[1] for step in reported["next"]] == ["serve", "status", "cleanup", "member"]
    serve, _, resume, _ = (shlex.split(step, comments=True) for step in reported["next"])
    assert serve[2:] == ["--config", str(config), "--node-data-dir", reported["data_dir"]]
    assert {"--endpoints", "--yes"} <= set(resume)
    (snapshot,) = json.loads(run("verify", "--data-dir", tmp_path / "new", "-o", "json").stdout)["snapshots"]
    assert (snapshot["index"], snapshot["incarnation"], snapshot["leases"]) == (42, 2, 2)


def test_i2_restore_warns_of_missing_journal(folder: Path, config: Path) -> None:
    assert "journal" not in json.loads(run("restore", "--from", folder, *ALONE, config).stdout)["may_be_missing"]
    with DataFolder(folder) as opened:
        opened.record_journal_created(opened.lock_and_read_identity())  # as its node did when it began one
    reported = json.loads(run("restore", "--from", folder, *ALONE, config, "--data-dir", folder.parent / "b").stdout)
    assert "Its journal is gone, so all writes after its snapshot are missing" in reported["may_be_missing"]


def test_i9_restore_warns_of_lost_holds_and_keeps(folder: Path, config: Path) -> None:
    reported = run("restore", "--from", folder, "--config", config, "--yes").stderr
    assert "Holds, keeps and forgets may be missing" in reported
    assert "so resuming does not clean it" in reported
    assert "would be cleaned" not in reported


def test_restore_prints_table_and_next_steps(folder: Path, config: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    result = run("restore", "--from", folder, "--config", config, "--data-dir", other, "--incarnation", 9, "--yes")
    assert [line.split()[-1] for line in result.stdout.splitlines() if line.startswith("incarnation")] == ["9"]
    assert "1. garbagetruck serve --config" in result.stderr
    assert result.stdout.splitlines()[-1].split() == ["wait", "1m"]
    assert "3. garbagetruck cleanup resume --all-namespaces" in result.stderr
    assert not (tmp_path / "new").exists()


def test_restore_needs_confirmation(folder: Path, config: Path, tmp_path: Path) -> None:
    assert "can never rejoin" in run("restore", "--from", folder, "--config", config, exits=2).stderr
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize(
    ("change", "exits", "reported"),
    [
        ({"--from": "absent"}, 4, "is not a folder"),
        ({"--incarnation": "1"}, 5, "incarnation 1 is not above 1"),
        ({"--data-dir": "."}, 5, "is not empty"),
        ({"damage": "yes"}, 1, "damaged: a chunk is not what was written"),
        ({"cluster": "another"}, 5, "belongs to cluster cluster-1, and cluster.id is another"),
    ],
)
def test_each_refusal_has_its_exit_code(
    folder: Path, config: Path, tmp_path: Path, change: dict[str, str], exits: int, reported: str
) -> None:
    if "damage" in change:
        (path,) = (folder / "raft" / "snapshots").glob("*.snap")
        content = bytearray(path.read_bytes())
        content[4_200] ^= 1
        path.write_bytes(content)
    config.write_text(config.read_text().replace('"cluster-1"', f'"{change.get("cluster", "cluster-1")}"'))
    flags: dict[str, object] = {"--from": folder, "--config": config}
    flags |= {
        flag: value if flag == "--incarnation" else tmp_path / value
        for flag, value in change.items()
        if flag.startswith("--")
    }
    arguments = [each for pair in flags.items() for each in pair]
    assert reported in run("restore", *arguments, "--yes", exits=exits).stderr
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize(
    ("member", "plain", "tls", "advised"),
    [
        ("n1.example.com:7101", "127.0.0.1:7101", {"listen": "[::]:7601"}, "n1.example.com:7601"),
        ("n1.example.com:7101", "127.0.0.1:7101", {"certificates_listen": "[::]:7651"}, "n1.example.com:7651"),
        ("127.0.0.1:7101", "127.0.0.1:7101", {"listen": "[::]:7601"}, "raft.example.com:7601"),
        ("127.0.0.1:7101", "127.0.0.1:7101", {"listen": "127.0.0.1:7401"}, "127.0.0.1:7401"),
        ("n1.example.com:7101", "127.0.0.1:7101", {}, "127.0.0.1:7101"),
        ("n1.example.com:80", "[::]:7101", {}, "n1.example.com:80"),
    ],
)
def test_restore_advises_an_endpoint_that_listens(folder, config, monkeypatch, member, plain, tls, advised):
    settings = snapshot_commands.load_settings_or_exit(config, []).settings
    own = replace(settings.member, api=parse_address(member), raft=parse_address("raft.example.com:7301"))
    settings = replace(
        settings,
        cluster=replace(settings.cluster, members=(own,)),
        node=replace(settings.node, api=parse_address(plain)),
        api_tls=replace(settings.api_tls, **{key: parse_address(each) for key, each in tls.items()}),
    )
    monkeypatch.setattr(snapshot_commands, "load_settings_or_exit", lambda *_: SimpleNamespace(settings=settings))
    monkeypatch.setenv("GARBAGETRUCK_TOKEN_FILE", "admin.token")
    _, looks, resume, _ = json.loads(run("restore", "--from", folder, *ALONE, config).stdout)["next"]
    assert shlex.split(resume, comments=True)[4:] == ["--endpoints", advised, "--yes"]
    assert ("GARBAGETRUCK_TLS_AUTHORITY" in looks) == bool(tls)


@pytest.mark.parametrize("is_moved", [False, True])
def test_restore_advises_the_unit_that_has_its_configuration(folder, config, monkeypatch, is_moved):
    unit = config.with_name("garbagetruck.service")
    unit.write_text(f"[Service]\nExecStart=garbagetruck serve --config {config}\n")
    monkeypatch.setattr(snapshot_commands, "UNIT", unit)
    flags = ["--data-dir", folder.with_name("other")] * is_moved
    steps = json.loads(run("restore", "--from", folder, *ALONE, config, *flags).stdout)["next"]
    assert shlex.split(steps[0], comments=True) == ["sudo", "systemctl", "enable", "--now", "garbagetruck"]
    assert ("first move" in steps[0], "send --join" in steps[-1]) == (is_moved, True)


def test_restore_in_a_pod_of_the_chart_advises_its_values(folder, config):
    config.with_name("found.py").touch()
    steps = json.loads(run("restore", "--from", folder, *ALONE, config).stdout)["next"]
    assert "set incarnation to 2 and restoring to false" in steps[0]
    assert [step for step in steps if "serve --" in step or "--endpoints" in step] == []


def test_restore_shows_no_count_that_it_does_not_know(folder, config, monkeypatch):
    known = report.report
    monkeypatch.setattr(
        "garbagetruck.cli.commands.snapshot.report", lambda *given: known(*given) | {"leases": None, "later_entries": 3}
    )
    rows = [each.split() for each in run("restore", "--from", folder, "--config", config, "--yes").stdout.splitlines()]
    assert ["later", "entries", "3"] in rows
    assert "leases" not in [each[0] for each in rows]
