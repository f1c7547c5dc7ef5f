"""A bucket with versions and two databases in memory, and the handlers through which a cluster reaches them."""

import asyncio
from collections import defaultdict
from dataclasses import dataclass
from functools import partial

from garbagetruck.base.references import Declaration
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.base.units import NS_PER_S
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupResult, Handler
from garbagetruck.cluster.handlers.observations import InspectingHandler, Observation
from garbagetruck.cluster.handlers.references import PlaceCall
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places.interface import Copy
from garbagetruck.survey.rules.columns import SEPARATOR, Column, Text
from garbagetruck.survey.rules.files import File

PLACE = "s3://media/"
TARGET = "s3:/minio/media"
UNNAMED = "drafts/"
WINDOW_S = 20
ROWS_MAX = 40
HANDLERS = ("app", "shop")
"""Each has a database of its own, and declares the place."""
REQUEST_S = 0.02


def declare(handler):
    return Declaration(
        handler=handler,
        name="media",
        place=PLACE,
        columns=("photos.key",),
        unnamed=(UNNAMED,),
        undo_window_ms=WINDOW_S * 1_000,
        rows_max=ROWS_MAX,
    )


class Tables:
    """One database. `keys` is the declared column, and `pages` has the paths that some other column mentions."""

    def __init__(self):
        self.keys = []
        self.pages = []
        self.timeline = 1
        self.are_pages_forbidden = False

    def copy(self):
        tables = Tables()
        tables.keys = list(self.keys)
        tables.pages = list(self.pages)
        return tables


class Site:
    """The bucket, and the moments for which the application's races wait."""

    def __init__(self, world):
        self._world = world
        self.files = {}
        self.copies = []
        self.mark = None
        self.record = None
        self.has_undo = True
        self.is_listing_broken = False
        self._versions = 0
        self._waiting = defaultdict(list)

    @property
    def now_s(self):
        return self._world.now_ns / NS_PER_S

    def write(self, path):
        """A later file has a higher version."""
        self._versions += 1
        self.files[path] = File(path, 10, self.now_s, self.now_s, self._versions)
        return self.files[path]

    def has_copy(self, path):
        return any(each.path == path for each in self.copies)

    def call_at(self, moment, action):
        self._waiting[moment].append(action)

    def reach(self, moment):
        for action in self._waiting.pop(moment, ()):
            action()


@dataclass
class Job:
    """What a child process has done. Its writes reach the bucket when it ends."""

    mark: bytes | None = None
    record: bytes | None = None


class Store:
    """Implements `PlaceStore`."""

    folder = ""
    skipped = ()

    def __init__(self, node):
        self._node = node
        self._site = node.site

    def list_files(self):
        files = list(self._site.files.values())
        self._node.oracle.note_listing(files)
        if self._site.is_listing_broken:
            yield from files[: len(files) // 2]
            raise SurveyError(Failure.UNREACHABLE, "the listing has ended early", "try again")
        yield from files
        self._site.reach("listed")

    def list_linked(self):
        return set()

    def find_undo_problem(self):
        return "" if self._site.has_undo else "the bucket has no versions; turn them on"

    def list_copies(self):
        return [Copy(each, str(each.version)) for each in reversed(self._site.copies)]

    def read_marks(self, below=()):
        return {"": self._site.mark} if self._site.mark else {}

    def write_mark(self, mark):
        self._node.job.mark = mark

    def read_record(self):
        return self._site.record

    def write_record(self, record):
        self._node.job.record = record

    def close(self):
        pass


class Reader:
    """Implements `Database`."""

    kind = "postgresql"

    def __init__(self, node, handler):
        self.title = handler
        self._node = node
        self._tables = node.databases[handler]
        self._keys = Column(handler, "", "photos", "key")
        self._pages = Column(handler, "", "pages", "body")

    def catch_up(self):
        pass

    def identify(self):
        return str(self._tables.timeline)

    def read_dropped_values(self, _name):
        return None

    def list_columns(self):
        return [self._keys, self._pages]

    def read(self, columns):
        tables = self._tables
        if self._pages in columns and tables.are_pages_forbidden:
            raise SurveyError(Failure.PERMISSION, "the role may not read pages", "grant it")
        if columns == [self._keys]:
            self._node.oracle.note_rows(self.title)
        if self._keys in columns:
            yield Text(self._keys, SEPARATOR.join(each.encode() for each in tables.keys))
            self._node.site.reach("read")
        if self._pages in columns:
            self._node.oracle.note_search(self.title)
            yield Text(self._pages, SEPARATOR.join(f'<img src="/m/{each}">'.encode() for each in tables.pages))

    def close(self):
        pass


class RowsHandler(Handler):
    """Implements `DeclaresPlaces`."""

    scheme = "sql"

    def __init__(self, node, name):
        self._open = partial(Reader, node, name)
        self.declarations = (declare(name),)

    def describe_database(self):
        return self._open

    def canonical_target(self, parameters):
        raise NotImplementedError

    async def clean(self, call):
        raise NotImplementedError


class BucketHandler(InspectingHandler):
    """Implements `HoldsPlaces`. A request takes time, and the bucket checks the identity of what it deletes."""

    scheme = "s3"

    def __init__(self, node):
        self._node = node
        self._site = node.site

    def list_temporary_roots(self):
        return [TemporaryRoot(location=PLACE.removesuffix("/"), parameters={"bucket": "media"})]

    def canonical_target(self, parameters):
        return f"{TARGET}/{parameters['key']}"

    def fences(self, _parameters):
        return True

    def describe_place(self, _root, _folder):
        return partial(Store, self._node)

    async def inspect_target(self, call):
        await asyncio.sleep(REQUEST_S)
        path = call.parameters["key"]
        if file := self._site.files.get(path):
            return Observation(str(file.version), file.size, sighted=(file.size, file.version))
        return Observation("copies" if call.is_final and self._site.has_copy(path) else ABSENT)

    async def clean(self, call):
        site = self._site
        path = call.parameters["key"]
        surveys = self._node.oracle.list_surveys()  # a survey that ends while the request is on its way cannot stop it
        site.reach("any claim")
        await asyncio.sleep(REQUEST_S)
        site.reach(("claimed", path))
        if not call.may_proceed():
            return CleanupResult.failed("this node no longer leads")
        if call.is_final:
            site.files.pop(path, None)
            site.copies = [each for each in site.copies if each.path != path]
            self._node.oracle.note_erasure(path)
        elif path not in site.files or str(site.files[path].version) != call.identity:
            return CleanupResult.already_gone()
        elif isinstance(call, PlaceCall) and call.needs_undo and not site.has_undo:
            return CleanupResult.accepted("the bucket has no versions", put_off=True, untouched=True)
        else:
            file = site.files.pop(path)
            if site.has_undo and not call.erase:
                site.copies.append(file)
            self._node.oracle.check_deletion(file, self._node, surveys)
        site.reach(("deleted", path))
        site.reach("any deletion")
        await asyncio.sleep(REQUEST_S)
        return CleanupResult.done()

    async def bring_back(self, parameters, handle, may_proceed):
        site = self._site
        await asyncio.sleep(REQUEST_S)
        site.reach(("returning", parameters["key"]))
        file = next((each for each in site.copies if str(each.version) == handle), None)
        if file is None or file.path in site.files or not may_proceed():
            return False
        site.copies.remove(file)
        site.files[file.path] = file
        self._node.oracle.check_return(file)
        return True
