"""The page on moving a root, on three nodes and two real volumes, while services write, keep and hand over."""

import errno
import itertools
import os
import queue
import shutil
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

import garbagetruck
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.pages import Reader, blocks
from tests.integration.cleanup.mounting import Mounts
from tests.programs import program
from tests.support.trash import trash_command
from tests.support.waiting import until

PAGE = "docs/operations/moving-a-root.md"
HANDLERS = '[handlers.uploads]\nkind = "file"\nroots = ["{root}"]\ndirectories = true\ntrash = "7d"\n'
SEND = "cp production/cluster.toml next.toml && mv next.toml handlers.toml"
PACE_S = 0.05
WAITING_TICKETS = 5


class Services:
    """Producers and a consumer. They note what was acknowledged, and tolerate only the error that the page names."""

    def __init__(self, truck, root):
        self.kept, self.counts, self.ends = {}, Counter(), threading.Event()
        self._truck, self._root, self._numbers, self._tickets = truck, root, itertools.count(), queue.Queue()

    def produce(self):
        while not self.ends.wait(PACE_S):
            try:
                self._write(next(self._numbers))
            except OSError as error:
                if error.errno != errno.EROFS:
                    raise
                self.counts["refused"] += 1
            else:
                self.counts["written"] += 1

    def _write(self, number):
        make, content = self._truck.temp_dir if number % 2 else self._truck.temp_file, f"content {number}"
        with make(self._root, grace=0) as thing:
            file = thing / "data" if number % 2 else thing.path
            self.ends.wait(PACE_S)  # so that blocks span the steps
            file.write_text(content)
            if number % 5 == 0:
                thing.keep()
                self.kept[thing.path.name] = content
            elif number % 10 == 2:
                thing.keep_as(thing.path.with_name(f"result-{number}"))
                self.kept[f"result-{number}"] = content
            else:
                self._tickets.put((thing.hand_over("7d"), content, number % 3 == 0))

    def consume(self):
        """It lags behind, so that tickets span the steps, too."""
        while not self.ends.is_set():
            if self._tickets.qsize() > WAITING_TICKETS:
                self._receive(*self._tickets.get())
            else:
                self.ends.wait(PACE_S)

    def consume_the_rest(self):
        while not self._tickets.empty():
            self._receive(*self._tickets.get())

    def _receive(self, ticket, content, keeps):
        with self._truck.use(ticket, grace=0) as thing:
            assert content_of(thing.path) == content
            if keeps:
                thing.keep()
                self.kept[thing.path.name] = content
            thing.end_ticket()


def content_of(path):
    return (path / "data" if path.is_dir() else path).read_text()


def reader_of(folder, cluster):
    spelled = {each: f"{folder}{each}" for each in ("/srv/uploads", "/mnt/uploads", "/mnt/old")}
    return Reader(folder, cluster.endpoints, spelled | {"accept file": "accept uploads"})


@contextmanager
def running(services):
    """Yield a function that waits until the services have tried some more writes, and raises what they raised."""

    def go_on():
        tried = services.counts.total()
        until(lambda: services.counts.total() >= tried + 10 or any(each.done() for each in threads))
        for each in threads:
            assert not each.done(), each.result()

    with ThreadPoolExecutor(3) as pool:
        threads = [pool.submit(each) for each in (services.produce, services.produce, services.consume)]
        try:
            yield go_on
        finally:
            services.ends.set()
    for each in threads:
        each.result()


