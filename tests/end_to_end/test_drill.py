"""The bad days of one production cluster, while services in Python and Node.js pass uploads by tickets of seven days.

The acts share the cluster, and each can run alone. The operator types what the manual or the product prints. After each
act, the checker must have missed nothing that was kept, in use, or under an open ticket (I1, I9, I12, I14).
"""

import os
import re
import time
from contextlib import ExitStack
from functools import partial

import pytest

from tests.end_to_end.drill.alerts import no_critical_alert
from tests.end_to_end.drill.checker import Checker
from tests.end_to_end.drill.production import (
    GRACE_S,
    LOST_S,
    RECOVERY,
    printed_command,
    production,
    restore,
    until_gone,
)
from tests.end_to_end.drill.services import Service, repeating, traffic
from tests.hosts.relay import Relay
from tests.support.waiting import until

pytestmark = pytest.mark.long

PODS = ("python", "node", "python", "node", "python")
"""Enough for the fleet's brake, too."""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with production(tmp_path_factory.mktemp("drill")) as site:
        yield site


@pytest.fixture(scope="module")
def checker():
    return Checker()


@pytest.fixture(scope="module")
def service(site, checker, node_project):
    return partial(Service, site, checker, node_project)


@pytest.fixture(scope="module")
def pairs(service):
    """Sender and receiver, both ways round."""
    with service("python", "python") as python, service("node", "node") as node:
        yield (python, node), (node, python)


@pytest.fixture(autouse=True)
def _judged(checker, pairs):
    checker.faults.clear()
    with repeating(1, checker.check), traffic(pairs):
        yield
    checker.check()
    assert checker.faults == set()


def finished_uploads(pairs):
    """The paths of uploads that have just passed both ways, and that nobody needs now."""
    jobs = [receiver.take_over(sender.upload()) for sender, receiver in pairs]
    assert [each.outcome() for each in jobs] == [None, None]
    return [each.path for each in jobs]


# -- Every disk is lost ------------------------------------------------------------------------------------------------


class Writes:
    """One sender's and one receiver's work around the cut. The backup has what the constructor does."""

    def __init__(self, sender, receiver):
        self.sender, self.receiver = sender, receiver
        self.known = {job: sender.upload() for job in ("keep", "keep_as", "run", "queue")}
        self.late = {job: sender.open("temp_file", "write", "wait", "hand_over") for job in (*self.known, "own")}
        self.dropped = sender.open("temp_file", "write", "wait")
        self._open = [sender.open("lease", "write", "wait"), sender.open("temp_file", "write", "wait", "keep_as")]
        self._open += [self.dropped, *self.late.values()]
        assert all(each.until("waiting") for each in self._open)
        assert {each.outcome() for each in self.known.values()} == {None}

    def lose(self):
        """Each job gets a `known` ticket, a `late` one of a thing that the backup has, and one of a `new` thing."""
        for each in self._open:
            each.finish()
        self.new = {job: self.sender.upload() for job in self.known}
        self.tickets, take_over = (self.known, self.late, self.new), self.receiver.take_over
        done = [take_over(each[job], job) for each in self.tickets for job in ("keep", "keep_as")]
        done += [self.sender.open("lease", "write"), self.new["queue"]]
        self.running = [take_over(each["run"], "wait", "keep") for each in self.tickets]
        self.running.append(self.sender.take_over(self.late["own"], "wait", "keep"))  # its grant needs no ticket
        assert {each.outcome() for each in done} == {None}
        assert all(each.until("waiting") for each in self.running)

    def replace_lost_tickets(self):
        for upload in (self.late["queue"], self.new["queue"]):
            assert self.receiver.take_over(upload).outcome() == "TICKET_LOST"
            again = self.sender.open("use", "hand_over", path=str(upload.path))
            assert self.receiver.take_over(again, "keep").outcome() is None

    def finish(self):
        """A consumer whose only right was a lost ticket cannot keep, and is told so."""
        for each in self.running:
            each.go_on()
        assert [each.outcome() is None for each in self.running] == [True, False, False, True]
        assert self.receiver.take_over(self.known["queue"], "keep").outcome() is None


def end_tickets(site, uploads):
    names = {each.path.name for each in uploads}
    for lease in site.ask("lease list --holder garbagetruck/ticket")["leases"]:
        if lease["resource"].rpartition("/")[2] in names:
            site.type(f"garbagetruck lease release {lease['id']}")


