"""What the paths and URLs in a grant's `cleanups` allow."""

import os

import pytest

from garbagetruck.cluster.access.grants import GrantsError, parse_grants
from garbagetruck.cluster.access.spellings import Spellings
from garbagetruck.cluster.handlers.s3.options import Place
from garbagetruck.cluster.machine.records import StoreRecord
from tests.unit.api.callers import grant


def root(configured, real="", first=""):
    return StoreRecord(
        "r", str(configured), f"file:{real or configured}", "", "", f"file:{first or real or configured}"
    )


def bucket(store, name, first=""):
    return StoreRecord(name, f"{store}.example/{name}", f"s3:/{store}/{name}", "", "", f"s3:/{first or store}/{name}")


STORES = {
    "file": [root("/srv/current", "/mnt/v1"), root("/new/a", first="/old/a")],
    "swapped": [root("/x", first="/y"), root("/y", first="/x")],
    "reused": [root("/moved", first="/first"), root("/first")],
    "blobs": [bucket("blobs", "media"), bucket("blobs", "twice")],
    "other": [bucket("other", "twice", first="former")],
    "carts": [StoreRecord("", "", "", "", spelling="worker:/carts")],
}


def judged(entry, stores=STORES, **more):
    grants = parse_grants(grant("a", "client", cleanups=[str(entry)], **more).encode())
    spellings = Spellings(stores).with_resolved_symlinks(grants)
    return spellings.apply_to(grants).by_name["a"], " ".join(spellings.warnings(grants))


@pytest.mark.parametrize(
    ("entry", "allowed", "refused"),
    [
        ("s3://media/uploads/", "s3:/blobs/media/uploads/a", "s3:/blobs/media/uploads2/a"),
        ("s3://media/", "s3:/blobs/media/a", "s3:/blobs/twice/a"),
        ("s3://media/one", "s3:/blobs/media/one", "s3:/blobs/media/one/a"),
        ("s3://media/für a+b/", Place("media", "für a+b/c").target("blobs"), "s3:/blobs/media/für a+b/c"),
        ("s3://media/a%20b/", Place("media", "a%20b/c").target("blobs"), Place("media", "a b/c").target("blobs")),
        ("s3:/other/twice/t/", "s3:/former/twice/t/a", "s3:/blobs/twice/t/a"),
        ("/mnt/v1/t/", "file:/mnt/v1/t/a", "file:/mnt/v1/t2/a"),
        ("/srv/current/t/", "file:/mnt/v1/t/a", "file:/mnt/v1/a"),
        ("file:/srv/current/", "file:/mnt/v1/a", "file:/mnt/a"),
        ("file:///mnt/v1/a%20b/", "file:/mnt/v1/a b/c", "file:/mnt/v1/a%20b/c"),
        ("/new/a/t/", "file:/old/a/t/a", "file:/old/a/u"),
        ("file:/new/a/t/", "file:/old/a/t/a", "file:/old/a/u"),
        ("file:/old/a/t/", "file:/old/a/t/a", "file:/old/a/u"),
        ("/new/", "file:/old/a/u", "file:/old/b/u"),
        ("/x/", "file:/y/a", "file:/x/a"),
        ("file:/x/", "file:/x/a", "file:/y/a"),
        ("worker:/carts/", "worker:/carts/a", "worker:/cars/a"),
    ],
)
def test_entry_allows_its_place_and_no_more(entry, allowed, refused):
    found, warning = judged(entry)
    assert (found.may_clean(allowed), found.may_clean(refused), warning) == (True, False, "")


@pytest.mark.parametrize(
    ("entry", "why"),
    [
        ("/old/a/", "a store has moved"),
        *((each, "matches no store") for each in ("/mnt/v", "file:/none/", "s3://none/", "worker:/cars/")),
        ("s3:/media/uploads/", "matches no store"),
        ("s3://media", "whole store"),
        ("file:/mnt/v1", "whole store"),
        ("s3://twice/t/", "could mean"),
        ("/moved/t/", "cannot be told apart from /first"),
        ("/first/t/", "cannot be told apart from /moved"),
    ],
)
def test_entry_that_allows_nothing_is_named(entry, why):
    found, warning = judged(entry)
    assert found.spelled == ()
    assert f'a.cleanups: "{entry}"' in warning
    assert why in warning


@pytest.mark.parametrize(("own", "other"), [("s3", "az"), ("az", "s3")])
def test_entry_covers_no_namesake_in_another_kind_of_store(own, other):
    prefixes = {each: f"{each}:/shop/media" for each in (own, other)}
    stores = {each: [StoreRecord("media", "here", prefix, "", "", prefix)] for each, prefix in prefixes.items()}
    found, warning = judged(f"{own}://media/", stores)
    assert (found.spelled, warning) == ((f"{own}:/shop/media/",), "")
    found, warning = judged(f"{own}://media/", {other: stores[other]})
    assert not found.spelled
    assert "matches no store" in warning


def test_handlers_choose_between_two_buckets():
    assert judged("s3://twice/t/", handlers=["other"])[0].spelled == ("s3:/former/twice/t/",)
    assert "matches no store" in judged("file:/mnt/v1/", handlers=["other"])[1]


@pytest.mark.parametrize("entry", ["", "a/", "/a/../b/", "/a//", "/a/.", "s3://", "s3://b//a", "file://host/a", "/a*"])
def test_unclear_entry_is_invalid(entry):
    with pytest.raises(GrantsError, match=r"a\.cleanups\[0\]"):
        judged(entry)


@pytest.fixture
def linked(tmp_path):
    for each in "root/ann", "root/bob", "links":
        (tmp_path / each).mkdir(parents=True)
    (tmp_path / "links").chmod(0o755)
    (tmp_path / "links/ann").symlink_to("../root/ann")
    return {"file": [root(tmp_path / "root")]}


def test_links_are_followed_up_to_the_root(tmp_path, linked):
    (tmp_path / "links/again").symlink_to(tmp_path / "links/ann")
    (tmp_path / "root/ann/t").symlink_to("../bob")
    for link in "links/ann", "links/again", "root/ann":
        assert judged(f"{tmp_path}/{link}/t/", linked)[0].spelled == (f"file:{tmp_path / 'root'}/ann/t/",)


@pytest.mark.parametrize("flaw", ["mode", "owner"])
def test_link_that_others_can_change_allows_nothing(tmp_path, linked, flaw, monkeypatch):
    if flaw == "mode":
        (tmp_path / "links").chmod(0o775)
    elif os.geteuid() == 0:
        os.lchown(tmp_path / "links/ann", 1234, -1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: 0)
    found, warning = judged(f"{tmp_path}/links/ann/", linked)
    assert found.spelled == ()
    assert "another user could change" in warning


def test_loop_of_links_allows_nothing(tmp_path, linked):
    (tmp_path / "loop").symlink_to("loop")
    assert "matches no store" in judged(f"{tmp_path}/loop/", linked)[1]
