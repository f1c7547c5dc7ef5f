"""What happens to the leader, the record and the databases during the races. A fault is a generator, as a race is."""

from garbagetruck.cluster.machine.records.operations import PauseCleanups, ResumeCleanups
from tests.simulation.places.cluster import Cluster
from tests.simulation.places.site import HANDLERS, ROWS_MAX, WINDOW_S

ELECTION_S = 1.5


class Faults:
    def __init__(self, cluster, chance):
        self._cluster = cluster
        self._site = cluster.site
        self._oracle = cluster.oracle
        self._chance = chance
        self._app = cluster.databases["app"]
        self.is_operator_away = False

    # -- Leaders ------------------------------------------------------------------------------------------------------

    def kill_leader(self, handlers=HANDLERS):
        yield self._chance.choice(("surveying", "any deletion"))
        yield self._chance.uniform(0, 0.3)
        self._cluster.leader.process.kill()
        self._cluster.leader = None
        yield ELECTION_S
        self._cluster.elect(handlers)

    def freeze_leader_in_survey(self):
        yield from self._freeze_leader("surveying")

    def freeze_leader_in_deletion(self):
        yield from self._freeze_leader("any claim")

    def _freeze_leader(self, moment):
        """It wakes up under the next leader, and believes for a moment that it still leads."""
        yield moment
        yield 0
        frozen = self._cluster.leader
        frozen.process.pause()
        yield ELECTION_S
        self._cluster.elect()
        yield self._chance.uniform(0, WINDOW_S)
        frozen.process.resume()
        yield 0.5
        frozen.process.loop.call_soon(frozen.step_down)
        yield 1
        frozen.process.kill()

    def elect_leader_without_declaration(self):
        yield from self.kill_leader(HANDLERS[:1])
        yield 2 * WINDOW_S
        self._cluster.leader.process.kill()
        self._cluster.elect()

    def pause(self, pause_s_max=WINDOW_S / 4):
        log = self._cluster.log
        yield "any deletion"
        self._cluster.write(PauseCleanups(log.at_ms, "", "", "ops", "a look"))
        yield self._chance.uniform(0, pause_s_max)
        self._cluster.write(ResumeCleanups(log.at_ms, "", "", "ops", ""))
        self._oracle.resumed_s = self._site.now_s

    def pause_for_no_time(self):
        return self.pause(0)

    # -- The place ----------------------------------------------------------------------------------------------------

    def roll_record_back(self):
        earlier = self._site.record
        yield self._chance.uniform(WINDOW_S / 4, WINDOW_S)
        self._site.record = earlier

    def break_listing(self):
        self._site.is_listing_broken = True
        yield WINDOW_S / 2
        self._site.is_listing_broken = False

    def suspend_versions(self):
        yield "any deletion"
        self._site.has_undo = False
        yield WINDOW_S / 2
        self._site.has_undo = True

    def start_staging(self):
        copies = {handler: each.copy() for handler, each in self._cluster.databases.items()}
        staging = Cluster(self._cluster.world, self._site, copies, self._oracle, "staging")
        staging.elect()
        yield WINDOW_S / 2
        staging.leader.process.kill()

    # -- The databases ------------------------------------------------------------------------------------------------

    def forbid_table(self):
        self._app.are_pages_forbidden = True
        yield WINDOW_S / 2
        self._app.are_pages_forbidden = False

    def change_timeline(self):
        self._app.timeline += 1
        yield 0

    def empty_table(self):
        """Too many files lose their rows at once. Nobody approves, and then the rows are restored."""
        paths = [f"albums/{self._chance.getrandbits(128):032x}.jpg" for _ in range(ROWS_MAX + 1)]
        files = [self._site.write(each) for each in paths]
        self._app.keys += paths
        since_s = self._site.now_s
        while self._oracle.last_survey_s <= since_s:
            yield WINDOW_S / 4
        self.is_operator_away = True
        self._app.keys = [each for each in self._app.keys if each not in paths]
        self._oracle.needs_approval |= dict.fromkeys(files, self._site.now_s)
        yield 2 * WINDOW_S
        self._app.keys += paths
        self.is_operator_away = False


KINDS = (
    Faults.kill_leader,
    Faults.freeze_leader_in_survey,
    Faults.freeze_leader_in_deletion,
    Faults.elect_leader_without_declaration,
    Faults.pause,
    Faults.roll_record_back,
    Faults.break_listing,
    Faults.suspend_versions,
    Faults.start_staging,
    Faults.forbid_table,
    Faults.change_timeline,
    Faults.empty_table,
)
