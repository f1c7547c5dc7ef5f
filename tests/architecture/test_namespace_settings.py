"""What cannot follow from the declaration of a namespace's settings agrees with it. A failure says what to add."""

import re
from dataclasses import fields
from operator import attrgetter
from typing import get_type_hints

import pytest
from google.protobuf.descriptor import FieldDescriptor

from garbagetruck import client
from garbagetruck.base.namespace_settings import APPENDED_SETTINGS, SECTIONS, SETTINGS, Unit
from garbagetruck.cluster.machine.namespaces import DEFAULT_CLEANUP
from garbagetruck.cluster.machine.records import Namespace, forms
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import SetNamespace
from garbagetruck.v1 import namespace_pb2
from tests.architecture.checkout import ROOT

TABLE = "garbagetruck/base/namespace_settings.py"
RECORDS = "cluster/machine/records"
PYTHON_TYPES = {Unit.COUNT: int, Unit.MILLISECONDS: int, Unit.SHARE: float, Unit.SWITCH: bool}
PROTO_TYPES = {int: "int64", float: "double", bool: "bool"}

every_setting = pytest.mark.parametrize("setting", SETTINGS, ids=attrgetter("name"))
every_appended_setting = pytest.mark.parametrize("setting", APPENDED_SETTINGS, ids=attrgetter("name"))


def api_message(section):
    return namespace_pb2.Namespace.DESCRIPTOR.fields_by_name[section].message_type


def client_record(section):
    return get_type_hints(client.Namespace)[section]


@every_setting
def test_a_new_namespace_stores_the_default(setting):
    namespace = Namespace("new", cleanup=DEFAULT_CLEANUP)
    kind = PYTHON_TYPES[setting.unit].__name__ + (" | None" if setting.default is None else "")
    if setting.stored_as:
        stored = getattr(namespace, setting.stored_as, "missing")
        remedy = f"append `{setting.stored_as}: {kind} = {setting.default}` to Namespace in {RECORDS}/namespaces.py"
    else:
        stored = getattr(getattr(namespace, setting.section), setting.field, "missing")
        remedy = f"a stored section cannot change; give a new setting `stored_as` in {TABLE}"
    assert stored == setting.default, remedy


@every_appended_setting
def test_the_operation_carries_the_setting(setting):
    kind = PYTHON_TYPES[setting.unit]
    assert get_type_hints(SetNamespace).get(setting.stored_as) == kind | None, (
        f"append `{setting.stored_as}: {kind.__name__} | None = None` to SetNamespace in {RECORDS}/operations.py"
    )


@every_appended_setting
def test_a_form_writes_the_setting(setting):
    carrying = [each for each in forms.FORMS if each.kind is SetNamespace]
    assert any(setting.stored_as in each.array.__struct_fields__ for each in carrying), (
        f'add `Form(NEW_TAG, {LEVEL_NEWEST}, op.SetNamespace, "{setting.stored_as}")` after the others in {RECORDS}/forms.py'
    )


@every_setting
def test_the_api_has_the_setting(setting):
    message = api_message(setting.section)
    kind = PROTO_TYPES[PYTHON_TYPES[setting.unit]]
    remedy = (
        f"add `optional {kind} {setting.field}` to {message.name} in proto/garbagetruck/v1/namespace.proto;"
        " then run `make proto`, and `npm ci && npm run generate` in client/node"
    )
    field = message.fields_by_name.get(setting.field)
    assert field is not None, remedy
    assert (field.type, field.has_presence) == (getattr(FieldDescriptor, f"TYPE_{kind.upper()}"), True), remedy


@every_setting
def test_the_python_client_has_the_setting(setting):
    record = client_record(setting.section)
    kind = PYTHON_TYPES[setting.unit]
    assert get_type_hints(record).get(setting.field) == kind | None, (
        f"add `{setting.field}: {kind.__name__} | None = None` to {record.__name__} in client/records/overview.py"
    )


@every_setting
def test_the_node_js_client_has_the_setting(setting):
    record = (ROOT / "client/node/records.d.ts").read_text().partition("interface NamespaceRecord")[2]
    section = record.partition(f" {setting.section}: {{")[2].partition("}")[0]
    name = re.sub(r"_(.)", lambda found: found[1].upper(), setting.field)
    assert f" {name}: " in section, f"add `{name}` to NamespaceRecord.{setting.section} in client/node/records.d.ts"


@pytest.mark.parametrize("section", SECTIONS)
def test_every_field_of_a_section_is_declared(section):
    spelled_out = {
        *getattr(Namespace("any"), section).__struct_fields__,
        *api_message(section).fields_by_name,
        *(each.name for each in fields(client_record(section))),
    }
    declared = {each.field for each in SETTINGS if each.section == section}
    assert spelled_out - declared == set(), f"declare these in {TABLE}"


def test_every_appended_field_of_the_operation_is_declared():
    names = SetNamespace.__struct_fields__
    appended = set(names[names.index("given") + 1 :])
    assert appended - {each.stored_as for each in SETTINGS} == set(), f"declare these in {TABLE}"


def test_the_sections_are_in_their_stored_order():
    assert tuple(each for each in SetNamespace.__struct_fields__ if each in SECTIONS) == SECTIONS
