"""A malformed message is refused with the name of the broken field."""

import pytest
from google.protobuf.message_factory import GetMessageClass
from hypothesis import given
from hypothesis import strategies as st

from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import COUNTED_BYTES_MIN, ITEMS_MAX, SEARCHED_FIELDS_MAX, build_parser
from garbagetruck.v1 import cleanup_spec_pb2, lease_pb2, resource_pb2
from tests.unit.api import floods
from tests.unit.api.callers import grant
from tests.unit.api.stand import closed, stand

ITEM = lease_pb2.AcquireItem(
    resource="r",
    holder="h",
    ttl_ms=70_000,
    cleanup=cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": "a"}),
    labels={"k": "v"},
)
BATCH = lease_pb2.BatchAcquireRequest(namespace="n", request_id="q", items=[ITEM, ITEM])
READ = build_parser(lease_pb2.BatchAcquireRequest)


def refused(raw: bytes) -> CallError | None:
    error = None
    try:
        READ(raw)
    except CallError as raised:
        error = raised
    if error is not None:
        assert error.answer.reason == "INVALID_ARGUMENT"
        assert error.message.startswith(error.field)
    return error


def test_truncated_message_error_names_field() -> None:
    raw = BATCH.SerializeToString()
    cut = {error.field for end in range(len(raw)) if (error := refused(raw[:end])) is not None}
    assert cut == {"namespace", "request_id", "items[0]", "items[1]"}


@pytest.mark.parametrize(
    ("item", "field", "problem"),
    [
        (b"\x0a\x09r", "items[0].resource", "is truncated: it should be 9 bytes long, but only 1 are left"),
        (b"\x18\xff", "items[0].ttl_ms", "ends in the middle of a number"),
        (b"\x2a\x03\x0a\x09f", "items[0].cleanup.handler", "is truncated: it should be 9 bytes long"),
        (b"\x2a\x04\x12\x02\x0a\x07", "items[0].cleanup.parameters", "is truncated: it should be 7 bytes long"),
        (b"\x0f", "items[0].resource", "has the unsupported protobuf wire type 7"),
        (b"\xfa\x01\x09", "items[0].field 31", "is truncated: it should be 9 bytes long"),
        (b"\x00", "items[0]", "no field begins at byte 0"),
    ],
)
def test_malformed_item_error_names_its_path(item: bytes, field: str, problem: str) -> None:
    number = lease_pb2.BatchAcquireRequest.DESCRIPTOR.fields_by_name["items"].number
    error = refused(bytes([number << 3 | 2, len(item)]) + item)
    assert error is not None
    assert (error.field, problem in error.message) == (field, True), error.message


def test_long_message_skips_search_for_bad_field() -> None:
    error = refused(b"\x08\x01" * SEARCHED_FIELDS_MAX + b"\x0a\x09r")
    assert error is not None
    assert (error.field, "do not parse" in error.message) == ("", True)


@given(st.binary(max_size=64))
def test_random_bytes_are_parsed_or_refused(raw: bytes) -> None:
    refused(raw)


@given(st.data())
def test_mutated_message_is_parsed_or_refused(data: st.DataObject) -> None:
    raw = bytearray(BATCH.SerializeToString())
    for _ in range(data.draw(st.integers(1, 4))):
        raw[data.draw(st.integers(0, len(raw) - 1))] = data.draw(st.integers(0, 255))
    refused(bytes(raw))


def test_error_outside_fields_names_no_field() -> None:
    read = build_parser(resource_pb2.HoldRequest)
    with pytest.raises(CallError) as told:
        read(b"\xff")
    assert told.value.field == ""
    assert told.value.message == (
        "the request is not a garbagetruck.v1.HoldRequest: no field begins at byte 0; "
        "serialize the request with this API's generated code"
    )


@pytest.mark.parametrize("name", floods.FIELDS)
def test_long_list_is_refused_before_it_is_parsed(name):
    """Its last byte cannot be parsed. A list of enums is one field on the wire, and costs little to parse."""
    method, path = floods.FIELDS[name]
    padding = floods.delimited(1_000, bytes(COUNTED_BYTES_MIN))
    raw = padding + floods.flood(path, ITEMS_MAX + 1) + (b"" if path[-1].enum_type else b"\xff")
    with pytest.raises(CallError, match="items; at most") as caught:
        build_parser(GetMessageClass(method.input_type))(raw)
    assert caught.value.field.replace("[0]", "") == name.partition(":")[2]


async def test_list_length_is_checked_before_auth(tmp_path):
    async with stand(access=closed(tmp_path, grant("root", "admin"))) as api:
        for name, (method, path) in floods.FIELDS.items():
            for caller in ("", "root") if len(path) == 1 else ():
                with api.untouched():
                    told = await floods.send(api, method, floods.flood(path, ITEMS_MAX + 1), caller)
                assert told.message.startswith(f"{path[0].name}: has {ITEMS_MAX + 1} items"), name


def test_full_batch_of_large_items_is_read():
    item = lease_pb2.AcquireItem(resource="r" * 1_000, labels={f"k{at}": "v" * 40 for at in range(32)})
    batch = lease_pb2.BatchAcquireRequest(items=[item] * ITEMS_MAX)
    assert READ(batch.SerializeToString()) == batch
