"""`ErasureService.ListPrefix`: decides whether a prefix is a folder or the start of names, and lists it (I20).

Invariants:
- A prefix ends at a slash.
- A listing without entries means that nothing is left. Every doubt is an entry, or an error.
- If the folder and the names stand for different things, the call is refused.
"""

from itertools import dropwhile
from urllib.parse import quote

from garbagetruck.base.targets import is_from_current_folder, is_location
from garbagetruck.cluster.access.grants import OPERATE
from garbagetruck.cluster.api import errors, owners, places
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import folders, leftovers, locations, plans
from garbagetruck.cluster.api.erasing.folders import THINGS_MAX, Contents, Entry
from garbagetruck.cluster.api.erasing.locations import Address
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, check_text
from garbagetruck.cluster.api.references import erasures
from garbagetruck.cluster.machine.reads import ResourceFilter
from garbagetruck.cluster.machine.records import Resource
from garbagetruck.v1.erasure_pb2 import ListPrefixRequest, ListPrefixResponse, Thing

PAGE_ITEMS_MAX = 1_000


async def list_prefix(call: Call, request: ListPrefixRequest) -> ListPrefixResponse:
    given = request.prefix
    check_text("prefix.text", given.text, OTHER_BYTES_MAX)
    places.validate_string_fields("prefix.place", given.place)
    if given.generation:
        raise errors.invalid("prefix.generation", "is set, but a prefix has no generation; leave it out")
    if not given.text:
        raise errors.invalid("prefix.text", "is empty; give the path or URL of a folder, or the start of names")
    await call.require_namespace()
    await call.read()
    folder = _resolve_folder(call, given)
    if folder is None:
        call.rights.require_access(OPERATE, call.namespace, _with_slash(given.text))
    named = await _list_named(call, given.text)
    if request.only_marked:
        return _list_marked(call, given.text, folder, named)
    if folder is None:
        return await _list_names(call, given.text, named)
    return await _list_folder_or_names(call, given.text, folder, named)


def _with_slash(text: str) -> str:
    return text if text.endswith("/") else f"{text}/"


def _may_be_names(text: str) -> bool:
    """Return True if the text is not plainly a path or a URL."""
    return not (is_location(text) or is_from_current_folder(text))


def _resolve_folder(call: Call, given: Thing) -> Address | None:
    """Return the folder that the prefix may mean. Raise `CallError` if it may not be erased as a whole."""
    try:
        if given.place.root:
            address = locations.resolve_place(call, given.place)
        else:
            address = locations.resolve_text(call, _with_slash(given.text))
        folder = address and folders.to_folder(call, address)
    except CallError as error:
        if error.field == "thing":
            raise errors.invalid("prefix", error.message.removeprefix("thing: ")) from None
        raise
    if folder is None:
        return None
    if _may_be_names(given.text) and not call.rights.effective_grant.may_clean(f"{folder.target}/"):
        return None
    if not folder.match.is_in_bucket:
        _refuse_widening_parts(given.text)
    folders.require_right_to_empty(call, folder)
    if place := call.node.references.find_place_within(folder.target):
        problem = f"{folder.location} covers the whole place {place.location}, which is never erased"
        raise errors.invalid("prefix", f"{problem}; give a folder in it")
    return folder


def _refuse_widening_parts(text: str) -> None:
    """Refuse a path such as `users/$ID/` if the id is empty or `..`, which would take the files of all users."""
    path = owners.to_plain_location(text)
    below_start = dropwhile(lambda each: each in ("", ".", ".."), path.split("/"))
    if "//" in path or {".", ".."} & set(below_start):
        problem = f"{text!r} has a part that is empty, `.` or `..`, so it may cover more than you mean"
        raise errors.invalid("prefix", f"{problem}; write the folder's path without that part")


async def _list_named(call: Call, text: str) -> list[Resource]:
    """Return the tracked resources whose names are below the prefix, or are the prefix without its slash."""
    exact = plans.find_tracked(call, text.removesuffix("/"))
    found = [exact] if exact is not None and plans.is_visible(call, exact) else []
    wanted = ResourceFilter(call.namespace, prefix=_with_slash(text))
    after = 0
    while True:
        page = call.node.machine.resources(wanted, after, PAGE_ITEMS_MAX, lambda each: plans.is_visible(call, each))
        found += page.items
        after = page.next_after
        if len(found) > THINGS_MAX:
            raise folders.build_too_large_error(text)
        if not after:
            return found
        await call.node.budget.wait("lists")


def _build_ambiguity_error(text: str, folder: Address, stranger: Resource) -> CallError:
    problem = f"{text!r} may mean names such as {stranger.name!r}, or {folder.location}, which has other things"
    remedy = f"for the files, give file://{quote(folder.location)}/; for the names, run the command in a folder outside the root"
    return errors.invalid("prefix", f"{problem}; {'name the things' if folder.is_prefix else remedy}")


