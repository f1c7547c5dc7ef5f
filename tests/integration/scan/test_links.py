"""A reference that is a symbolic link, passes through one or contains one refers to the link's target."""

import errno
import json
import os
from pathlib import Path

import pytest

from garbagetruck.survey.places.links import LinkTracer

IMPORTING = "--references used --import-file garbage"
DIRECT = [f"cache/direct-{each}" for each in range(12)]
STORES = {"folder": "--folder root", "prefix": "--folder root --prefix cache/", "listing": "--listing listed"}
CASES = {
    "absolute": ("{home}/project/data", {"project/data": "{store}/cache/ab/used"}),
    "relative": ("{home}/project/data", {"project/data": "../root/cache/ab/used"}),
    "chain": ("{home}/project/data", {"project/data": "b", "project/b": "../root/c", "root/c": "cache/ab/used"}),
    "to a folder": ("{home}/project/data", {"project/data": "../root/cache/ab"}),
    "through a folder": ("{home}/project/data/ab/used", {"project/data": "../root/cache"}),
    "up from a link": ("{home}/project/data/../ab/used", {"project/data": "../root/cache/ab"}),
    "folder of links": ("{home}/project/", {"project/a/b/data": "{store}/cache/ab/used"}),
    "link to a folder of links": ("{home}/project", {"project/a": "../far", "far/data": "../root/cache/ab/used"}),
    "out and in again": ("album", {"root/album/a": "../../far", "far/data": "../root/cache/ab/used"}),
    "other root": ("{home}/other/data", {"other/data": "../root/cache/ab/used"}),
    "from the folder": ("../project/data", {"project/data": "../root/cache/ab/used"}),
    "from the current folder": ("project/data", {"project/data": "../root/cache/ab/used"}),
    "url": ("file://{home}/project/my%20data", {"project/my data": "../root/cache/ab/used"}),
    "short url": ("file:{home}/project/data", {"project/data": "../root/cache/ab/used"}),
    "url with a host": ("FILE://box{home}/project/data#top", {"project/data": "../root/cache/ab/used"}),
    "url without escapes": ("file://{home}/project/my%20data", {"project/my%20data": "../root/cache/ab/used"}),
    "home": ("~/data", {"project/data": "../root/cache/ab/used"}),
    "variable": ("$HOME/data", {"project/data": "../root/cache/ab/used"}),
    "other accents": ("{home}/project/\u00e9", {"project/e\u0301": "../root/cache/ab/used"}),
    "loops": (
        "{home}/project",
        {
            "project/a": "b",
            "project/b": "a",
            "project/c": ".",
            "project/d": "none",
            "project/e": "../root/cache/ab/used",
        },
    ),
}


@pytest.fixture
def cache(site, monkeypatch):
    monkeypatch.setenv("HOME", str(Path.cwd() / "project"))
    names = [*DIRECT, "cache/ab/used", "cache/lost"]
    site.plant(*names)
    site.write("listed", "path,mtime\n" + "".join(f"{each},2020-01-01\n" for each in names))
    return site


def link(links):
    for name, to in links.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).symlink_to(to.format(store=Path("root").resolve()))


def offered():
    return sorted(json.loads(line)["resource"] for line in Path("garbage").read_text().splitlines())


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("case", CASES)
def test_i1_listed_link_refers_to_its_target(cache, store, case):
    reference, links = CASES[case]
    link(links)
    cache.refer(*DIRECT, reference.format(home=Path.cwd()))
    ran = cache.scan(IMPORTING, store=STORES[store])
    assert offered() == ["cache/lost"]
    assert json.loads(ran.stdout)["lists"][0]["matched"] == len(DIRECT) + 1
    assert "Warning" not in ran.stderr


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("reference", [DIRECT[0], f"./{DIRECT[0]}", "cache/empty"])
def test_i1_name_in_the_store_is_also_read_from_the_current_folder(cache, store, reference):
    (cache.root / "cache/empty").mkdir()
    link({reference: "{store}/cache/ab/used"})
    cache.refer(*DIRECT[1:], reference)
    assert "cache/lost" in cache.classes(store=STORES[store])["unexplained"]
    cache.scan(IMPORTING, store=STORES[store])
    assert "cache/ab/used" not in offered()


def test_i1_reference_is_also_read_from_the_folder_of_its_list(cache):
    link({"project/data": "../root/cache/ab/used"})
    cache.write("project/links", "./data\n")
    assert cache.classes("--references project/links")["referenced"] == ["cache/ab/used"]


def test_i1_dot_refers_to_the_links_in_the_current_folder(cache):
    link({"project/data": "../root/cache/ab/used"})
    cache.refer(".")
    assert cache.classes()["referenced"] == ["cache/ab/used"]


