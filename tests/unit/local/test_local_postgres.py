"""`up --storage postgres` with an existing server: the nodes' configuration, and where the password goes."""

from pathlib import Path

import pytest

from garbagetruck.cluster.local import supervisor
from garbagetruck.cluster.local.layout import UpOptions, UpUsageError, plan_cluster, write_node_configs
from garbagetruck.cluster.local.supervisor import set_up_postgres


def options(folder: Path, **more: str) -> UpOptions:
    return UpOptions(data_dir=folder, nodes=1, **more)  # type: ignore[arg-type]


def test_password_goes_to_private_file_not_config(tmp_path: Path) -> None:
    wanted = options(
        tmp_path, storage="postgres", postgres="postgresql://truck:opensesame@db:5432/trucks?sslmode=require"
    )
    cluster = plan_cluster(wanted, new_cluster_id="c")
    with set_up_postgres(wanted, tmp_path) as storage:
        assert storage is not None
        write_node_configs(cluster, wanted, storage)
    config = cluster.nodes[0].config.read_text()
    assert 'dsn = "postgresql://truck@db:5432/trucks?sslmode=require"' in config
    assert "opensesame" not in config
    password = tmp_path / "postgres.password"
    assert (password.read_text(), password.stat().st_mode & 0o077) == ("opensesame", 0)


def test_invalid_dsn_is_refused_without_password(tmp_path: Path) -> None:
    wanted = options(tmp_path, storage="postgres", postgres="mysql://truck:opensesame@db/trucks")
    with pytest.raises(UpUsageError) as caught, set_up_postgres(wanted, tmp_path):
        raise AssertionError
    assert "opensesame" not in str(caught.value)


def test_interrupted_start_stops_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    done: list[str] = []

    class Interrupted:
        def __init__(self, *_: object) -> None: ...

        def start(self) -> None:
            done.append("start")
            raise KeyboardInterrupt

        def stop(self) -> None:
            done.append("stop")

    monkeypatch.setattr(supervisor, "EmbeddedPostgres", Interrupted)
    monkeypatch.setattr(supervisor, "find_binaries", lambda **_: None)
    with pytest.raises(KeyboardInterrupt), set_up_postgres(options(tmp_path, storage="postgres"), tmp_path):
        raise AssertionError
    assert done == ["start", "stop"]


def test_another_storage_needs_no_server(tmp_path: Path) -> None:
    with set_up_postgres(options(tmp_path, storage="none"), tmp_path) as storage:
        assert storage is None
