"""`erase --prefix` of one user's files, on three real nodes, in a root and in a bucket with versions (I20)."""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psutil
import pytest

from tests.end_to_end.places.site import SLOW_S, Site
from tests.support.waiting import until

pytestmark = pytest.mark.long

FILES = 1_000
KINDS = ("ticket", "timer", "kept", "dropped", "trashed")
NEIGHBOURS = ("users/17", "users/170")


def list_names(user, kind, count):
    return [f"{user}/{kind}/{number:016x}.jpg" for number in range(count)]


def count_processor_s():
    """Return the processor time of this process and of all below it, also of those that have ended."""
    processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
    return sum(sum(each.cpu_times()[:4]) for each in processes if each.is_running())


def create(site, kind, name):
    if kind in ("timer", "kept", "trashed"):
        lease = site.truck.acquire(f"{kind}:{name}", ttl="7d", cleanup=site.media.format_cleanup(name))
    site.media.write(name, name.encode())
    if kind in ("kept", "trashed"):
        site.truck.release(lease, keep_resource=kind == "kept")
    if kind == "ticket":
        with site.truck.use(site.media.place + name) as file:
            file.hand_over("7d")


def fill(site, counts):
    """Give each user files of every kind, and declare the place. Return the names, by kind."""
    names = {kind: [each for user, count in counts.items() for each in list_names(user, kind, count)] for kind in KINDS}

    def create_all(kind):
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(partial(create, site, kind), names[kind]))

    create_all("trashed")
    until(lambda: not any(map(site.media.exists, names["trashed"])), SLOW_S)
    for kind in "timer", "kept", "dropped":
        create_all(kind)
    site.insert(names["dropped"])
    site.declare()
    until(lambda: site.count("named") == len(names["dropped"]), SLOW_S)
    create_all("ticket")
    return names


@pytest.mark.parametrize("store", ["folder", "bucket"])
def test_i20_prefix_leaves_none_of_a_user_s_files_and_all_of_the_neighbours(request, tmp_path, database, store):
    media = request.getfixturevalue(store)
    with Site(tmp_path / "nodes", media, database, nodes=3, undo_window="7d").running() as site:
        names = fill(site, {"users/1": FILES // len(KINDS)} | dict.fromkeys(NEIGHBOURS, 2))
        named, *dropped = names["dropped"]
        site.drop(dropped)
        before = media.list_contents()
        assert before == {name for each in names.values() for name in each}
        neighbours = {each for each in before if not each.startswith("users/1/")}
        erase = f"erase --prefix {media.place}users/1 --reason request --yes --timeout 30s"

        began_s = time.monotonic()
        used_s = count_processor_s()
        said = site.line(erase, exits=5)[1]
        print(f"{FILES} files: {time.monotonic() - began_s:.1f} s, {count_processor_s() - used_s:.1f} s of processor")
        assert f"a row refers to {media.place}{named}" in said
        assert media.list_contents() == neighbours | {named}, said

        site.drop([named])
        site.line(erase)
        assert media.list_contents() == neighbours
        assert "is never erased" in site.line(f"erase --prefix {media.place} --dry-run", exits=1)[1]


def test_i20_empty_objects_that_stand_for_folders_do_not_fail_a_prefix(tmp_path, bucket):
    with Site(tmp_path / "nodes", bucket, None).running() as site:
        for name in "users/1/", "users/1/deep/", "users/1/deep/100% (ü).jpg", "users/17/a.jpg":
            bucket.write(name, b"")
        assert "erase --prefix" in site.line(f"erase {bucket.place}users/1/ --dry-run", exits=1)[1]
        site.line(f"erase --prefix {bucket.place}users/1/ --reason request --yes")
        assert {each for each in bucket.list_names() if not each.endswith("/")} == {"users/17/a.jpg"}
        bucket.write("users/2/", b"data")
        assert "ends in a slash" in site.line(f"erase --prefix {bucket.place}users/2/ --reason x --yes", exits=5)[1]