def test_current_folder_that_cannot_be_entered_raises_no_doubt(cache, monkeypatch):
    real = os.lstat

    def denying(named, *more, **keys):
        if Path(named).absolute().is_relative_to(Path.cwd() / "cache"):
            raise PermissionError(errno.EACCES, "Permission denied")
        return real(named, *more, **keys)

    cache.refer(*DIRECT)
    monkeypatch.setattr(os, "lstat", denying)
    cache.scan(IMPORTING)
    assert offered() == ["cache/ab/used", "cache/lost"]


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("{0}\0", "da\nta"),
        ("{0}\0", os.fsdecode(b"\xff")),
        ("path,size\n{0},1\n", "data"),
        ('[{{"path": "{0}"}}]', "data"),
        ('{{"path": "{0}"}}\n', "data"),
    ],
)
def test_i1_links_are_followed_in_every_format(cache, text, name):
    link({f"project/{name}": "../root/cache/ab/used"})
    cache.write("used", os.fsencode(text.format(Path.cwd() / "project" / name)))
    assert cache.classes()["referenced"] == ["cache/ab/used"]


@pytest.mark.parametrize("store", STORES)
def test_i1_link_in_another_column_is_a_mention(cache, store):
    link({"project/my data": "../root/cache/ab/used"})
    cache.write("used", f"path,copy,route\n{DIRECT[0]},{Path.cwd()}/project/my data,{Path.cwd()}\n")
    assert cache.classes(store=STORES[store])["mentioned"] == ["cache/ab/used"]


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(
    "cell", ["{}/project", "{}", "file:{}/project/a/", "~/a", "./project", "project/a", '"{}/project/a/b, c"']
)
def test_i1_any_path_to_a_link_in_another_column_is_a_mention(cache, store, cell):
    link({"project/a/b, c": "../../root/cache/ab/used"})
    cache.write("used", f"path,copy\n{DIRECT[0]},{cell.format(Path.cwd())}\n")
    assert cache.classes(store=STORES[store])["mentioned"] == ["cache/ab/used"]


def test_bare_word_or_sign_in_another_column_is_no_path(cache):
    link({"project/data": "../root/cache/ab/used"})
    cache.write("used", f"path,kind,note,route\n{DIRECT[0]},project,~,/\n")
    assert "mentioned" not in cache.classes()


def test_i1_link_in_a_listing_protects_the_listed_folder_that_it_enters(site):
    site.plant("blobs/used", "lost")
    link({"root/data": "blobs/used"})
    site.write("listed", "path,mtime\nblobs,2020-01-01\nlost,2020-01-01\ndata,2020-01-01\n")
    site.refer("data")
    assert site.classes(store="--listing listed")["unexplained"] == ["lost"]


def test_i1_folder_above_the_root_covers_it_but_an_empty_value_does_not(cache):
    cache.refer(Path.cwd())
    assert "unexplained" not in cache.classes()
    cache.refer("/", ".", f"{cache.root}/")
    assert "referenced" not in cache.classes()


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(
    ("call", "path"), [("lstat", "project/a"), ("readlink", "project/a/data"), ("scandir", "project/a")]
)
def test_i17_unreadable_link_outside_prevents_the_import(cache, monkeypatch, store, call, path):
    link({"project/a/data": "../../root/cache/ab/used"})
    cache.refer(*DIRECT, Path.cwd() / ("project/a/data" if call == "lstat" else "project"))
    real = getattr(os, call)

    def denying(named, *more, **keys):
        if str(named).rstrip("/").endswith(path):
            raise PermissionError(errno.EACCES, "Permission denied")
        return real(named, *more, **keys)

    monkeypatch.setattr(os, call, denying)
    assert cache.scan(IMPORTING, exits=5, store=STORES[store]).stderr.endswith("add --allow unverified\n")


@pytest.mark.parametrize("reference", ["{}/project/data", "file:{}/project/data", "~/data"])
@pytest.mark.parametrize("links", [{}, {"project/data": "/not/mounted"}])
def test_path_that_this_machine_lacks_is_warned_of(cache, links, reference):
    link(links)
    cache.refer(*DIRECT, reference.format(Path.cwd()))
    assert "to nothing on this machine" in cache.scan(IMPORTING, store=STORES["prefix"]).stderr


def test_i1_link_may_spell_the_folder_as_the_nodes_do(cache):
    link({"project/data": "/on/the/nodes/cache/ab/used"})
    tracer = LinkTracer(str(cache.root), "/on/the/nodes")
    assert tracer.follow(f"{Path.cwd()}/project/data") == {"cache/ab/used"}


def test_link_on_trial_protects_its_target_without_counting_as_referenced(site):
    site.plant("blob", "lost", "used")
    link({"root/job/input": "../blob"})
    site.truck.acquire("job", ttl="1h", cleanup="file:path=job")
    site.write("listed", "path,mtime\n" + "".join(f"{each},2020-01-01\n" for each in ("job", "blob", "lost", "used")))
    site.refer("used")
    fields = json.loads(site.scan(store="--listing listed").stdout)
    assert (fields["unexplained"]["samples"], fields["on_trial"]) == (["lost"], [])


def test_i1_links_are_followed_for_a_handler_that_the_scan_cannot_verify(cache):
    cache.cluster.handle("mine", kind="worker")
    link({"project/data": "../root/cache/ab/used"})
    cache.refer(Path.cwd() / "project/data")
    assert cache.classes(cleanup="mine:path={path}")["referenced"] == ["cache/ab/used"]
