"""What the handlers of all object stores share: the prefixes that an operator allows, and the keys that clients name.

Invariants:

- A key or prefix lies strictly below a prefix that the operator configured. A client's prefix is not empty, and ends
  with a slash.
- No segment is empty, `.` or `..`, so no server, proxy or gateway can mistake one key for another.

This module performs no I/O.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from garbagetruck.base.object_stores import ObjectStore
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers import CONTROL, RESERVED_PREFIX
from garbagetruck.cluster.handlers.erasing import Sighting
from garbagetruck.cluster.handlers.interface import CleanupResult, InvalidParametersError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError

BUCKETS_MAX = 100
PREFIXES_MAX = 100
KEY_BYTES_MAX = 1_024

EVERY_KEY = "*"
"""The wildcard that, in a bucket's list of prefixes, allows deletions anywhere in the bucket."""

Buckets = Mapping[str, Sequence[str]]
"""For each bucket, the prefixes below which a handler may delete. Each ends with a slash, or is `EVERY_KEY`."""

OBJECTS_REMAIN = (
    "objects remain below the key, and are not cleaned; for a folder of objects, use temp_dir or lease a prefix"
)
OBJECTS_ARE_BELOW = (
    "there is no object with this key, but there are objects below it, which were not deleted; cancel this erasure. "
    "To erase them, let this resource be cleaned, then lease this prefix and erase it:"
)


@dataclass(frozen=True, slots=True)
class Location:
    """What a cleanup deletes: one object, or everything under a prefix."""

    bucket: str
    key: str
    """The object's key, or the prefix including its trailing slash."""

    @property
    def is_prefix(self) -> bool:
        return self.key.endswith("/")

    def contains_key(self, key: str) -> bool:
        """Return True if `key` equals this object's key, or starts with this prefix."""
        return key.startswith(self.key) if self.is_prefix else key == self.key


def sight_key(prefix: str, key: str, *, is_current: bool, is_empty: bool = False) -> Iterator[Sighting]:
    """Yield what an entry in the listing of `prefix` shows, unless it stands for a folder, or is a probe's trace."""
    path = key.removeprefix(prefix)
    is_folder = key.endswith("/") and is_empty
    is_of_probe = is_empty and any(each.startswith(RESERVED_PREFIX) for each in path.split("/"))
    if not (is_folder or is_of_probe):
        yield path, Traces(exists=True) if is_current else Traces(versions=1)


def wait_for_undo(problem: str) -> CleanupResult:
    """Return the result of a `PlaceCall` whose bucket has lost its undo since the last survey."""
    return CleanupResult.accepted(f"the deletion could not be undone, because {problem}", put_off=True, untouched=True)


# -- The operator's prefixes -------------------------------------------------------------------------------------------


def check_bucket_count(handler: str, option: str, buckets: Buckets) -> None:
    """Raise `HandlerSettingsError` if the option names no bucket, or too many."""
    if not 1 <= len(buckets) <= BUCKETS_MAX:
        raise HandlerSettingsError(handler, option, f"has {len(buckets)} entries", f"name 1 to {BUCKETS_MAX}")


def check_prefixes(store: ObjectStore, handler: str, option: str, prefixes: Sequence[str]) -> None:
    """Raise `HandlerSettingsError` unless these are valid prefixes of one bucket."""
    if not 1 <= len(prefixes) <= PREFIXES_MAX:
        remedy = f'name 1 to {PREFIXES_MAX} prefixes, as in ["tmp/"], or ["*"] for all of the {store.bucket_word}'
        raise HandlerSettingsError(handler, option, f"has {len(prefixes)} prefixes", remedy)
    for prefix in prefixes:
        if prefix == EVERY_KEY:
            continue
        if not prefix.endswith("/") or any(part in ("", ".", "..") for part in prefix[:-1].split("/")):
            remedy = "end the prefix with a slash, as in tmp/, and use no empty, `.` or `..` segments"
            raise HandlerSettingsError(handler, option, f"{prefix!r} is not a plain prefix", remedy)


def to_key_prefix(allowed: str) -> str:
    """Return the text with which all keys below a configured prefix begin."""
    return "" if allowed == EVERY_KEY else allowed


def list_roots(store: ObjectStore, buckets: Buckets) -> list[TemporaryRoot]:
    """Return a root for temporary objects for each configured prefix."""
    return [
        TemporaryRoot(
            location=store.url_start + bucket, parameters={store.bucket_word: bucket}, prefix=to_key_prefix(allowed)
        )
        for bucket, prefixes in buckets.items()
        for allowed in prefixes
    ]


# -- A client's parameters ---------------------------------------------------------------------------------------------


def choose_bucket(store: ObjectStore, parameters: Mapping[str, str], buckets: Buckets) -> str:
    """Return the bucket that the parameters name. The parameter is optional if only one bucket is configured.

    Raise `InvalidParametersError` if they name none of these buckets.
    """
    word = store.bucket_word
    if word not in parameters and len(buckets) == 1:
        return next(iter(buckets))
    bucket = parameters.get(word, "")
    if bucket not in buckets:
        problem = f"is not a {word} of this handler" if word in parameters else "is missing"
        raise InvalidParametersError(word, problem, f"name one of {', '.join(buckets)}")
    return bucket


def read_key(parameters: Mapping[str, str]) -> str:
    """Return the parameter `key`, or `prefix` with its final slash. Raise `InvalidParametersError` if it is invalid."""
    if ("key" in parameters) == ("prefix" in parameters):
        raise InvalidParametersError("", "must name exactly one object or prefix", "give either `key` or `prefix`")
    name = "key" if "key" in parameters else "prefix"
    _check_key_or_prefix(name, parameters[name])
    return parameters[name]


def require_allowed_key(key: str, prefixes: Sequence[str]) -> None:
    """Raise `InvalidParametersError` unless a result of `read_key` lies below one of the configured prefixes."""
    if not any(each == EVERY_KEY or (key.startswith(each) and key != each) for each in prefixes):
        name = "prefix" if key.endswith("/") else "key"
        known = ", ".join(prefixes)
        raise InvalidParametersError(name, "lies outside the handler's prefixes", f"name something below {known}")


def _check_key_or_prefix(name: str, given: str) -> None:
    plain = given
    if name == "prefix":
        if not given.endswith("/"):
            # Without the slash, the prefix `job-4` would also match `job-42`.
            raise InvalidParametersError(name, "does not end with a slash", "write it as in tmp/job-42/")
        plain = given[:-1]
    if not plain:
        raise InvalidParametersError(name, "is empty", "name what to delete, as in tmp/42")
    if CONTROL.search(plain):
        raise InvalidParametersError(name, "contains a control character", "use printable text")
    if "\\" in plain:
        raise InvalidParametersError(name, r"contains `\`, which some stores take for a slash", "use keys without it")
    if len(given.encode()) > KEY_BYTES_MAX:
        raise InvalidParametersError(name, "is too long", f"use at most {KEY_BYTES_MAX} bytes")
    for segment in plain.split("/"):
        if segment in ("", ".", ".."):
            raise InvalidParametersError(name, "contains an empty segment, `.` or `..`", "use keys without them")
        if segment.startswith(RESERVED_PREFIX):
            problem = f"contains a name that begins with {RESERVED_PREFIX}"
            raise InvalidParametersError(name, problem, "use another name")
