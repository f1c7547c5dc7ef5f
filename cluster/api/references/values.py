"""Finds the files that a text names if it is taken as the value of a row: a key, a relative path, or a web URL.

A survey compares a value with a listing. Here there is none, because a place's record has only hashes of exact paths.
So this finds a file if the value is its path or ends with it, and seldom if the value is only the end of its path.

Invariants:
- What is found is only shown. No call changes or deletes anything because of it.
- A caller finds only the files that it may scan.
- No search is known to be complete, and the answer says so, whatever was found.
"""

import asyncio
import re
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from urllib.parse import quote, unquote

from garbagetruck.base.object_stores import is_object_target, is_object_url
from garbagetruck.base.references import PlaceFacts
from garbagetruck.base.targets import is_from_current_folder, is_location
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.references import rows
from garbagetruck.cluster.references import RowsUnavailable
lazy from garbagetruck.survey.rules.paths import DEPTH_MAX
lazy from garbagetruck.survey.rules.spelling import unescape

FILES_MAX = 10
"""The most files that an answer describes."""
PROBLEMS_MAX = 3
"""The most places of which an answer says why they were not searched."""
TARGETS_MAX = 2_000
"""The most targets that a text is taken to mean in a search of resources or of the history."""
TIMEOUT_SHARE = 0.4
"""The share of a call's time for searching all places. Describing the files takes time, too."""
ONLY_WHOLE_PATHS = (
    "a file that rows hold is found only by its exact path within its place, once a survey has seen it. So a file of"
    " this name may still exist, as in a subfolder, and may be due for deletion; give its whole path or URL to"
    " `resource explain`, or see `cleanup preview`"
)
MAY_BE_MORE = (
    "other folders may have further files of this name, also ones that are due for deletion, because only exact paths"
    " and a few examples are searched; `cleanup preview` counts all that will go"
)
_WEB_URL = re.compile(r"(https?:)?//", re.IGNORECASE)
_QUERY_OR_FRAGMENT = re.compile(r"[?#]")


@dataclass(slots=True)
class Found:
    """The files that a value names, and what the search has left out."""

    targets: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    def describe_limits(self) -> str:
        """Return a clause that says why there may be further files."""
        limit = MAY_BE_MORE if self.targets else ONLY_WHOLE_PATHS
        return "; ".join([limit, *self.problems[:PROBLEMS_MAX]])


# -- From a value to paths ---------------------------------------------------------------------------------------------


def may_be_value(call: Call, text: str) -> bool:
    """Return False if the text says exactly where its file is, so that a file with a similar path is another one.

    A text such as `/media/a.jpg` may be the path of a web URL, unless a root or a place is in its first folder.
    """
    if _WEB_URL.match(text):
        return True
    if not text.startswith("/"):
        return not (is_location(text) or is_object_url(text) or is_from_current_folder(text))
    known = [each for root in call.node.cleanups.built_in_roots() for each in (root.location, root.real)]
    known += [each.location for each in call.node.references.list_places()]
    top_folders = {each.split("/")[1] for each in known if each.startswith("/")}
    return text.split("/")[1] not in top_folders


def list_paths(value: str) -> list[str]:
    """Return the relative paths with which a value ends, in each spelling, and those with most folders first."""
    typed = (value, _QUERY_OR_FRAGMENT.split(value, maxsplit=1)[0])
    decoded = [unescape(each.encode()).decode(errors="replace").replace("\\", "/") for each in typed]
    forms = [unicodedata.normalize(form, each) for each in decoded for form in ("NFC", "NFD")]
    paths = []
    for spelling in dict.fromkeys((*typed, *decoded, *forms)):
        segments = [each for each in spelling.split("/") if each not in ("", ".", "..")][-DEPTH_MAX:]
        paths += ["/".join(segments[start:]) for start in range(len(segments))]
    return sorted(dict.fromkeys(paths), key=lambda each: -each.count("/"))


def list_possible_targets(call: Call, text: str) -> list[str]:
    """Return the targets that the text may name as a value, whether or not they exist. This reads no survey.

    An application's URL is also tried in the handlers' folders, because it may lead to a leased file.
    """
    if not may_be_value(call, text):
        return []
    folders = [each.target for each in _list_places(call)]
    if _WEB_URL.match(text):
        handlers = call.node.cleanups
        roots = [each.real for each in handlers.built_in_roots() if each.real]
        folders += [handlers.normalize_search_target(f"file:{each}") for each in roots]
    paths = list_paths(text) if folders else []
    return list(islice((_to_target(folder, path) for path in paths for folder in folders), TARGETS_MAX))


def _to_target(folder: str, path: str) -> str:
    return f"{folder}/{quote(path) if is_object_target(folder) else path}"


def to_location(subject: rows.Subject) -> str:
    """Return the path or URL of a file in a place, as people write it."""
    path = subject.target.removeprefix(f"{subject.place.target}/")
    return subject.place.location + (unquote(path) if is_object_target(subject.target) else path)


def _list_places(call: Call) -> list[PlaceFacts]:
    """Return each place once, although it may have several declarations."""
    return list({each.target: each for each in call.node.references.list_places() if each.target}.values())


# -- From paths to files -----------------------------------------------------------------------------------------------


async def find_files(call: Call, text: str) -> Found | None:
    """Search every place for the files that the text names. Return None if it is no value, or there is no place."""
    if not (call.node.references.list_places() and may_be_value(call, text)):
        return None
    found = Found()
    paths = list_paths(text)
    try:
        async with asyncio.timeout(call.timeout_s * TIMEOUT_SHARE):
            for place in _list_places(call):
                try:
                    found.targets += await _find_in_place(call, place, paths)
                except RowsUnavailable as error:
                    found.problems.append(f"{place.location} was not searched: {error}")
                await call.node.budget.wait("lists")
    except TimeoutError:
        found.problems.insert(0, "there was no time to search every place")
    if len(found.targets) > FILES_MAX:
        found.problems.insert(0, f"only {FILES_MAX} of {len(found.targets):,} files are shown")
        del found.targets[FILES_MAX:]
    return found


async def _find_in_place(call: Call, place: PlaceFacts, paths: Sequence[str]) -> list[str]:
    """Return the file with the longest of these paths, as a survey would choose, and examples that end with them."""
    may_scan = call.rights.effective_grant.may_scan
    targets = list(filter(may_scan, (_to_target(place.target, each) for each in paths)))
    holdings = await rows.look_up(call, targets) if targets else {}
    known = [each for each in targets if holdings[each].standing is not None]
    examples = filter(may_scan, _list_examples(place, paths))
    return list(dict.fromkeys((*known[:1], *examples)))


def _list_examples(place: PlaceFacts, paths: Sequence[str]) -> Iterator[str]:
    """Yield the files that end with the whole value, among the few that the last survey's summary has by name."""
    endings = tuple(f"/{each}" for each in paths if each.count("/") == paths[0].count("/"))
    for examples in place.summary.examples.values() if place.summary else ():
        yield from (_to_target(place.target, each) for each in examples if each.endswith(endings))