@pytest.mark.long
def test_i1_a_root_moves_while_services_write(tmp_path):
    program("rsync")
    old, new, beneath, mounts = tmp_path / "srv/uploads", tmp_path / "mnt/uploads", tmp_path / "old", Mounts(tmp_path)
    (tmp_path / "production").mkdir()
    (tmp_path / "production/send").write_text(SEND)
    (tmp_path / "production/grants.toml").touch()
    (tmp_path / "production/cluster.toml").write_text(HANDLERS.format(root=old))
    handlers = shutil.copy(tmp_path / "production/cluster.toml", tmp_path / "handlers.toml")
    steps = blocks(PAGE)
    with ExitStack() as stack:
        stack.callback(mounts.take_down)
        for volume in (old, new):
            volume.mkdir(parents=True)
            mounts.memory(volume, "size=64m")
        beneath.mkdir()
        mounts.bind(old, beneath)
        cluster = stack.enter_context(LocalCluster(tmp_path / "cluster", handlers=handlers))
        truck, line = stack.enter_context(garbagetruck.connect_sync(cluster.endpoints, timeout=60)), Line(cluster)
        reader, services = reader_of(tmp_path, cluster), Services(truck, old)
        with truck.temp_file(old, grace=0) as trashed:
            trashed.path.write_text("trashed")
        until(lambda: not trashed.path.exists())

        with truck.temp_file(old, grace=0) as in_use, running(services) as go_on:
            in_use.path.write_text("in use")
            os.setxattr(in_use, "user.garbagetruck.fencing_token", str(in_use.lease.fencing_token).encode())
            for command in (each for step in steps for each in step.commands):
                go_on()
                reader.run(command)
            written = services.counts["written"]
            go_on()
            assert services.counts["written"] > written
            assert (in_use.path.read_text(), in_use.lease.lost.is_set()) == ("in use", False)
        assert services.counts["refused"], "the services wrote during the pause"
        mounts.unmount(old)
        services.consume_the_rest()

        until(lambda: not truck.status().resources)
        assert {each.name: content_of(each) for each in new.glob("[!.]*")} == services.kept
        assert (truck.status().cleanup.dead_letter, truck.status().cleanup.breakers) == (0, ())
        assert (beneath / in_use.path.name).exists(), "the old volume is left as it was"
        assert line.json("status", exits=None)["warnings"] == []
        trash_command(new, "restore", trashed.path.name, in_use.path.name)
        assert [content_of(new / each.path.name) for each in (trashed, in_use)] == ["trashed", "in use"]


@pytest.mark.long
@pytest.mark.parametrize("volume", ["own", "shared"])
def test_i13_whoever_sees_the_old_copy_refuses_it(tmp_path, volume):
    """Without the new mount, all see what a container or an early boot would show them."""
    program("rsync")
    old, new, mounts = tmp_path / "srv/uploads", tmp_path / "mnt/uploads", Mounts(tmp_path)
    (handlers := tmp_path / "handlers.toml").write_text(HANDLERS.format(root=old))
    left_out = ("until garbagetruck status", *(["until mount -o remount,ro"] if volume == "shared" else []))
    with ExitStack() as stack:
        stack.callback(mounts.take_down)
        for point in (old if volume == "own" else old.parent, new):
            point.mkdir(parents=True)
            mounts.memory(point)
        old.mkdir(exist_ok=True)
        cluster = stack.enter_context(LocalCluster(tmp_path / "cluster", nodes=1, handlers=handlers))
        truck, line = stack.enter_context(garbagetruck.connect_sync(cluster.endpoints, timeout=60)), Line(cluster)
        reader = reader_of(tmp_path, cluster)
        with truck.temp_file(old, grace=0) as thing:
            for step in blocks(PAGE, left_out):
                if step.heading != "Change the path":
                    reader.run(*step.commands)
            mounts.unmount(old)
            if volume == "own":
                reader.run("mount -o remount,rw /srv/uploads")

        def refusals():
            return " ".join(line.json("status", exits=None)["warnings"])

        until(lambda: "old copy" in refusals() and all(each in refusals() for each in cluster.nodes))
        with (
            pytest.raises(garbagetruck.InvalidArgument, match="is not the folder that the nodes see"),
            truck.temp_file(old),
        ):
            pass
        assert [(each / thing.path.name).exists() for each in (old, new)] == [True, True]
        mounts.bind(new, old)
        until(lambda: not (new / thing.path.name).exists())
