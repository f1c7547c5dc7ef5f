"""What `up` plans and writes before it starts anything."""

import io
import json
import os
import socket
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.local.layout import (
    LocalCluster,
    UpError,
    UpOptions,
    check_ports,
    lock_cluster_folder,
    plan_cluster,
    update_handlers_file_copy,
    validate_options,
    write_cluster_json,
    write_node_configs,
)
from garbagetruck.cluster.local.supervisor import build_node_environment, up
from tests.cluster_fixtures.ports import free_base_port


def prepared(options: UpOptions, cluster_id: str = "c-1") -> LocalCluster:
    options.data_dir.mkdir(parents=True, exist_ok=True)
    cluster = plan_cluster(options, new_cluster_id=cluster_id)
    write_node_configs(cluster, options)
    return cluster


def test_node_i_has_the_ports_base_plus_i(tmp_path: Path) -> None:
    cluster = plan_cluster(UpOptions(data_dir=tmp_path, base_port=7100), new_cluster_id="c-1")
    assert [(node.id, node.api, node.http, node.raft, node.peer) for node in cluster.nodes] == [
        ("n1", "127.0.0.1:7101", "127.0.0.1:7201", "127.0.0.1:7301", "127.0.0.1:7501"),
        ("n2", "127.0.0.1:7102", "127.0.0.1:7202", "127.0.0.1:7302", "127.0.0.1:7502"),
        ("n3", "127.0.0.1:7103", "127.0.0.1:7203", "127.0.0.1:7303", "127.0.0.1:7503"),
    ]
    assert all(node.bootstrap for node in cluster.nodes)


def test_the_files_written_are_configurations_that_load(tmp_path: Path) -> None:
    extra = tmp_path / "more" / "files"
    extra.mkdir(parents=True)
    cluster = prepared(UpOptions(data_dir=tmp_path / "data", file_roots=(extra,)))
    for node in cluster.nodes:
        settings = load_settings(node.config, {}).settings
        assert settings.cluster.id == "c-1"
        assert settings.node.id == node.id
        assert settings.node.data_dir == node.data_dir
        assert str(settings.api_listen) == node.api
        roots = {"files": str(tmp_path / "data" / "files"), "files-2": str(extra)}
        assert settings.handlers["file"].options_with_secrets() == {"roots": roots, "default_root": True}
    assert (tmp_path / "data" / "files").is_dir()


def test_cluster_json_has_stable_format(tmp_path: Path) -> None:
    cluster = prepared(UpOptions(data_dir=tmp_path, nodes=1))
    write_cluster_json(cluster, {"n1": 4711})
    assert json.loads((tmp_path / "cluster.json").read_text()) == {
        "cluster_id": "c-1",
        "supervisor_pid": os.getpid(),
        "nodes": [
            {
                "id": "n1",
                "pid": 4711,
                "api": "127.0.0.1:7101",
                "http": "127.0.0.1:7201",
                "raft": "127.0.0.1:7301",
                "peer": "127.0.0.1:7501",
                "data_dir": str(tmp_path / "n1"),
                "config": str(tmp_path / "n1.toml"),
                "log": str(tmp_path / "n1.log"),
            }
        ],
    }


def test_restart_keeps_cluster_id_without_bootstrap(tmp_path: Path) -> None:
    options = UpOptions(data_dir=tmp_path)
    write_cluster_json(prepared(options), {"n1": 1, "n2": 2, "n3": 3})
    again = prepared(options, "c-2")
    assert again.cluster_id == "c-1"
    assert not any(node.bootstrap for node in again.nodes)
    assert not (tmp_path / "cluster.json").exists()


def test_i2_wiped_node_is_not_bootstrapped_again(tmp_path: Path) -> None:
    """It would vote again; `serve` refuses its empty folder instead."""
    options = UpOptions(data_dir=tmp_path)
    write_cluster_json(prepared(options), {"n1": 1, "n2": 2, "n3": 3})
    prepared(options)
    assert not any(node.bootstrap for node in plan_cluster(options, new_cluster_id="c-2").nodes)


