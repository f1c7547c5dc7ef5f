"""The production cluster is restored from a backup that lacks keeps, and half of their programs have ended (I14, I18).

The operator types what the manual or the product prints. The checker judges by the services' journals and the disk.
"""

import re
import time
from contextlib import ExitStack

import pytest

from tests.cluster_fixtures.pages import ROOT, blocks
from tests.end_to_end.drill.checker import Checker
from tests.end_to_end.drill.production import (
    LOST_S,
    RECOVERY,
    WHEN_TO_RESUME,
    production,
    restore,
    until_gone,
)
from tests.end_to_end.drill.services import Service
from tests.support.waiting import until

pytestmark = pytest.mark.long
COMMANDS_MAX = 10
KEEPS = 80


def finished(opened):
    done = list(opened)
    assert {each.outcome() for each in done} == {None}
    return done


class Work:
    """The backup has what the constructor does. The first two `services` end with the disaster, and two run on.

    The `renderer` works in a second namespace, and ends with the disaster, too.
    """

    def __init__(self, services, renderer):
        self.services, self.ending, self.running = services, [*services[:2], renderer], services[2:]
        self.uploads = finished(services[at % 4].upload() for at in range(KEEPS // 2))
        self.producers = [each.open("temp_file", "write", "wait", "hand_over", "wait") for each in self.running * 2]
        self.queued = self.running[0].open("temp_file", "write", "wait", "hand_over")
        self.reports = [each.open("lease", "write", "wait") for each in services[:2]]
        self.films = [renderer.open("temp_file", "write", "wait", "keep") for _ in range(3)]
        self.garbage = [each.open("temp_file", "write", "wait") for each in (renderer, *services)]
        assert all(
            each.until("waiting") for each in (*self.producers, self.queued, *self.reports, *self.films, *self.garbage)
        )

    def lose(self):
        for each in self.films:
            each.finish()
        finished(self.services[at % 4].receive(each, "keep") for at, each in enumerate(self.uploads))
        finished(self.services[at % 4].open("temp_file", "write", "keep") for at in range(len(self.uploads)))
        for each in (*self.producers, self.queued, *self.reports):
            each.go_on()
        self.producers += [each.open("temp_file", "write", "hand_over", "wait") for each in self.running * 2]
        finished([self.queued, *self.reports, *(self.ending[0].receive(each, "keep") for each in self.producers)])

    def retry(self, site):
        """The queue delivers its messages again, and the reports' jobs fail this time. Half of the open blocks end."""
        finished(self.running[at % 2].receive(each) for at, each in enumerate(self.uploads))
        for each in self.reports:
            name = each.path.relative_to(site.uploads)
            token = f"--token-file {name.parent}.token"
            site.type(f"garbagetruck lease acquire {name} --ttl 1s --cleanup file:path={each.path} {token}")
        for each in (*self.producers[2:6], *self.garbage[3:]):
            each.finish()
        del self.producers[2:6]

    def replace_lost_ticket(self):
        sender, receiver = self.running
        assert receiver.receive(self.queued).outcome() == "TICKET_LOST"
        finished([sender.open("use", "hand_over", path=str(self.queued.path))])

    def scratch(self):
        return [each.path for each in finished(each.open("temp_file", "write") for each in self.running)]


def due(site):
    return {each.rpartition("/")[2] for each in site.type("garbagetruck cleanup list -A -o name").split()}


def lose_every_disk(site, work):
    """Return an index that the backup has not passed."""
    site.until_archived()
    site.to_database.state = "dropped"
    cut_s, lost_from = time.monotonic(), site.committed()
    work.lose()
    time.sleep(max(0, cut_s + LOST_S - time.monotonic()))
    for node in site.founders:
        site.kill(node)
    for each in work.ending:
        each.kill()
    site.to_database.state = "open"
    return lost_from


def test_i14_no_kept_file_is_deleted(tmp_path, node_project):
    with production(tmp_path) as site, ExitStack() as stack:
        checker = Checker()
        services = [Service(site, checker, node_project, each, each) for each in ("python", "node") * 2]
        renderer = stack.enter_context(Service(site, checker, node_project, "render", "python"))
        work = Work([stack.enter_context(each) for each in services], renderer)
        resumed_s = restore(site, lose_every_disk(site, work))

        until_gone(work.scratch(), resumed_s, 120, "new temporary things, after the resume")
        work.retry(site)
        unleased = [each.path for each in (*work.garbage, *work.reports)]
        until(lambda: due(site) >= {each.name for each in unleased}, 120, period_s=2)
        assert "brake" not in site.status()
        until_gone(work.scratch(), time.monotonic(), 120, "what fell due after the things in doubt")
        checker.check()
        assert (checker.faults, all(each.exists() for each in unleased)) == (set(), True)
        in_doubt = int(re.search(r"2 namespaces have ([\d,]+) things", status := site.status())[1].replace(",", ""))
        assert in_doubt == site.highest("garbagetruck_resources_in_doubt") > KEEPS // 4
        assert not re.search("(-A|-n default) --end-wait", status)

        work.replace_lost_ticket()
        (site.desk / "used.txt").write_text("".join(f"{each}\n" for each in checker.kept()))
        site.follow("Keep the files that your application needs", page=RECOVERY)
        assert "things in doubt" in site.status()
        site.follow("Allow deletions again", page=RECOVERY)
        for each in work.producers:
            each.finish()
        garbage = [each.path for each in work.garbage]
        until_gone(garbage + work.scratch(), time.monotonic(), 120, "the backup's garbage")
        until(lambda: not site.ask("cleanup list -A --state orphaned --state due")["cleanups"], period_s=1)
        checker.check()
        assert checker.faults == set()
        assert len(site.recovery_commands) <= COMMANDS_MAX
        assert "held back" not in site.status()
        assert all("cleanup_handler_disabled" not in each.read_text() for each in tmp_path.glob("n?.log"))


@pytest.mark.parametrize("source", ["A majority of the disks is gone", "Every disk is gone", "From a file"])
@pytest.mark.parametrize("choice", ["Keep the files that your application needs", "Keep everything that is in doubt"])
def test_every_way_through_the_page_has_two_decisions_and_few_commands(source, choice):
    way = (source, "After the restore", "Things in doubt", choice, "Allow deletions again")
    commands = [each for block in blocks(RECOVERY) if block.heading in way for each in block.commands]
    assert len(commands) <= COMMANDS_MAX
    assert sum("cleanup resume" in each for each in commands) == 2
    assert WHEN_TO_RESUME in (ROOT / RECOVERY).read_text()
