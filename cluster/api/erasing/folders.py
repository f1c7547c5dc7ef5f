"""Lists what lies below a folder, or below a prefix in a bucket: in the store, in its trash, and among the resources.

Invariants:
- A listing is complete, or it is refused.
- Every `Thing` in it deletes only files and objects that lie below the folder, or the one that the caller has named.
- A folder without a resource is never removed in a place or a bucket, and in the nodes' roots only while it is empty.
"""

import asyncio
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace

import msgspec

from garbagetruck.base.printing import printable
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import ITEMS_PER_SLICE, Call
from garbagetruck.cluster.api.erasing import locations, paths, plans, traces
from garbagetruck.cluster.api.erasing.locations import Address
from garbagetruck.cluster.api.erasing.plans import Found
from garbagetruck.cluster.api.erasing.traces import Search
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, check_text
from garbagetruck.cluster.gateway import StoreUnavailable
from garbagetruck.cluster.machine.records import CleanupSpec, Resource
from garbagetruck.cluster.machine.records.outcomes import Reason
from garbagetruck.cluster.machine.state.indexes import parent_paths
from garbagetruck.v1.erasure_pb2 import PrefixEntry, Thing

THINGS_MAX = 10_000
"""The most things below one prefix. A larger one is refused."""
LISTING_SHARE = 0.5
"""The fraction of the caller's remaining time that the listing of a store may take."""
BY_HAND = "delete it by hand, or with `garbagetruck trash purge` if it is in a trash"


@dataclass(frozen=True, slots=True)
class Entry:
    """One thing below a prefix. It has either a `thing` to erase, or a reason why it stays."""

    label: str
    thing: Thing | None = None
    stays_because: str = ""
    targets: tuple[str, ...] = ()

    def to_message(self) -> PrefixEntry:
        return PrefixEntry(label=self.label, thing=self.thing, stays_because=self.stays_because)

    def stay(self, why: str) -> Entry:
        return replace(self, thing=None, stays_because=why)


@dataclass(frozen=True, slots=True)
class Contents:
    """What is left of a folder."""

    entries: list[Entry] = field(default_factory=list)
    folder: Thing | None = None
    """The folder itself, if something is left to do once it is empty."""


def to_folder(call: Call, address: Address) -> Address:
    """Return the address with the meaning of a folder, which in a bucket ends in a slash."""
    if address.is_prefix or not address.match.is_in_bucket:
        return address
    return locations.to_address(call, replace(address.match, path=f"{address.match.path}/"))


def is_at_or_below(target: str, folder: Address) -> bool:
    return f"{target}/".startswith(f"{folder.target}/")


def may_list(call: Call, folder: Address) -> bool:
    return call.rights.effective_grant.may_scan(f"{folder.target}/")


def require_right_to_empty(call: Call, folder: Address) -> None:
    below = msgspec.structs.replace(folder.cleanup, target=f"{folder.target}/")
    plans.require_right_to_delete(call, below, folder.location)


def describe_exact_thing(label: str) -> str:
    return (
        f"{label} is not below the prefix, but has its very name; to erase it, too, leave out the prefix's last slash"
    )


# -- The listing -------------------------------------------------------------------------------------------------------


async def list_contents(call: Call, folder: Address, *, takes_itself: bool) -> Contents:
    """Return what is left below the folder. With `takes_itself`, a file that has the folder's path is erased, too."""
    if _is_kept_by_worker(call, folder):
        if not takes_itself:
            problem = f"the kept {folder.location} may be a file, and no node can see into a worker's root"
            raise errors.invalid("prefix", f"{problem}; to erase it whatever it is, leave out the prefix's last slash")
        whole = Entry(folder.target, _build_thing_of_folder(folder), targets=(folder.target,))
        return Contents([whole, Entry(folder.location).stay(_describe_blindness(folder))])
    itself = await _search_itself(call, folder)
    is_file = itself.exists and not itself.is_folder and not folder.match.is_in_bucket
    stored = {} if is_file else await _list_store(call, folder)
    if len(stored) > THINGS_MAX:
        raise build_too_large_error(folder.location)
    tracked = [entry for owner in _list_owners(call, folder) for entry in _list_entries_of_owner(call, folder, owner)]
    owned = {target for each in tracked for target in each.targets}
    entries = list(tracked)
    for count, path in enumerate(sorted(stored)):
        if count % ITEMS_PER_SLICE == 0:
            await call.node.budget.wait()
        entry = _build_marker_entry(folder, path) if _is_marker(path) else _build_entry(call, folder, path)
        targets = entry.targets or (f"{folder.target}/{path}",)  # Whatever its name, it goes with a tracked folder.
        is_owned = any(each in owned for target in targets for each in (target, *parent_paths(target)))
        if not is_owned:
            entries.append(entry)
    if len(entries) > THINGS_MAX:
        raise build_too_large_error(folder.location)

    exact = _find_exact_thing(call, folder, itself)
    if exact is not None:
        entries = [each for each in entries if each.label != exact.label]
        entries.append(exact if takes_itself else exact.stay(describe_exact_thing(exact.label)))
    is_left = bool(stored) or itself.are_found or call.node.machine.has_keeps_at(folder.target)
    if _is_removable(call, folder) and is_left and not is_file:
        return Contents(entries, _build_thing_of_folder(folder))
    return Contents(entries)


