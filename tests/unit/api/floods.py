"""Requests in which one repeated field or map has very many items, for every such field of the API."""

from functools import cache

import grpc

from garbagetruck.cluster.api.parsing import is_repeated
from tests.unit.api.callers import token
from tests.unit.api.stand import Told
from tests.unit.api.valid_requests import methods


def varint(number):
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


def delimited(number, content):
    return varint(number << 3 | 2) + varint(len(content)) + content


def is_map(field):
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def paths(descriptor):
    for field in descriptor.fields:
        if is_repeated(field):
            yield (field,)
        if field.message_type is not None and not is_map(field):
            yield from ((field, *inner) for inner in paths(field.message_type))


FIELDS = {
    f"{method.name}:{'.'.join(field.name for field in path)}": (method, path)
    for method in methods()
    for path in paths(method.input_type)
}


@cache
def items(field, count):
    if is_map(field):
        return b"".join(delimited(field.number, delimited(1, b"%x" % at)) for at in range(count))
    if field.enum_type is not None:
        return delimited(field.number, b"\x01" * count)
    return delimited(field.number, b"" if field.message_type else b"x") * count


def flood(path, count, tail=b""):
    raw = items(path[-1], count) + tail
    for field in reversed(path[:-1]):
        raw = delimited(field.number, raw)
    return raw


async def send(api, method, raw, name=""):
    """Returns the error, or None."""
    kind = "_".join("stream" if each else "unary" for each in (method.client_streaming, method.server_streaming))
    call = getattr(api.channel, kind)(f"/{method.containing_service.full_name}/{method.name}")(
        iter([raw]) if method.client_streaming else raw,
        metadata=[("authorization", f"Bearer {token(name)}")] if name else [],
        timeout=20,
    )
    try:
        await (call.read() if method.server_streaming else call)
    except grpc.aio.AioRpcError as error:
        return Told(error)
    finally:
        call.cancel()
    return None
