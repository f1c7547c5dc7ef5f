"""The source of a `keep_as` copy skips the trash, in Python and in Node.js, so that an erasure leaves nothing (I20)."""

import itertools
import signal
from contextlib import suppress
from types import SimpleNamespace

import pytest

from tests.end_to_end.apps import refuses
from tests.end_to_end.client_drivers import Failed
from tests.integration.temporary.support import goes, node_of
from tests.support.waiting import until

SECRET = "the passport of user 17"


@pytest.fixture
def site(tmp_path, monkeypatch, variables, new_app):
    """A root with the default trash, an operator's client, and a program."""
    root = tmp_path / "root"
    root.mkdir()
    handlers = f'[handlers.media]\nkind = "file"\nroots = ["{root}"]\ndirectories = true\n'
    with node_of(tmp_path, monkeypatch, handlers) as truck, new_app() as app:
        yield SimpleNamespace(root=root, truck=truck, app=app)


def copies_in(root, content=SECRET):
    """The trash is searched, too."""
    return [each for each in root.rglob("*") if each.is_file() and each.read_bytes() == content.encode()]


def upload(site, content):
    with site.app.temp_file(site.root) as file:
        file.path.write_text(content)
        return file.hand_over("1h"), file.path


@pytest.mark.long
def test_i20_copy_that_a_killed_program_leaves_skips_the_trash(site, new_app, monkeypatch):
    """The program is killed one step later each time, until it leaves a whole copy."""
    monkeypatch.setenv("GARBAGETRUCK_DIR", str(site.root))
    (site.root / "source").write_text(SECRET)
    for step in itertools.count():
        with new_app() as doomed, suppress(Failed), doomed.use(site.root / "source", ttl=2) as source:
            doomed.kill_at(step)
            source.keep_as(site.root / "result")
        assert not (site.root / "result").exists()
        if left_behind := set(copies_in(site.root)) - {site.root / "source"}:
            break
    goes(*left_behind)
    assert copies_in(site.root) == [site.root / "source"]


@pytest.mark.long
def test_i20_source_skips_the_trash_if_its_program_is_killed_after_the_rename(site, new_app, monkeypatch):
    """The program is killed one step later each time, until it has saved its result."""
    monkeypatch.setenv("GARBAGETRUCK_DIR", str(site.root))
    ticket, source = upload(site, SECRET)
    for step in itertools.count():
        with new_app() as doomed, suppress(Failed), doomed.use(ticket, ttl=2) as received:
            doomed.kill_at(step)
            received.keep_as(site.root / "result")
        if (site.root / "result").exists():
            break
    assert doomed.process.returncode == -signal.SIGKILL
    with site.truck.use(ticket) as received:
        received.end_ticket()
    goes(source)
    until(lambda: copies_in(site.root) == [site.root / "result"])


@pytest.mark.long
def test_i1_file_url_means_the_same_file_as_its_path(site):
    (site.root / "deep/sub").mkdir(parents=True)
    (site.root / "link").symlink_to("deep/sub")
    names = {each: each for each in ("a#2", "a?2", "a ", "a\\b")} | {"a%20b": "a b", "link/../a": "deep/a"}
    for name in "a", *names.values():
        (site.root / name).write_text(name)
    for typed, name in names.items():
        with site.app.use(f"file://{site.root}/{typed}") as file:
            assert file.path.read_text() == name
    with site.app.temp_file(site.root) as file, suppress(Failed):
        file.keep_as(f"file://{site.root}/a\t")
    assert (site.root / "a").read_text() == "a"


def test_i20_only_the_source_of_a_saved_copy_skips_the_trash(site, tmp_path):
    root = site.root
    app = site.app
    (root / "folder").mkdir()
    destinations = {SECRET: root / "kept/17.jpg", "outside": tmp_path / "outside.jpg", "refused": root / "folder"}
    for content, destination in destinations.items():
        ticket, source = upload(site, content)
        with app.use(ticket) as received:
            if content == "refused":
                refuses("^EISDIR", received.keep_as, destination)
            else:
                received.keep_as(destination)
            received.end_ticket()
        goes(source)

    with app.temp_dir(root) as work:
        (work / "page").write_text(SECRET)
        with app.use(work / "page") as page:
            page.keep_as(root / "kept/page.jpg")
    goes(work)

    assert sorted(copies_in(root)) == [root / "kept/17.jpg", root / "kept/page.jpg"]
    for each in copies_in(root):
        site.truck.erase(each, reason="a request")
    assert copies_in(root) == []
    assert [len(copies_in(root, each)) for each in ("outside", "refused")] == [1, 1]
    assert app.warnings == []