def test_a_bootstrap_that_was_interrupted_is_completed(tmp_path: Path) -> None:
    options = UpOptions(data_dir=tmp_path)
    prepared(options)
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "node.json").write_text("{}")
    again = plan_cluster(options, new_cluster_id="c-2")
    assert [node.bootstrap for node in again.nodes] == [False, True, True]
    assert again.cluster_id == "c-1"


def test_another_number_of_nodes_is_refused(tmp_path: Path) -> None:
    prepared(UpOptions(data_dir=tmp_path))
    with pytest.raises(UpError, match=r"3 nodes, and 5 were asked for.*--nodes 3"):
        plan_cluster(UpOptions(data_dir=tmp_path, nodes=5), new_cluster_id="c-2")


def test_fresh_removes_the_nodes_and_nothing_else(tmp_path: Path) -> None:
    options = UpOptions(data_dir=tmp_path)
    write_cluster_json(prepared(options), {"n1": 1, "n2": 2, "n3": 3})
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "node.json").write_text("{}")
    (tmp_path / "files" / "upload").write_text("precious")
    (tmp_path / "n2").mkdir()
    (tmp_path / "n2" / "mine").write_text("not a node's")
    again = prepared(replace(options, fresh=True, nodes=1), "c-2")
    assert again.cluster_id == "c-2"
    assert all(node.bootstrap for node in again.nodes)
    assert not (tmp_path / "n1").exists()
    assert (tmp_path / "files" / "upload").read_text() == "precious"
    assert (tmp_path / "n2" / "mine").exists()
    assert not (tmp_path / "n3.toml").exists()


def test_fresh_removes_nothing_in_foreign_folder(tmp_path: Path) -> None:
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "node.json").write_text("{}")
    prepared(UpOptions(data_dir=tmp_path, fresh=True, nodes=1))
    assert (tmp_path / "n1" / "node.json").exists()


@pytest.mark.parametrize(
    ("storage", "kind", "has_folder"),
    [
        ("none", "memory", False),
        ("folder", "directory", True),
    ],
)
def test_only_the_storage_folder_makes_copies(tmp_path, storage, kind, has_folder):
    options = UpOptions(data_dir=tmp_path, nodes=1, storage=storage)
    validate_options(options)
    settings = load_settings(prepared(options).nodes[0].config, {}, {}).settings.storage
    assert (settings.kind, settings.folder is not None) == (kind, has_folder)


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        ({"postgres": "embedded"}, "needs --storage postgres"),
        ({"storage": "tape"}, "none, folder, postgres"),
        ({"nodes": 0}, "--nodes 0"),
        ({"nodes": 16}, "--nodes 16"),
        ({"base_port": 0}, "--base-port 0"),
        ({"base_port": 65400}, "--base-port 65400"),
        ({"file_roots": (Path("/nonexistent"),)}, "--file-root /nonexistent"),
    ],
)
def test_invalid_option_is_refused_with_remedy(tmp_path: Path, change: dict[str, object], complaint: str) -> None:
    options = replace(UpOptions(data_dir=tmp_path / "new"), **change)  # type: ignore[arg-type]
    told = io.StringIO()
    assert up(options, new_cluster_id="c-1", err=told) == 2
    assert complaint in told.getvalue()
    assert not (tmp_path / "new").exists(), "a refusal makes nothing"