def _list_marked(call: Call, text: str, folder: Address | None, named: list[Resource]) -> ListPrefixResponse:
    marked = [each for each in named if each.erasure_id and each.name.startswith(text)]
    entries = folders.list_marked(call, folder) if folder else []
    if folder is None or not entries:
        return ListPrefixResponse(entries=[folders.build_entry_of_resource(each).to_message() for each in marked])
    for each in marked:
        if not folders.lies_within(each, folder):
            raise _build_ambiguity_error(text, folder, each)
    return ListPrefixResponse(location=_describe(call, folder), entries=[each.to_message() for each in entries])


def _describe(call: Call, folder: Address) -> str:
    return locations.describe_location(call, folder.cleanup).removesuffix("/") or folder.target


# -- A folder ----------------------------------------------------------------------------------------------------------


async def _list_folder_or_names(call: Call, text: str, folder: Address, named: list[Resource]) -> ListPrefixResponse:
    contents = await folders.list_contents(call, folder, takes_itself=not text.endswith("/"))
    strangers = [each for each in named if each.cleanups and not folders.lies_within(each, folder)]
    if is_location(text):  # A resource is often named after the first of its files. It is refused on its own.
        strangers = [each for each in strangers if not _has_part_in(each, folder)]
    if strangers and contents.entries:
        raise _build_ambiguity_error(text, folder, strangers[0])
    was_erased = not contents.entries and await _was_erased(call, folder)
    has_trace = bool(contents.entries) or was_erased
    if strangers or (_may_be_names(text) and not has_trace):
        return await _list_names(call, text, named)
    entries = await _ask_rows(call, contents.entries)
    if _may_be_names(text):
        entries += await _find_earlier_things_elsewhere(call, text, folder, contents)
    return ListPrefixResponse(
        location=_describe(call, folder),
        entries=[each.to_message() for each in entries],
        folder=contents.folder,
        was_erased=was_erased,
    )


def _has_part_in(resource: Resource, folder: Address) -> bool:
    return any(folders.is_at_or_below(each.target, folder) for each in resource.cleanups)


async def _was_erased(call: Call, folder: Address) -> bool:
    await call.node.budget.wait("lists")
    deletions = call.node.machine.list_latest_deletions(call.namespace)
    erased = (each for each in deletions if each.erasure_id and plans.is_visible(call, each))
    return any(
        folders.is_at_or_below(cleanup.target, folder) for each in erased for cleanup in plans.list_cleanups(each)
    )


async def _find_earlier_things_elsewhere(call: Call, text: str, folder: Address, contents: Contents) -> list[Entry]:
    past = await leftovers.read_past(call, _with_slash(text))
    within = {each for each in past.owners if folders.is_at_or_below(each, folder)}
    return await leftovers.find_earlier_things(call, past, within | _collect_targets(contents.entries))


# -- Names -------------------------------------------------------------------------------------------------------------


async def _list_names(call: Call, text: str, named: list[Resource]) -> ListPrefixResponse:
    prefix = _with_slash(text)
    call.rights.require_access(OPERATE, call.namespace, prefix)
    entries = []
    for resource in named:
        entry = folders.build_entry_of_resource(resource)
        is_meant = resource.name.startswith(text)
        entries.append(entry if is_meant else entry.stay(folders.describe_exact_thing(resource.name)))
    entries = await _ask_rows(call, entries)
    past = await leftovers.read_past(call, prefix)
    entries += await leftovers.find_earlier_things(call, past, _collect_targets(entries))
    if _may_be_names(text):
        entries += await leftovers.find_folders_of_same_name(call, prefix, _collect_targets(entries))
    if (_may_be_names(text) or named or past.owners) and (doubt := leftovers.find_doubt_about_keeps(call, past)):
        entries.append(doubt)
    return ListPrefixResponse(entries=[each.to_message() for each in entries], was_erased=bool(past.erased))


# -- Both --------------------------------------------------------------------------------------------------------------


def _collect_targets(entries: list[Entry]) -> set[str]:
    return {target for each in entries for target in each.targets}


async def _ask_rows(call: Call, entries: list[Entry]) -> list[Entry]:
    """Return the entries, of which those stay that a row names. The rows are read once for all of them."""
    labels = {target: each.label for each in entries if each.thing for target in each.targets}
    unmarked = {target: label for target, label in labels.items() if not call.node.machine.find_marked_owner(target)}
    refusals = await erasures.find_needed_files(call, unmarked)
    answered = []
    for each in entries:
        refusal = next(filter(None, map(refusals.get, each.targets)), None)
        if each.thing is not None:
            each.thing.rows_were_read = True
        answered.append(each.stay(refusal.message) if refusal else each)
    return answered
