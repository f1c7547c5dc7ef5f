"""NamespaceService: lists, reads, sets and deletes namespaces."""

from typing import Any

import msgspec
from google.protobuf.message import Message
from msgspec.structs import asdict, replace

from garbagetruck.base.namespace_settings import APPENDED_SETTINGS, SECTIONS
from garbagetruck.cluster.api import errors, pages
from garbagetruck.cluster.api.call import Call, expect_outcome
from garbagetruck.cluster.gateway import ReadView
from garbagetruck.cluster.machine import refusals
from garbagetruck.cluster.machine.records import BrakeSettings, CleanupSettings, Namespace, NamespaceLimits, sentences
from garbagetruck.cluster.machine.records.operations import DeleteNamespace, SetNamespace
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.v1 import namespace_pb2


async def list_namespaces(
    call: Call, request: namespace_pb2.NamespaceServiceListRequest
) -> namespace_pb2.NamespaceServiceListResponse:
    size = pages.page_size(request.page_size)
    after = pages.parse_name_page_token(request, request.page_token)
    view = await call.read(request.consistency)
    rest = [
        each
        for each in view.machine.namespaces()
        if each.name > after and call.rights.effective_grant.covers_namespace(each.name)
    ]
    shown = rest[:size]
    return namespace_pb2.NamespaceServiceListResponse(
        namespaces=[_namespace_message(namespace, view) for namespace in shown],
        next_page_token=pages.next_page_token(request, shown[-1].name) if len(rest) > size else "",
    )


async def get_namespace(
    call: Call, request: namespace_pb2.NamespaceServiceGetRequest
) -> namespace_pb2.NamespaceServiceGetResponse:
    view = await call.read(request.consistency)
    namespace = view.machine.namespace(call.namespace)
    if namespace is None:
        raise errors.from_refusal(refusals.namespace_not_found(call.namespace))
    return namespace_pb2.NamespaceServiceGetResponse(namespace=_namespace_message(namespace, view))


async def set_namespace(
    call: Call, request: namespace_pb2.NamespaceServiceSetRequest
) -> namespace_pb2.NamespaceServiceSetResponse:
    if request.revision < 0:
        raise errors.invalid("revision", "is negative; it must be 0 (any) or the namespace's revision")
    operation = replace(build_set_operation(request, call.namespace, call.entered_ms), actor=call.resolve_actor_name())
    call.check(operation)
    outcome = expect_outcome((await call.commit((operation,)))[0], Acknowledged)
    return namespace_pb2.NamespaceServiceSetResponse(revision=outcome.revision)


async def delete_namespace(
    call: Call, request: namespace_pb2.NamespaceServiceDeleteRequest
) -> namespace_pb2.NamespaceServiceDeleteResponse:
    operation = DeleteNamespace(call.entered_ms, call.namespace, request.request_id, call.resolve_actor_name())
    call.check(operation)
    # `call.submit` would require the namespace to exist, which fails for a retry after a successful deletion.
    expect_outcome((await call.commit((operation,)))[0], Acknowledged)
    return namespace_pb2.NamespaceServiceDeleteResponse()


def _namespace_message(namespace: Namespace, view: ReadView) -> namespace_pb2.Namespace:
    machine = view.machine
    usage = machine.usage(namespace.name)
    settings = _read_settings(namespace)
    return namespace_pb2.Namespace(
        name=namespace.name,
        limits=namespace_pb2.NamespaceLimits(**settings["limits"]),
        cleanup=namespace_pb2.CleanupSettings(**settings["cleanup"]),
        pause=namespace_pb2.CleanupPause(
            paused=machine.cleanups_paused or namespace.paused,
            all_namespaces=machine.cleanups_paused,
            reason=machine.cleanups_pause_reason if machine.cleanups_paused else namespace.pause_reason,
        ),
        brake=namespace_pb2.Brake(**settings["brake"]),
        brake_state=namespace_pb2.BrakeState(
            engaged=namespace.brake_engaged,
            since_ms=namespace.brake_since_ms,
            missing_holders=usage.brake_missing_holders,
            holders=namespace.brake_known_holders if namespace.brake_engaged else usage.holders,
            reason=sentences.format_brake_reason(namespace.brake_reason),
        ),
        usage=namespace_pb2.NamespaceUsage(
            leases=usage.leases,
            sessions=usage.sessions,
            resources=usage.resources,
            holders=usage.holders,
            orphaned=usage.orphaned,
            due=usage.due,
            claimed=usage.claimed,
            dead_letters=usage.dead_letters,
            keeps=usage.keeps,
        ),
        revision=namespace.revision,
    )


def _read_settings(namespace: Namespace) -> dict[str, dict[str, Any]]:
    """Return a namespace's settings by section and field."""
    settings = {section: asdict(getattr(namespace, section)) for section in SECTIONS}
    for each in APPENDED_SETTINGS:
        settings[each.section][each.field] = getattr(namespace, each.stored_as)
    return settings


def build_set_operation(request: namespace_pb2.NamespaceServiceSetRequest, name: str, entered_ms: int) -> SetNamespace:
    """Build the `SetNamespace` operation that changes exactly the fields that are set in the request."""
    given: list[str] = []
    return SetNamespace(
        entered_ms=entered_ms,
        namespace=name,
        request_id=request.request_id,
        actor="",
        limits=_copy_set_fields(NamespaceLimits(), "limits", request.limits, given),
        cleanup=_copy_set_fields(CleanupSettings(), "cleanup", request.cleanup, given),
        brake=_copy_set_fields(BrakeSettings(), "brake", request.brake, given),
        revision=request.revision,
        given=tuple(given),
        **_read_appended_settings(request),
    )


def _read_appended_settings(request: namespace_pb2.NamespaceServiceSetRequest) -> dict[str, Any]:
    """Return the appended settings that the request sets, by their fields in `SetNamespace`."""
    values = {}
    for each in APPENDED_SETTINGS:
        section = getattr(request, each.section)
        if section.HasField(each.field):
            values[each.stored_as] = getattr(section, each.field)
    return values


def _copy_set_fields[R: msgspec.Struct](blank: R, section: str, message: Message, given: list[str]) -> R:
    """Return a copy of `blank` with the fields that are set in `message`, and append their names to `given`."""
    fields = [field.name for field, _ in message.ListFields() if field.name in blank.__struct_fields__]
    given += [f"{section}.{field}" for field in fields]
    return replace(blank, **{field: getattr(message, field) for field in fields})
