"""Judges every deletion and return by the rules of docs/reference/references.md, without the code that applies them.

It knows what was true whenever a survey looked, and which surveys the cluster has counted. It reads no record, report
or standing. A violation begins with the number that its rule has in `RULES`.
"""

from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import takewhile

from tests.simulation.places.site import HANDLERS, UNNAMED, WINDOW_S

RULES = {
    2: "only evidence deletes",
    3: "a mention spares",
    4: "only a complete survey counts",
    5: "the undo window",
    6: "surprises wait",
    7: "every deletion can be undone",
    8: "a file comes back",
    9: "what surveys remember",
    10: "several databases",
    11: "leases protect",
    12: "erasures",
}
FRESH_S = 300
IN_FLIGHT_S = 1
"""A deletion so soon after a survey may rest on the one before. If the record was lost, it is as doubtful as those."""


@dataclass(kw_only=True)
class Survey:
    """What was true when one survey looked."""

    node: object
    began_s: float
    is_complete: bool
    timelines: list
    has_other_record: bool
    """True if the record was not the one that the last counted survey had left."""
    record: bytes | None
    """The record that it has found, or written."""
    leased: set
    named: dict
    """The paths in each handler's declared column."""
    mentioned: dict = field(default_factory=dict)
    """The paths in the pages of each handler whose database it has searched."""
    read: set = field(default_factory=set)
    """The handlers whose declared column it has read."""
    listed: dict = field(default_factory=dict)

    def names(self, path):
        return any(path in each for each in self.named.values())


