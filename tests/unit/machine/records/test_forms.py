"""Each operation has one type, and is written in the oldest form that carries it."""

from typing import get_args

import msgspec
import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import codec, features, forms
from garbagetruck.cluster.machine.records.operations import Batch, Caller, Operation, OperatorVerdict
from tests.support.machine_driver import MachineDriver, file

LOG = MachineDriver().begin()
ACQUIRE = LOG.acquiring(cleanup=file("a"))
RETRY = replace(LOG.settling(OperatorVerdict.RETRY), reason="")


def test_no_tag_is_used_twice():
    assert len({each.tag for each in forms.FORMS}) == len(forms.FORMS)


@pytest.mark.parametrize("kind", get_args(Operation), ids=lambda each: each.__name__)
def test_every_field_of_an_operation_has_a_form(kind):
    own = [each for each in forms.FORMS if each.kind is kind]
    assert own, f"{kind.__name__} needs a line in forms.FORMS"
    assert [each.level for each in own] == sorted(each.level for each in own), "the oldest form comes first"
    for field in msgspec.structs.fields(kind):
        written = any(each.omitted.get(field.name, object()) != field.default for each in own)
        assert written, f"no wire format can represent {field.name}: add a form with a new tag to forms.FORMS"


@pytest.mark.parametrize(
    ("operation", "tag", "level"),
    [
        (ACQUIRE, 10, 1),
        (replace(ACQUIRE, renewed=True), 14, 7),
        (replace(ACQUIRE, caller=Caller("web")), 14, 7),
        (LOG.releasing("a", keep=True), 12, 1),
        (LOG.revoking("a"), 15, 7),
        (RETRY, 46, 5),
        (forms.to_short_verdict_form(RETRY), 42, 1),
        (forms.to_short_verdict_form(replace(RETRY, reason="mended")), 46, 5),
        (forms.to_short_verdict_form(LOG.settling(OperatorVerdict.DISCARD)), 43, 1),
        (forms.to_short_verdict_form(LOG.settling(OperatorVerdict.DISCARD, generation=3)), 46, 7),
        (forms.to_short_verdict_form(replace(RETRY, target="file:/b")), 84, 7),
    ],
)
def test_operation_uses_oldest_sufficient_form(operation, tag, level):
    written = codec.encode_operations([operation])
    assert (msgspec.msgpack.decode(written)[0][0], features.required_feature_level(operation)) == (tag, level)
    assert codec.decode_operations(written) == (operation,)
    assert len(written) <= codec.encoded_size_bytes_max([operation])
    batch = codec.encode_batch(Batch(0, 1, 0, "n1", 1, (ACQUIRE, operation)), lowest_format=True)
    assert codec.decode_batch(batch).format == level


def test_no_form_outgrows_the_size_that_the_queue_counts():
    for form in forms.FORMS:
        assert len(msgspec.msgpack.encode(form.tag)) <= codec.TAG_BYTES_MAX - 2
        assert not form.kind.__struct_config__.omit_defaults


def test_form_rejects_field_of_later_form():
    [written] = msgspec.msgpack.decode(codec.encode_operations([ACQUIRE]))
    with pytest.raises(codec.Unreadable):
        codec.decode_operations(msgspec.msgpack.encode([[*written, True]]))


def test_field_without_form_fails_encoding():
    with pytest.raises(AssertionError, match="no wire format can represent"):
        codec.encode_operations([replace(LOG.releasing("a"), actor="ann")])
