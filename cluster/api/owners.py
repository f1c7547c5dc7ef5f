"""Finds what a caller meant who gave a path, a URL or a target, or the name of a kept thing, as a resource's name.

Invariants:
- Only `Explain` answers with what was found. Every other call still fails, and its error names what was found.
- A resource or keep that the caller may not see is treated as if it did not exist.
- Only `Explain` scans the state. Other calls use indexes, because programs may ask for a missing name all the time.
"""

import posixpath
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import unquote

from msgspec.structs import replace

from garbagetruck.base.object_stores import ObjectUrl, is_object_target, parse_object_url
from garbagetruck.base.targets import TARGET_SEGMENTS_MAX, is_from_current_folder, is_location
from garbagetruck.cluster.api import errors, places
from garbagetruck.cluster.api.call import Call, expect_outcome
from garbagetruck.cluster.api.references import rows, values
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.reads import SearchText
from garbagetruck.cluster.machine.records import Resource, Tombstone
from garbagetruck.cluster.machine.records.operations import ForgetResource, PlaceHold, RemoveHold, SettleCleanup
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused, ResourceChanged

PERMANENT = "is permanent, because it was kept: it is not tracked, nothing cleans it, and a hold does not apply"


@dataclass(frozen=True, slots=True)
class Finding:
    """What the cluster knows of one target."""

    target: str
    namespace: str
    owner: Resource | Tombstone | None
    """The resource that owns the target, the record of the cleanup that deleted it, or None if the target is kept."""
    is_part: bool = False
    """True if the owner's target is a folder that contains this one."""

    def describe_owner(self) -> str:
        """Return a clause such as "it is the target of resource 'a'". The target must have an owner."""
        assert self.owner is not None
        if isinstance(self.owner, Resource):
            verb = "lies within" if self.is_part else "is"
        else:
            verb = "lay within" if self.is_part else "was"
        return f"it {verb} the target of resource {self.owner.name!r}"


# -- From a text to targets --------------------------------------------------------------------------------------------


def resolve_targets(call: Call, text: str) -> list[str]:
    """Return the canonical targets that a path, URL or target can mean.

    A relative path is tried in each root, unless it starts at the user's current folder, which a node does not know.
    """
    handlers = call.node.cleanups
    if is_from_current_folder(text):
        return []
    if url := parse_object_url(text):
        return _resolve_object_url(call, url)
    text = to_plain_location(text)
    if not is_location(text):
        paths = [f"{root.real}/{text}" for root in handlers.built_in_roots() if root.real]
        targets = [f"file:{posixpath.normpath(each)}" for each in paths]
    elif text.startswith(("/", "file:/")):
        path = posixpath.normpath("/" + text.removeprefix("file:").lstrip("/"))
        targets = [f"file:{_follow_link_to_root(call, path)}"]
    else:
        targets = [text.rstrip("/")]
    return list(dict.fromkeys(map(handlers.normalize_search_target, targets)))


def to_plain_location(text: str) -> str:
    """Return the path of a `file://` URL, and any other text as it is."""
    return unquote(text.removeprefix("file://").removeprefix("localhost")) if text.startswith("file://") else text


def _follow_link_to_root(call: Call, path: str) -> str:
    """Return the path as targets spell it, which differs if its root was configured through a symbolic link."""
    for root in call.node.cleanups.built_in_roots():
        if root.real and path.startswith(f"{root.location}/"):
            return root.real + path.removeprefix(root.location)
    return path


def _resolve_object_url(call: Call, url: ObjectUrl) -> list[str]:
    targets = []
    with suppress(errors.CallError):
        for each in places.find_handlers_for_place(call, places.to_bucket_place(url)):
            with suppress(errors.CallError):
                targets.append(each.resolve_cleanup(call).target)
    return list(dict.fromkeys(targets))


def normalize_search_text(call: Call, text: str) -> str:
    """Convert the text of a search by target to the form in which the cluster stores targets."""
    url = parse_object_url(text)
    if url is None:
        return call.node.cleanups.normalize_search_target(_follow_link_to_root(call, text))
    targets = _resolve_object_url(call, url)
    if len(targets) == 1:
        return targets[0]
    bucket_and_key = text.removeprefix(url.store.url_start)
    namesakes = [each for row in call.node.machine.stores().values() for each in row.stores if each.name == url.bucket]
    spellings = {each.spelling for each in namesakes if url.is_in_store(each.name, each.prefix)}
    if len(spellings) == 1:
        return spellings.pop() + bucket_and_key.removeprefix(url.bucket)
    if not spellings and any(is_object_target(each.spelling) for each in namesakes):
        return text  # Only another kind of store has such a bucket, and this text occurs in none of its targets.
    return f"/{bucket_and_key}"  # This occurs in the targets of every store.


def prepare_search(call: Call, text: str) -> SearchText:
    """Prepare a search of resources. A path also finds a folder around it, and a row's value the file that it names."""
    targets = values.list_possible_targets(call, text)
    for target in resolve_targets(call, text):
        segments = target.split("/")[:TARGET_SEGMENTS_MAX]
        targets += ["/".join(segments[:end]) for end in range(2, len(segments) + 1)]
    return SearchText(text, normalize_search_text(call, text), targets)


# -- From targets to resources -----------------------------------------------------------------------------------------