def list_marked(call: Call, folder: Address) -> list[Entry]:
    """Return the standing erasures that delete no file or object outside the folder."""
    marked = (plans.find_tracked(call, each.name) for each in call.node.machine.list_erasures(call.namespace))
    visible = (each for each in marked if each is not None and plans.is_visible(call, each))
    return [build_entry_of_resource(each) for each in visible if lies_within(each, folder)]


def lies_within(resource: Resource, folder: Address) -> bool:
    """Return True if the resource has files or objects, and all of them are in the folder."""
    stored = _list_stored(resource)
    return bool(stored) and all(is_at_or_below(each.target, folder) for each in stored)


def build_entry_of_resource(resource: Resource) -> Entry:
    thing = Thing(text=resource.name, generation=resource.generation)
    return Entry(resource.name, thing, targets=tuple(each.target for each in resource.cleanups))


def build_too_large_error(shown: str) -> CallError:
    problem = f"{shown} has more than {THINGS_MAX:,} things below it"
    return errors.invalid("prefix", f"{problem}; erase it in parts, with longer prefixes")


async def _search_itself(call: Call, folder: Address) -> Traces:
    """Return what the store has under the folder's own name. In a bucket, that is the object without the slash."""
    address = locations.switch_key_and_prefix(call, folder) or folder
    found = await traces.search(call, address.cleanup)
    if found.failure:
        raise traces.build_no_answer_error(folder, found)
    if found.traces is not None and found.traces.is_link:
        raise errors.invalid("prefix", f"{folder.location} is a symbolic link or leads through one; give its real path")
    return found.traces or Traces()


async def _list_store(call: Call, folder: Address) -> Mapping[str, Traces]:
    cleanup = folder.cleanup
    try:
        async with asyncio.timeout(call.patience_s * LISTING_SHARE):
            parameters = dict(cleanup.parameters)
            listed = await call.node.cleanups.list_traces(cleanup.handler, parameters, call.namespace, THINGS_MAX)
    except TimeoutError:
        failure = "it was not listed in time; try again with a longer timeout"
        raise traces.build_no_answer_error(folder, Search(failure=failure)) from None
    except StoreUnavailable as error:
        raise traces.build_no_answer_error(folder, Search(failure=str(error))) from error
    finally:
        call.restart_timeout()
    if listed is None:
        raise errors.invalid("prefix", f"{_describe_blindness(folder)}; name the files that are to be erased")
    return listed


def _describe_blindness(folder: Address) -> str:
    return f"no node can list {folder.location}, so none can tell whether anything stays there"


def _list_owners(call: Call, folder: Address) -> list[Resource]:
    """Return the resources that own the folder, or something in it. Refuse a folder inside a leased one."""
    owners = call.node.machine.overlapping_resources(folder.target)
    for each in owners:
        if not any(is_at_or_below(cleanup.target, folder) for cleanup in each.cleanups):
            whose = f"resource {each.name!r}" if plans.is_visible(call, each) else "a resource that is not yours"
            why = f"{folder.location} lies within the folder of {whose}, which is erased only as a whole"
            raise plans.refuse(Reason.TARGET_OVERLAPS, f"{why}; erase that folder")
    return owners


def _list_stored(resource: Resource) -> list[CleanupSpec]:
    return [each for each in resource.cleanups if locations.is_stored(each)]