def test_every_disk_is_lost(site, checker, pairs, subtests):
    writes = [Writes(*pair) for pair in pairs]
    safe_tickets = checker.tickets()
    site.until_archived()
    site.to_database.state, cut_s = "dropped", time.monotonic()
    lost_from = site.committed()
    for each in writes:
        each.lose()
    time.sleep(max(0, cut_s + LOST_S - time.monotonic()))
    for node in site.founders:
        site.kill(node)
    print(f"MEASURED: the writes of {time.monotonic() - cut_s:.0f} s are lost")
    site.to_database.state = "open"

    resumed_s = restore(site, lost_from)
    checker.excuse(tickets=checker.tickets() - safe_tickets)

    with subtests.test("new things are cleaned within two minutes"):
        until_gone(finished_uploads(pairs), resumed_s, 120, "new uploads, after the resume")
    with subtests.test("a lost ticket is not called gone, and its sender can replace it"):
        for each in writes:
            each.replace_lost_tickets()
    with subtests.test("status says what waits, and until when"):
        assert all(each.dropped.path.exists() for each in writes), "a lost ticket could still protect these"
        assert re.search(r"(?m)^(?=.*restore)(?=.*namespace default).* in 6d23h", site.status())
    with subtests.test("the operator ends the wait, and the tickets of what was kept or is in use"):
        end_tickets(site, [each.known[job] for each in writes for job in ("keep", "keep_as", "run")])
        print(site.follow("Allow deletions again", page=RECOVERY))
        unneeded = [block.path for each in writes for block in (each.dropped, each.known["keep_as"])]
        until_gone(unneeded, time.monotonic(), 120, "what had waited")
        until_gone(finished_uploads(pairs), time.monotonic(), 120, "later uploads")  # a whole grace has passed now
    with subtests.test("once the consumers have finished, the operator settles the holds"):
        for each in writes:
            each.finish()
        site.type(printed_command(site.status(), "unhold"))
        site.follow("A consumer that was working with a lost ticket", page="docs/reference/restores.md")
        until_gone([each.late["run"].path for each in writes], time.monotonic(), 120, "what the holds had saved")
        until(lambda: "held back" not in site.status(), period_s=2)


# -- All pods of a service are replaced --------------------------------------------------------------------------------


@pytest.fixture
def start_pods(service):
    """Starts five pods under new names, and returns each with a block that is at work."""
    with ExitStack() as stack:

        def start(endpoints=None):
            pods = [stack.enter_context(service("render", language, endpoints)) for language in PODS]
            blocks = [pod.open("temp_file", "write", "wait") for pod in pods]
            assert all(each.until("waiting") for each in blocks)
            started.extend(zip(pods, blocks, strict=True))
            return pods, blocks

        started = []
        yield start
        for pod, block in started:  # or their end would look like the next act's loss
            if pod.is_running:
                block.finish()


def is_braked(site):
    return site.ask("namespace get render")["brake_state"]["engaged"]


def test_killed_pods_are_replaced(site, start_pods, subtests):
    pods, blocks = start_pods()
    with subtests.test("no critical alert"), no_critical_alert(site):
        for pod in pods:
            pod.kill()
        killed_s = time.monotonic()
        until(lambda: is_braked(site), period_s=1)
        site.status()
        start_pods()
        with subtests.test("their things go within five minutes of their grace"):
            until_gone([each.path for each in blocks], killed_s, GRACE_S + 300, "killed pods' things")
    site.status()


@pytest.mark.parametrize("replaced", ["at_once", "after_their_leases"])
def test_cut_off_pods_are_replaced(site, checker, start_pods, replaced):
    def have_expired():
        return not {each["holder"].partition("@")[2] for each in site.ask("lease list -n render")["leases"]} & hosts

    site.type("garbagetruck namespace set render --silence-wait 40s")  # the brake takes over from it
    with ExitStack() as stack:
        network = [stack.enter_context(Relay(each)) for each in site.endpoints.split(",")]
        pods, blocks = start_pods(",".join(each.address for each in network))
        hosts = {pod.host for pod in pods}
        assert not have_expired()
        for each in network:
            each.state = "dropped"
        if replaced == "after_their_leases":
            until(have_expired, 120, period_s=2)
        start_pods()
        until(have_expired, 120, period_s=2)
        end_s = time.monotonic() + GRACE_S + 120  # twice what killed pods' things take after the replacement
        until(lambda: checker.faults or time.monotonic() > end_s, 300, period_s=1)
        site.status()
        assert checker.faults == set()

        for each in network:
            each.state = "open"
        until(lambda: not is_braked(site), 120, period_s=2)
        for pod, block in zip(pods, blocks, strict=True):
            block.finish()
            pod.kill()
    until_gone([each.path for each in blocks], time.monotonic(), 180, "things that the returned pods have left")


# -- A burst fills the root --------------------------------------------------------------------------------------------


def free_share(root):
    disk = os.statvfs(root)
    return disk.f_bavail / disk.f_blocks, disk.f_favail / disk.f_files


def test_burst_fills_the_root(site, pairs):
    """The burst's blocks stay open until the disk is full, so that no grace ends early on a slow machine."""
    (sender, _), _ = pairs
    burst = []

    def is_full():
        more = [sender.open("temp_file", "wait") for _ in range(min(200, os.statvfs(site.uploads).f_favail))]
        until(lambda: all(each.events.keys() & {"waiting", "ended"} for each in more))
        burst.extend(each for each in more if "waiting" in each.events)
        if not more:
            fill(burst[0].path)
        return free_share(site.uploads) == (0, 0) and not site.type(
            "garbagetruck trash list --root /srv/uploads -o name 2> /dev/null"
        )

    until(is_full, 300, period_s=0)
    print(f"MEASURED: {len(burst)} files fill the disk")
    site.status()
    paths, ended_s = [each.path for each in burst], time.monotonic()
    for each in burst:
        sender.order(block=each.name)
    try:
        until_gone(paths, ended_s, GRACE_S + 180, "the burst's files")
        until(lambda: min(free_share(site.uploads)) > 0.04)
    finally:
        site.status()
    until_gone(finished_uploads(pairs), time.monotonic(), 120, "later uploads")


def fill(path):
    with path.open("ab", buffering=0) as file:
        try:
            while file.write(bytes(4_096)):
                pass
        except OSError:
            os.fsync(file)
