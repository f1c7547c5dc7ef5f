"""The source of a `keep_as` copy skips the trash, in Python and in Node.js, so that an erasure leaves nothing (I20)."""

from types import SimpleNamespace

import pytest

from tests.end_to_end.apps import refuses
from tests.integration.temporary.support import goes, node_of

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