def _list_entries_of_owner(call: Call, folder: Address, owner: Resource) -> Iterator[Entry]:
    stored = _list_stored(owner)
    has_several = len(stored) > 1 and plans.is_visible(call, owner)
    if has_several and lies_within(owner, folder):
        yield build_entry_of_resource(owner)
        return
    for each in stored:
        if not is_at_or_below(each.target, folder):
            continue
        label = locations.describe_location(call, each) or each.target
        entry = Entry(label, targets=(each.target,))
        address = locations.find_address_of(call, each)
        if has_several:
            problem = f"{label} belongs to a resource that also has files or objects outside the prefix"
            yield entry.stay(f"{problem}; to erase all of them, name the resource {owner.name!r}")
        elif address is None:
            yield entry.stay(f"the handler of {label} no longer accepts that path; name its resource")
        else:
            yield _build_entry_of_address(call, address)


def _build_entry(call: Call, folder: Address, path: str) -> Entry:
    match = replace(folder.match, path=f"{folder.match.path.removesuffix('/')}/{path}")
    label = printable(match.location)
    if not _is_unicode(path):
        return Entry(label).stay(f"{label} has a name that is not valid UTF-8; {BY_HAND}")
    try:
        check_text("path", match.path, OTHER_BYTES_MAX)
        return _build_entry_of_address(call, locations.to_address(call, match))
    except CallError as error:
        if error.retry_after_ms > 0:
            raise
        return Entry(label).stay(f"{label} has a name that no cleanup can have ({error.message}); {BY_HAND}")


def _build_entry_of_address(call: Call, address: Address) -> Entry:
    label = locations.describe_location(call, address.cleanup) or address.target
    return Entry(label, Thing(place=address.match.to_place()), targets=(address.target,))


def _is_unicode(path: str) -> bool:
    return path.encode(errors="replace").decode() == path


def _is_marker(path: str) -> bool:
    """Return True for a key that looks like a folder, although its object has data. No cleanup can name it."""
    return not path or path.endswith("/")


def _build_marker_entry(folder: Address, path: str) -> Entry:
    label = printable(folder.location + path)
    return Entry(label).stay(f"the object {label} ends in a slash, so no cleanup can name it; {BY_HAND}")


def _find_exact_thing(call: Call, folder: Address, itself: Traces) -> Entry | None:
    """Return the file or object that has the folder's own path, if there is a trace of one."""
    if folder.match.is_in_bucket:
        address = locations.switch_key_and_prefix(call, folder)
        owner = plans.find_owner(call, folder.target)
        is_leased = owner is not None and any(
            each.target == folder.target and not locations.is_prefix(each) for each in owner.cleanups
        )
        is_found = is_leased or itself.are_found
    else:
        address = folder
        is_found = not itself.is_folder and (itself.exists or itself.has_trashed_file)
    if address is None or not is_found or not call.rights.effective_grant.may_scan(address.target):
        return None
    return _build_entry_of_address(call, address)


# -- The folder itself -------------------------------------------------------------------------------------------------


def _build_thing_of_folder(folder: Address) -> Thing:
    return Thing(place=folder.match.to_place(), is_emptied_folder=True)


def _is_kept_by_worker(call: Call, folder: Address) -> bool:
    """Return True for a kept path in a worker's root. No node can empty a folder there, so that is erased whole."""
    is_kept = call.node.machine.find_keep_of_target_ms(call.namespace, folder.target) is not None
    return is_kept and bool(folder.cleanup.host)


def _is_removable(call: Call, folder: Address) -> bool:
    """Return False for a prefix in a bucket, whose deletion would also take an object that is saved meanwhile."""
    if folder.match.is_in_bucket:
        return False
    references = call.node.references
    has_place = references.find_place_of(folder.target) or references.find_place_within(folder.target)
    return folder.match.root.has_folders and not has_place and locations.may_delete(call, folder.cleanup)


async def plan_for_emptied_folder(call: Call, thing: Thing) -> Found:
    """Return the plan that removes an empty folder with the empty folders in it, and ends their keeps."""
    address = locations.resolve_place(call, thing.place)
    if address is None:
        raise errors.invalid("thing.place", "lies in no root; give the `folder` that ListPrefix has returned")
    folder = to_folder(call, address)
    plans.require_right_to_delete(call, folder.cleanup, folder.location)
    if not _is_removable(call, folder):
        raise errors.invalid("thing", f"no folder may be deleted at {folder.location}; name the files in it")
    if not _is_kept_by_worker(call, folder) and (await list_contents(call, folder, takes_itself=False)).entries:
        raise plans.refuse(Reason.RESOURCE_CHANGED, f"{folder.location} is not empty; erase it as a prefix again")
    found = await paths.find(call, folder, takes_folder=True)
    if found is None:
        raise errors.from_reason("RESOURCE_NOT_FOUND", f"there is no trace of {folder.location}", field="thing")
    return found