def find_owner_or_keep(call: Call, machine: Machine, text: str) -> Finding | None:
    """Return the resource that owns the thing at this path or URL now, or its keep. The call's namespace wins."""
    found = (each for target in resolve_targets(call, text) for each in _iter_findings(call, machine, target))
    return min(found, key=lambda each: each.namespace != call.namespace, default=None)


def _iter_findings(call: Call, machine: Machine, target: str) -> Iterator[Finding]:
    ownership = machine.find_ownership(target)
    owner = ownership.owner
    if ownership.is_kept:
        grant = call.rights.effective_grant
        for namespace in sorted(machine.namespaces_keeping(target)):
            if grant.covers(namespace) or (grant.covers_namespace(namespace) and grant.may_scan(target)):
                yield Finding(target, namespace, None)
    elif owner is not None and call.rights.may_see(owner.namespace, owner.name):
        yield Finding(target, owner.namespace, owner, ownership.is_part)


def find_subjects_of_rows(call: Call, machine: Machine, text: str) -> list[rows.Subject]:
    """Return what this absolute path, URL or target means in or around a place, if the caller may scan it."""
    references = call.node.references
    if not (references.list_places() and is_location(text)):
        return []
    targets = filter(call.rights.effective_grant.may_scan, resolve_targets(call, text))
    return rows.find_subjects(references, machine, targets)


def find_deletion(call: Call, machine: Machine, text: str) -> Finding | None:
    """Return the latest cleanup on record, in the call's namespace, that removed the thing at this path or URL.

    A target that was kept since then is left out. This scans the record of deletions.
    """
    for target in resolve_targets(call, text):
        for cleaned in machine.deletions_of_target(call.namespace, target):
            is_kept_since = machine.is_kept(target) or machine.is_kept(cleaned.cleanup.target)
            if call.rights.may_see(cleaned.namespace, cleaned.name) and not is_kept_since:
                return Finding(target, cleaned.namespace, cleaned, is_part=cleaned.cleanup.target != target)
    return None


# -- Errors ------------------------------------------------------------------------------------------------------------


def build_not_found_refusal(call: Call, machine: Machine, name: str) -> Refused:
    """Return the refusal for a name that no resource of the call's namespace has."""
    refused = Refused(Reason.RESOURCE_NOT_FOUND, f"no resource {name!r} in namespace {call.namespace!r}", "resource")
    return reword_not_found(call, machine, name, refused)


def reword_not_found(call: Call, machine: Machine, name: str, refused: Refused) -> Refused:
    """If `refused` says that no resource has this name, add what the name stands for. Return other refusals as is."""
    if refused.reason is not Reason.RESOURCE_NOT_FOUND or refused.field != "resource":
        return refused
    found = find_owner_or_keep(call, machine, name)
    is_owned = found is not None and found.owner is not None and is_location(name)
    if not is_owned and _is_name_permanent(call, machine, name):
        return replace(refused, message=f"{name!r} {PERMANENT}", metadata=(("kept", "yes"),))
    if found is not None:
        return refuse_with_finding(call, name, found)
    for subject in find_subjects_of_rows(call, machine, name):
        if not subject.is_folder and subject.tracking is rows.Tracking.UNTRACKED:
            place = subject.place.location
            message = f"{refused.message}; rows decide about the files of {place}, and no command overrules a row"
            return replace(refused, message=message, metadata=(("place", place),))
    return refused


def _is_name_permanent(call: Call, machine: Machine, name: str) -> bool:
    """Return True if the name was kept, unless a later resource of that name was cleaned at another target."""
    record = machine.resource(call.namespace, name)
    if record is not None and record.cleanup is not None and not machine.is_kept(record.cleanup.target):
        return False
    return machine.is_name_kept(call.namespace, name)


def refuse_with_finding(call: Call, name: str, found: Finding) -> Refused:
    """Return the refusal for a missing name, with what was found at the path or URL that this name spells."""
    taken = "taken as a path or URL" if is_location(name) else f"taken as {found.target}"
    metadata = (("target", found.target), ("owner_namespace", found.namespace))
    if found.owner is None:
        message = f"{name!r}, {taken}, {PERMANENT}"
        return Refused(Reason.RESOURCE_NOT_FOUND, message, "resource", metadata=(*metadata, ("kept", "yes")))
    where = "" if found.namespace == call.namespace else f" in namespace {found.namespace!r}"
    message = f"no resource {name!r} in namespace {call.namespace!r}; {taken}, {found.describe_owner()}{where}"
    return Refused(Reason.RESOURCE_NOT_FOUND, message, "resource", metadata=(*metadata, ("owner", found.owner.name)))


async def submit_for_resource(
    call: Call, operation: PlaceHold | RemoveHold | ForgetResource | SettleCleanup
) -> ResourceChanged:
    """Do what `Call.submit` does. If the operation's resource is not found, the error says what its name stands for."""
    call.check(operation)
    await call.require_namespace()
    (outcome,) = await call.commit((operation,))
    if isinstance(outcome, Refused) and outcome.reason is Reason.RESOURCE_NOT_FOUND:
        with suppress(OperatingError):  # Without this read, the refusal stands as it is.
            outcome = reword_not_found(call, (await call.read()).machine, operation.resource, outcome)
    return expect_outcome(outcome, ResourceChanged)