def test_a_port_that_is_taken_is_named(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        cluster = plan_cluster(UpOptions(data_dir=tmp_path, nodes=1, base_port=free_base_port(1)), new_cluster_id="c-1")
        node = replace(cluster.nodes[0], http=f"127.0.0.1:{port}")
        with pytest.raises(UpError, match=rf"127\.0\.0\.1:{port} \(n1's http\).*--base-port"):
            check_ports(replace(cluster, nodes=(node,)))


def test_two_ups_never_share_a_folder(tmp_path: Path) -> None:
    with (
        lock_cluster_folder(tmp_path),
        pytest.raises(UpError, match="another `up` runs"),
        lock_cluster_folder(tmp_path),
    ):
        pass
    with lock_cluster_folder(tmp_path):
        pass


def test_a_damaged_cluster_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").write_text("id = 7\n")
    with pytest.raises(UpError, match=r"cluster\.toml"):
        plan_cluster(UpOptions(data_dir=tmp_path), new_cluster_id="c-1")
    assert tomllib.loads((tmp_path / "cluster.toml").read_text()) == {"id": 7}


def test_extra_handlers_are_added_to_defaults(tmp_path: Path) -> None:
    more = tmp_path / "more.toml"
    more.write_text('[handlers.index]\nkind = "http"\nbase = "http://127.0.0.1:9000"\n')
    cluster = prepared(UpOptions(data_dir=tmp_path / "data", nodes=1, handlers=more))
    handlers = load_settings(cluster.nodes[0].config, {}).settings.handlers
    kinds = {name: handler.kind for name, handler in handlers.items()}
    assert kinds == {"index": "http", "file": "file", "worker": "worker", "host": "worker"}


def test_default_root_of_handlers_file_comes_first(tmp_path):
    def defaults():
        handlers = load_settings(cluster.nodes[0].config, {}).settings.handlers
        return [name for name, each in handlers.items() if each.options.get("default_root")]

    more = tmp_path / "more.toml"
    more.write_text(table := f'[handlers.scratch]\nkind = "file"\nroots = ["{tmp_path}/scratch"]\n')
    cluster = prepared(options := UpOptions(data_dir=tmp_path / "data", nodes=1, handlers=more))
    assert defaults() == ["file"]
    more.write_text(f"{table}default_root = true\n")
    update_handlers_file_copy(cluster.folder, options)
    assert defaults() == ["scratch", "file"]


def test_user_handler_overrides_default_worker(tmp_path):
    more = tmp_path / "more.toml"
    options = UpOptions(data_dir=tmp_path, nodes=1, handlers=more)
    for tables, of_host in (("", {"per_host": True}), ('[handlers.host]\nkind = "worker"\n', {})):
        more.write_text(tables)
        greeting = write_node_configs(plan_cluster(options, new_cluster_id="c"), options)
        handlers = load_settings(tmp_path / "n1.toml", {}).settings.handlers
        assert (handlers["worker"].options, handlers["host"].options) == ({}, of_host)
        assert "worker (your own function" in greeting
        assert ("host (files" in greeting) is bool(of_host)


def test_worker_plug_in_suppresses_default_workers(tmp_path, monkeypatch):
    (installed := tmp_path / "mine-1.dist-info").mkdir()
    (installed / "METADATA").write_text("Name: mine\nVersion: 1\n")
    (installed / "entry_points.txt").write_text("[garbagetruck.handlers]\nworker = mine:make\n")
    monkeypatch.syspath_prepend(tmp_path)
    cluster = prepared(UpOptions(data_dir=tmp_path / "data", nodes=1))
    assert [*load_settings(cluster.nodes[0].config, {}).settings.handlers] == ["file"]


def test_node_can_restart_after_the_handlers_file_is_gone(tmp_path):
    more = tmp_path / "more.toml"
    more.write_text("")
    options = UpOptions(data_dir=tmp_path / "data", nodes=1, handlers=more)
    cluster = prepared(options)
    more.write_text('[handlers.carts]\nkind = "worker"\n')
    update_handlers_file_copy(cluster.folder, options)
    more.unlink()
    update_handlers_file_copy(cluster.folder, options)
    assert "carts" in load_settings(cluster.nodes[0].config, {}).settings.handlers


def test_handlers_from_a_pipe_are_copied(tmp_path):
    reading, writing = os.pipe()
    os.write(writing, b'[handlers.carts]\nkind = "worker"\n')
    os.close(writing)
    cluster = prepared(UpOptions(data_dir=tmp_path, nodes=1, handlers=Path(f"/dev/fd/{reading}")))
    os.close(reading)
    assert "carts" in load_settings(cluster.nodes[0].config, {}).settings.handlers


def test_file_handler_limits_can_be_set_keeping_roots(tmp_path: Path) -> None:
    more = tmp_path / "more.toml"
    more.write_text('[handlers.file]\nattempt_timeout = "90s"\nslots = 3\n')
    cluster = prepared(UpOptions(data_dir=tmp_path / "data", nodes=1, handlers=more))
    handler = load_settings(cluster.nodes[0].config, {}).settings.handlers["file"]
    assert (handler.attempt_timeout_ms, handler.slots_max) == (90_000, 3)
    assert handler.options_with_secrets() == {
        "roots": {"files": str(tmp_path / "data" / "files")},
        "default_root": True,
        "directories": True,
    }


def test_folder_removal_defaults_on_for_new_cluster(tmp_path: Path) -> None:
    def removes(**options):
        cluster = prepared(UpOptions(data_dir=tmp_path / "data", nodes=1, **options))
        cluster.nodes[0].data_dir.mkdir(exist_ok=True)
        return load_settings(cluster.nodes[0].config, {}).settings.handlers["file"].options.get("directories", False)

    (tmp_path / "off.toml").write_text("[handlers.file]\ndirectories = false\n")
    assert [removes(), removes(), removes(handlers=tmp_path / "off.toml")] == [True, True, False]
    assert not removes(file_roots=(tmp_path,))
    assert not removes()  # as in a folder of version 0.2
    assert removes(fresh=True)


@pytest.mark.parametrize(
    "content",
    [
        '[handlers.file]\nroots = ["/"]\n',
        '[handlers.file]\nkind = "http"\n',
        "[handlers]\nfile = 7\n",
        "[node]\n",
        "handlers = 7\n",
        "[",
    ],
)
def test_invalid_handlers_file_is_refused(tmp_path: Path, content: str) -> None:
    more = tmp_path / "more.toml"
    more.write_text(content)
    with pytest.raises(UpError, match=r"--handlers .*more\.toml"):
        prepared(UpOptions(data_dir=tmp_path / "data", handlers=more))


def test_nodes_do_not_inherit_variables_that_up_decides() -> None:
    inherited = build_node_environment(
        {
            "GARBAGETRUCK_NODE_ID": "n7",
            "GARBAGETRUCK_HANDLERS": "{}",
            "GARBAGETRUCK_CLUSTER_MEMBERS": "[]",
            "GARBAGETRUCK_LOG_LEVEL": "debug",
            "GARBAGETRUCK_NODE_DRAIN_TIMEOUT": "1s",
            "PATH": "/bin",
        }
    )
    assert set(inherited) == {"GARBAGETRUCK_LOG_LEVEL", "GARBAGETRUCK_NODE_DRAIN_TIMEOUT", "PATH"}


def test_i21_nodes_take_a_grace_from_its_variable(tmp_path):
    cluster = prepared(UpOptions(data_dir=tmp_path, nodes=1))
    variables = build_node_environment({"GARBAGETRUCK_CLUSTER_INITIAL_GRACE_MIN": "1h"})
    assert load_settings(cluster.nodes[0].config, variables).settings.cluster.initial_grace_ms_min == 3_600_000


def test_up_names_the_variables_that_it_ignores(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("GARBAGETRUCK_STORAGE_DSN", "postgresql://ann:secret@localhost/backup")
    (tmp_path / "handlers.toml").write_text("broken, so that no node starts")
    options = UpOptions(data_dir=tmp_path / "data", base_port=free_base_port(3), handlers=tmp_path / "handlers.toml")
    up(options, new_cluster_id="c")
    told = capsys.readouterr().err
    assert "up: ignoring GARBAGETRUCK_STORAGE_DSN, because" in told
    assert "secret" not in told


def test_roots_with_dot_dot_are_normalized(tmp_path):
    above = tmp_path / ".." / tmp_path.name
    wanted = UpOptions(data_dir=above, nodes=1, file_roots=(above / "more",))
    write_node_configs(plan_cluster(wanted, new_cluster_id="c"), wanted)
    roots = load_settings(tmp_path / "n1.toml", {}).settings.handlers["file"].options["roots"]
    assert roots == {name: str(tmp_path / name) for name in ("files", "more")}
