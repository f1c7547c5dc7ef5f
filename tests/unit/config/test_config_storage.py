"""The settings of storage: what fits together, and that no password is shown."""

from pathlib import Path

import pytest

from garbagetruck.cluster.config.checks import postgres_settings, retention_policy
from tests.support.configuration import MINIMAL, load, problems

POSTGRES = MINIMAL + '[storage]\nkind = "postgres"\n'


def test_storage_is_unused_without_location(tmp_path: Path) -> None:
    assert not load(tmp_path, MINIMAL).settings.storage.is_used
    assert not load(tmp_path, MINIMAL + '[storage]\nkind = "memory"\n').settings.storage.is_used
    there = load(tmp_path, MINIMAL + '[storage]\nfolder = "copies"\n').settings.storage
    assert (there.is_used, there.folder) == (True, tmp_path / "copies")


def test_postgres_needs_an_address(tmp_path: Path) -> None:
    assert "it is missing" in problems(tmp_path, POSTGRES)["storage.dsn"]


def test_a_password_in_the_address_is_shown_nowhere(tmp_path: Path) -> None:
    loaded = load(
        tmp_path, POSTGRES + 'dsn = "postgresql://truck:opensesame@localhost:5432/trucks?sslpassword=opensesame"\n'
    )
    shown = {key: value for key, value, _ in loaded.format_values()}
    assert shown["storage.dsn"] == '"postgresql://truck@localhost:5432/trucks"'
    built = postgres_settings(loaded.settings.storage)
    assert built.password == "opensesame"
    for text in (repr(loaded), str(loaded.settings), repr(built), *shown.values()):
        assert "opensesame" not in text


def test_a_password_with_an_at_sign_may_follow_the_host(tmp_path: Path) -> None:
    loaded = load(tmp_path, POSTGRES + 'dsn = "postgresql://localhost/trucks?user=truck&password=open@sesame"\n')
    assert {key: value for key, value, _ in loaded.format_values()}[
        "storage.dsn"
    ] == '"postgresql://localhost/trucks?user=truck"'
    assert postgres_settings(loaded.settings.storage).password == "open@sesame"


@pytest.mark.parametrize(
    ("lines", "key"),
    [
        ('dsn = "mysql://x:opensesame@localhost/trucks"\n', "storage.dsn"),
        ('dsn = "postgresql://x:opensesame@[db/trucks"\n', "storage.dsn"),
        ('dsn = "postgresql://x:7/opensesame@localhost/trucks"\n', "storage.dsn"),
        ('dsn = "postgresql://x:opensesame?7@localhost/trucks"\n', "storage.dsn"),
        ('dsn = "postgresql://x:opensesame?a=7@localhost/trucks"\n', "storage.dsn"),
        ('dsn = "postgresql://x:opensesame#7@localhost/trucks"\n', "storage.dsn"),
        ('dsn = "postgresql://x:opensesame@localhost/trucks"\npassword_file = "p"\n', "storage"),
        ('dsn = "postgresql://x@localhost/trucks"\nschema = "Trucks.x"\n', "storage"),
        ('dsn = "postgresql://x@localhost/trucks"\nlock_timeout = "21s"\n', "storage.lock_timeout"),
        ('dsn = "postgresql://x@localhost/trucks"\nstatement_timeout = "25s"\n', "storage.answer_timeout"),
        ('dsn = "postgresql://x@localhost/trucks"\nsnapshots_min = 49\n', "storage.snapshots_min"),
        ('dsn = "postgresql://x@localhost/trucks"\ncleanups_pause_after = "4s"\n', "storage.cleanups_pause_after"),
    ],
)
def test_bad_setting_is_reported_without_password(tmp_path: Path, lines: str, key: str) -> None:
    found = problems(tmp_path, POSTGRES + lines)
    assert list(found) == [key]
    assert "opensesame" not in found[key]


def test_retention_follows_settings(tmp_path: Path) -> None:
    kept = retention_policy(
        load(tmp_path, MINIMAL + '[storage]\nfolder = "a"\nsnapshots_min = 2\nsnapshots_max = 3\n').settings.storage
    )
    assert (kept.count_min, kept.count_max) == (2, 3)