class Oracle:
    def __init__(self, world, site, databases):
        self._world = world
        self._site = site
        self._databases = databases
        self.counts = Counter()
        self.leased = set()
        self.ever_leased = set()
        self.needs_approval = {}
        """Since when each of these files may neither go nor come back before an approval."""
        self.approved_s = -1.0
        """When the latest approved survey began."""
        self.resumed_s = -1.0
        self.erasing = set()
        self.erased = set()
        self._surveys = []
        self._watched = None
        self._record = None
        self._ever_named = set()
        self._ever_forgotten = set()
        """The files whose evidence may have been lost with a record."""
        self._deleted = {}
        """When the cluster has deleted each file that has not come back."""
        self._doubt_s = -1.0
        """When a survey has last met another record."""
        self._owed = set()
        """The files that the last survey must bring back. A claimed one waits, as its deletion may be on its way."""

    def _fail(self, rule, what):
        self._world.fail(f"rule {rule} ({RULES[rule]}): {what}")

    # -- Surveys ------------------------------------------------------------------------------------------------------

    @contextmanager
    def watch(self, node, *, is_round):
        """Note what a job of this node sees."""
        site = self._site
        tables = self._databases.values()
        if is_round and self._surveys and self._surveys[-1].node is node is node.cluster.leader:
            self._check_returns()
        self._watched = Survey(
            node=node,
            began_s=site.now_s,
            is_complete=not (site.is_listing_broken or any(each.are_pages_forbidden for each in tables)),
            timelines=[each.timeline for each in tables],
            has_other_record=site.record != self._record,
            record=site.record,
            leased=set(self.leased),
            named={handler: set(each.keys) for handler, each in self._databases.items()},
        )
        yield self._watched
        self._watched.record = node.job.record or self._watched.record

    def note_listing(self, files):
        self._watched.listed = self._watched.listed or {each.path: each for each in files}

    def note_rows(self, handler):
        survey = self._watched
        survey.read.add(handler)
        survey.named[handler] = set(self._databases[handler].keys)
        self._ever_named.update(survey.listed[each] for each in survey.named[handler] if each in survey.listed)

    def note_search(self, handler):
        self._watched.mentioned[handler] = set(self._databases[handler].pages)

    def check_write(self, node):
        if node.databases is not self._databases:
            self._fail(9, "another cluster has written into the place")
        elif node.cluster.leader is not node:
            self.counts["records of deposed leaders"] += 1

    def count_survey(self, survey):
        if not survey.is_complete:
            self._fail(4, "a survey has counted, although a table or a part of the place could not be read")
        if survey.has_other_record:
            self._doubt_s = self._site.now_s
            self._ever_forgotten.update(survey.listed.values())
        self._record = survey.record
        self._surveys.append(survey)
        self.counts["surveys"] += 1
        self._world.note(f"the survey of {survey.began_s:.3f} s counts; another record: {survey.has_other_record}")
        known = (file for file, at_s in self._deleted.items() if self._doubt_s + IN_FLIGHT_S < at_s < survey.began_s)
        wanted = (each for each in known if survey.names(each.path) and each.path not in survey.listed)
        self._owed = {each for each in wanted if not survey.node.cluster.is_claimed(each.path)}

    def list_surveys(self):
        return list(self._surveys)

    @property
    def last_survey_s(self):
        return self._surveys[-1].began_s

    # -- Deletions ----------------------------------------------------------------------------------------------------

    def check_deletion(self, file, node, surveys):
        self._world.note(f"{file.path} is deleted")
        self.counts["deletions"] += 1
        self._deleted[file] = self._site.now_s
        if node.databases is not self._databases:
            self._fail(9, f"another cluster has deleted {file.path}")
        elif violation := self._judge_file(file, surveys[-1]) or self._judge_window(file, surveys):
            self._fail(violation[0], f"{file.path} was deleted, but {violation[1]}")

    def _judge_file(self, file, last):
        path = file.path
        if file not in self._site.copies:
            return 7, "it has left no copy"
        if last.listed.get(path) != file:
            return 7, "it is not the file that the last survey has listed"
        if last.read != set(HANDLERS):
            return 10, "the last survey has not read the second database"
        if path in self.leased:
            return 11, "it is leased"
        if self.needs_approval.get(file, -1) > self.approved_s:
            return 6, "it is one of too many, and nobody has approved that"
        if file in self._ever_named:
            return None
        if not (path in self.ever_leased or path.startswith(UNNAMED)):
            return 2, "no row has named it, and it had no lease"
        if not any(last.names(each.path) and each.version > file.version for each in last.listed.values()):
            return 6, "no row has named it, or names a newer file"
        return None

    def _judge_window(self, file, surveys):
        """Go back through the surveys until one has begun the window. Its rule is broken if that was too recently."""
        window = list(takewhile(lambda each: not _find_need(each, file), reversed(surveys)))
        cause = _find_need(surveys[-1 - len(window)], file) if len(window) < len(surveys) else (5, "it is new")
        for count, survey in enumerate(window[:-1], 1):
            if restart := _find_restart(survey, window[count]):
                cause = restart
                del window[count:]
                break
        searches_s = [each.began_s for each in window if each.mentioned.keys() == set(HANDLERS)]
        if not window or window[0].began_s < window[-1].began_s + WINDOW_S:
            return cause[0], f"{cause[1]} within its window"
        if len(searches_s) < 2 or searches_s[0] < window[-1].began_s + WINDOW_S:
            return 5, "it has not had two searches, of which the last began after its window"
        if window[0].began_s < max(self.resumed_s, self._site.now_s - FRESH_S):
            return 5, "the last survey is too old, or began before the end of a pause"
        return None

    # -- Returns and erasures -----------------------------------------------------------------------------------------

    def check_return(self, file):
        self._world.note(f"{file.path} comes back")
        self.counts["returns"] += 1
        deleted_s = self._deleted.pop(file)
        if file.path in self.erased:
            self._fail(8, f"{file.path} has come back after its erasure")
        elif not self._surveys[-1].names(file.path):
            self._fail(8, f"{file.path} has come back without a row")
        elif _is_short(file.path) and self.approved_s < deleted_s:
            self._fail(8, f"{file.path} has come back without an approval, although its name may recur by chance")

    def _check_returns(self):
        for file in self._owed & self._deleted.keys():
            is_excused = file.path in self.erasing or file.path in self._site.files or _is_short(file.path)
            is_newest = all(each.version <= file.version for each in self._site.copies if each.path == file.path)
            if is_newest and not is_excused:
                self._fail(8, f"{file.path} has not come back, although the last survey has read its row")

    def note_erasure(self, path):
        self.counts["erasures"] += 1
        self.erased.add(path)

    def check_end(self, garbage):
        """Check that every row has its file, and that no garbage is left."""
        named = {path for each in self._databases.values() for path in each.keys}
        if dangling := sorted(named - self._site.files.keys() - self.erased):
            self._fail(8, f"in the end, rows name missing files: {dangling}")
        if left := sorted(each.path for each in {*garbage} & {*self._site.files.values()} - self._ever_forgotten):
            self._world.fail(f"in the end, garbage is left: {left}")


def _find_need(survey, file):
    """Return the rule by which this survey ends the file's window, with the reason."""
    path = file.path
    if survey.listed.get(path) != file:
        return 5, "it was written"
    if path in survey.named[HANDLERS[0]]:
        return 5, "a row has named it"
    if survey.names(path):
        return 10, "a row of the second database has named it"
    if any(path in each for each in survey.mentioned.values()):
        return 3, "a page has mentioned it"
    return (11, "it was leased") if path in survey.leased else None


def _find_restart(survey, earlier):
    if survey.has_other_record:
        return 9, "the record was exchanged"
    return (5, "a database has got another timeline") if survey.timelines != earlier.timelines else None


def _is_short(path):
    return path.startswith("avatars/")
