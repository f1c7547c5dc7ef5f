"""A place in memory, with what a leader does between its rounds."""

from dataclasses import replace

from garbagetruck.base.durations import parse_duration_ms
from garbagetruck.base.references import Declaration, Standing
from garbagetruck.survey.places.interface import Copy
from garbagetruck.survey.rounds.asking import Recollection
from garbagetruck.survey.rounds.orders import Order, Owner, Policy
from garbagetruck.survey.rounds.record import Hashes
from garbagetruck.survey.rounds.running import run_round
from garbagetruck.survey.rules.files import File
from tests.unit.survey.places import Rows

HOUR_MS = 3_600_000
TARGET = "file:/srv/media"


class Tables(Rows):
    kind = "postgresql"
    identity = "first"
    dropped = None

    def __getitem__(self, label):
        return next(values for column, values in self.values.items() if column.label == label)

    def identify(self):
        return self.identity

    def read_dropped_values(self, name):
        return self.dropped


class Store:
    folder = ""
    undo_problem = ""
    record = None

    def __init__(self):
        self.files = {}
        self.trash = []
        self.marks = {}
        self.skipped = []
        self.linked = set()
        self.writes = 0

    def write(self, *paths, modified_s=0.0):
        for path in paths:
            self.writes += 1
            self.files[path] = File(path, 10, modified_s, modified_s, self.writes)

    def list_files(self):
        return iter(list(self.files.values()))

    def list_linked(self):
        return set(self.linked)

    def find_undo_problem(self):
        return self.undo_problem

    def list_copies(self):
        return (Copy(each, "") for each in reversed(self.trash))

    def read_marks(self, below=()):
        return dict(self.marks)

    def write_mark(self, mark):
        self.marks[""] = mark

    def delete_mark(self, folder):
        del self.marks[folder]

    def read_record(self):
        return self.record

    def write_record(self, record):
        self.record = record


class Leader:
    """Takes rounds, deletes what is due at once, and brings back what is wanted."""

    def __init__(self, store=None, key=b"production", **options):
        self.store = store or Store()
        self.databases = [Tables({"photos.key": [], "pages.body": []})]
        self.keys = self.databases[0]["photos.key"]
        self.pages = self.databases[0]["pages.body"]
        self.declarations = [Declaration(handler="app", name="media", place="/srv/media/", columns=("photos.key",))]
        self.declare(**options)
        self.owner = Owner(key=key, cluster_id="prod", incarnation=1)
        self.now_ms = 1
        self.state = {}
        self.leased = set()
        self.ended = {}
        self.report = None

    @property
    def left(self):
        return set(self.store.files)

    def declare(self, **options):
        self.declarations[0] = replace(self.declarations[0], **options)

    def upload(self, *paths, **times):
        self.store.write(*paths, **times)
        self.keys.extend(paths)

    def survey(self, **more):
        order = Order(
            target=TARGET,
            declarations=self.declarations,
            policy=Policy.of(self.declarations),
            owner=self.owner,
            began_ms=self.now_ms,
            leased=self.leased,
            ended=self.ended,
            **{"room": 10_000} | self.state | more,
        )
        report = self.report = run_round(order, self.store, self.databases, lambda: 0)
        self.state.setdefault("missing_approved", report.summary.missing)
        self.state |= {"serial": report.serial, "previous": report.summary}
        for path in [*report.due, *(each for each in self.ended if report.verdicts[each].standing is Standing.DUE)]:
            self.store.trash.append(self.store.files.pop(path))
            self.ended.pop(path, None)
        for copy, _ in report.returns:
            self.store.trash.remove(copy.file)
            self.store.files[copy.file.path] = copy.file
        return report

    def wait(self, duration, every_ms=6 * HOUR_MS):
        for _ in range(parse_duration_ms(duration) // every_ms):
            self.now_ms += every_ms
            self.survey()

    def approve(self):
        self.state |= {"approved_ms": self.report.summary.ended_ms, "missing_approved": self.report.summary.missing}

    def recall(self, path):
        hashes = Hashes(self.owner.key, TARGET)
        return Recollection(self.store.record, hashes, self.declarations, self.report.summary).recall(path)
