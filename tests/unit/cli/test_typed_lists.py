"""An option that takes one value says so when it is given a list."""

import contextlib
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cli.arguments import lists
from tests.unit.cli.running import output_of

MACHINES = "init truck --node n1"
RELEASE = "init truck --kubernetes apps/truck --image example.com/truck --claim uploads"
LISTS = ["/srv/a,/srv/b", "/srv/a, /srv/b", "/srv/a:/srv/b", "/srv/a;/srv/b", "/srv/a /srv/b", "/srv/{a,b}", "/srv/a,"]


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path):
    lists.warn_about_list.cache_clear()
    with contextlib.chdir(tmp_path):
        yield


def said(line, *arguments, exits):
    ran = CliRunner().invoke(app, [*shlex.split(line), *arguments], catch_exceptions=False)
    assert ran.exit_code == exits, ran.output
    return " ".join(ran.stderr.split())


@pytest.mark.parametrize("typed", LISTS)
@pytest.mark.parametrize("line", [f"{MACHINES} --root", f"{MACHINES} --root /srv/c --scratch", f"{RELEASE} --root"])
def test_init_refuses_a_list_of_roots(line, typed):
    assert f"{line.split()[-1]}: {typed!r} looks like a list" in said(line, typed, exits=2)
    assert not Path("truck").exists()


@pytest.mark.parametrize("flag", ["--root", "--scratch"])
def test_later_init_names_the_list(flag):
    said(f"{MACHINES} --root /srv/a --root /srv/b", exits=0)
    assert "looks like a list" in said(f"init truck {flag} /srv/a,/srv/b", exits=2)


@pytest.mark.parametrize("line", [f"{MACHINES} --root", f"{MACHINES} --root /srv/c --scratch", f"{RELEASE} --root"])
def test_root_that_exists_or_is_configured_stays_valid(line, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(lists, "_is_folder", lambda _: True)
        assert "list" not in said(line, "/srv/a,/srv/b", exits=0)
    assert "list" not in said(line, "/srv/a,/srv/b", exits=0)


def test_folder_that_exists_is_no_list(tmp_path):
    (root := tmp_path / "a,/b").mkdir(parents=True)
    assert not lists.is_list_of_folders(str(root))


def test_comma_within_a_name_gets_a_warning():
    assert "Warning: --root '/srv/a,b' is taken as one folder" in said(f"{MACHINES} --root /srv/a,b", exits=0)


@pytest.mark.parametrize("root", ["/srv/my uploads", "/srv/12:30"])
def test_space_or_colon_within_a_name_is_fine(root):
    assert said(f"{MACHINES} --root", root, exits=0) == ""


@pytest.mark.parametrize(
    ("line", "exits"),
    [
        ("init truck --root /srv/a --node 'n1 n2'", 2),
        ("init truck --root /srv/a --node 'n1;n2'", 2),
        ("up --base-port 0 --file-root a,b", 2),
        ("up --base-port 0 --tls-client a,b", 2),
        ("tls init truck --node n1,n2", 2),
        ("worker host --root /srv/a,/srv/b", 1),
        ("lease acquire a --ttl 1s --cleanup host:path=a --root /srv/a:/srv/b", 2),
        ("cleanup history --outcome deleted,kept", 2),
        ("trash list --root /srv/a,/srv/b", 1),
    ],
)
def test_other_options_name_the_list(line, exits):
    assert "looks like a list" in said(line, exits=exits)
    assert not [*Path().iterdir()]


def test_values_after_one_flag_get_a_hint():
    assert "Repeat --root for each value" in said(f"{MACHINES} --root /srv/a /srv/b", exits=2)


@pytest.mark.parametrize("line", ["lease acquire a --ttl 1m --label team=a,tier=b", "lease list --label team=a,tier=b"])
async def test_list_of_labels_gets_one_warning(api, line):
    assert (await output_of(api, line)).count("is taken as one label") == 1


async def test_list_of_cleanups_gets_a_warning(api):
    assert "is taken as one cleanup" in await output_of(
        api, "lease acquire a --ttl 1m --cleanup file:path=a,file:path=b", exits=None
    )
