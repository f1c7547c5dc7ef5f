"""The table of errors is complete, and details survive the wire."""

import pickle

import grpc
import pytest
from google.rpc import status_pb2

import garbagetruck
from garbagetruck.client import errors
from garbagetruck.client.connection.failures import error_from_status
from garbagetruck.v1 import error_pb2
from tests.unit.client.fake_cluster import refusal

REASONS = [name.removeprefix("ERROR_REASON_") for name in error_pb2.ErrorReason.keys()[1:]]


def test_every_status_has_a_class() -> None:
    assert set(errors.BY_CODE) == {code.name for code in grpc.StatusCode} - {"OK"}


@pytest.mark.parametrize("reason", REASONS)
def test_a_reason_becomes_its_class_and_keeps_its_name(reason: str) -> None:
    error = error_from_status(refusal(grpc.StatusCode.FAILED_PRECONDITION, reason, metadata={"state": "claimed"}))
    assert type(error) is errors.BY_REASON[reason]
    assert error.reason == reason
    assert error.metadata == {"state": "claimed"}
    assert error.message == f"because of {reason}"


def test_own_error_has_the_reason_of_its_class_if_that_has_only_one():
    kinds = (errors.EventsLost, errors.FeatureNotBuilt, errors.OutcomeUnknown, errors.Unavailable, errors.LeaseLost)
    assert [kind("", reason="").reason for kind in kinds] == [
        "EVENT_INDEX_TOO_OLD",
        "FEATURE_NOT_BUILT",
        "OUTCOME_UNKNOWN",
        "",
        "",
    ]
    assert errors.invalid("ttl", "is bad").reason == "INVALID_ARGUMENT"
    assert error_from_status(status_pb2.Status(code=7)).reason == ""  # a proxy's refusal is no node's


def test_advice_is_an_attribute():
    advising = refusal(grpc.StatusCode.NOT_FOUND, "NAMESPACE_NOT_FOUND", metadata={"advice": "namespace set"})
    assert error_from_status(advising).advice == "namespace set"
    assert error_from_status(refusal(grpc.StatusCode.NOT_FOUND, "NAMESPACE_NOT_FOUND")).advice == ""


def test_retry_info_becomes_seconds() -> None:
    status = refusal(grpc.StatusCode.FAILED_PRECONDITION, "RESOURCE_BEING_CLEANED", retry_after_ms=1_500)
    assert error_from_status(status).retry_after_s == 1.5


def test_no_retry_info_is_none_and_not_zero() -> None:
    assert (
        error_from_status(refusal(grpc.StatusCode.FAILED_PRECONDITION, "RESOURCE_BEING_CLEANED")).retry_after_s is None
    )


def test_bad_request_names_the_fields() -> None:
    status = refusal(grpc.StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT", fields={"ttl_ms": "must be above 0"})
    assert error_from_status(status).violations == (errors.FieldViolation("ttl_ms", "must be above 0"),)


def test_unknown_reason_falls_back_to_status_code() -> None:
    assert type(error_from_status(refusal(grpc.StatusCode.NOT_FOUND, "SHINY_NOT_FOUND"))) is errors.NotFound


def test_foreign_error_domain_is_ignored() -> None:
    status = refusal(grpc.StatusCode.UNKNOWN, "NO_LEADER")
    status.details[0].value = status.details[0].value.replace(b"garbagetruck", b"someoneelses")
    assert type(error_from_status(status)) is errors.OutcomeUnknown


def test_unreadable_details_are_ignored() -> None:
    status = refusal(grpc.StatusCode.NOT_FOUND, "LEASE_NOT_FOUND")
    status.details[0].value = b"\xff\xff\xff"
    assert type(error_from_status(status)) is errors.NotFound


def test_invalid_status_code_is_unknown_outcome() -> None:
    assert type(error_from_status(status_pb2.Status(code=99))) is errors.OutcomeUnknown


def test_error_categories_are_disjoint() -> None:
    for kind in errors.BY_REASON.values():
        kinds = [issubclass(kind, root) for root in (errors.Refused, errors.Unavailable, errors.OutcomeUnknown)]
        assert sum(kinds) == 1 or kind is errors.ServerFault


@pytest.mark.parametrize(
    "kind",
    [
        garbagetruck.Unavailable,
        garbagetruck.DeadlineExceeded,
        garbagetruck.LeaseLost,
        errors.LeasedByOtherTenant,
        errors.Unanswered,
    ],
)
def test_error_survives_pickling(kind):
    copy = pickle.loads(pickle.dumps(kind("no leader", reason="NO_LEADER")))
    assert (type(copy), copy.message, copy.reason, copy.metadata) == (kind, "no leader", "NO_LEADER", {})
