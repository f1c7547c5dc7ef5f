"""The table of errors is complete, agrees with the published enum and page, and packs what it says."""

from collections.abc import Iterator

import grpc
import pytest
from google.rpc import error_details_pb2

from garbagetruck.cluster.api import errors
from garbagetruck.cluster.errors import (
    FeatureNotEnabled,
    MemoryLow,
    NoLeader,
    NotSealed,
    OperatingError,
    OutcomeUnknown,
    StorageAbsent,
    StorageLow,
    StorageRefused,
    TransferFailed,
)
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.v1 import error_pb2
from tests.unit.api.stand import bad_fields
from tools import generate_errors

PREFIX = "ERROR_REASON_"


def published() -> set[str]:
    return {name.removeprefix(PREFIX) for name in error_pb2.ErrorReason.keys()} - {"UNSPECIFIED"}  # noqa: SIM118


def operating_errors(root: type[OperatingError] = OperatingError) -> Iterator[type[OperatingError]]:
    yield root
    for child in root.__subclasses__():
        yield from operating_errors(child)


def answered() -> dict[str, set[grpc.StatusCode]]:
    """Every reason that a client can meet, with its codes."""
    answers: dict[str, set[grpc.StatusCode]] = {}
    rows = [*errors.REFUSALS.values(), *errors.OPERATING_ERRORS.values(), errors.OUTCOME_UNKNOWN_REPEATABLE]
    rows.extend(errors.ErrorCode(code, reason) for reason, code in errors.API_ERRORS.items())
    for code, reason in rows:
        answers.setdefault(reason, set()).add(code)
    return answers


def test_every_refusal_maps_to_status() -> None:
    assert set(errors.REFUSALS) == set(Reason)


def test_every_operating_error_maps_to_status() -> None:
    ours = {kind for kind in operating_errors() if kind.__module__ == OperatingError.__module__}
    assert set(errors.OPERATING_ERRORS) == ours


def test_returned_reasons_match_published_enum() -> None:
    assert set(answered()) == published()


def test_only_outcome_unknown_has_two_codes() -> None:
    several = {reason: codes for reason, codes in answered().items() if len(codes) > 1}
    assert several == {"OUTCOME_UNKNOWN": {grpc.StatusCode.UNKNOWN, grpc.StatusCode.UNAVAILABLE}}


def test_generated_page_lists_every_reason() -> None:
    page = generate_errors.TARGET.read_text(encoding="utf-8")
    assert page == generate_errors.render(), "run: make proto"
    sections = dict(section.split("\n", 1) for section in page.split("\n### ")[1:])
    for reason, codes in answered().items():
        assert {code for code, rows in sections.items() if f"\n| `{reason}` |" in rows} == {each.name for each in codes}


LASTING = (OperatingError, StorageLow, MemoryLow, TransferFailed, FeatureNotEnabled, StorageAbsent, StorageRefused)
"""What repeating soon does not help against."""


@pytest.mark.parametrize("kind", [kind for kind in operating_errors() if kind not in LASTING])
def test_unavailable_error_carries_retry_info(kind: type[OperatingError]) -> None:
    told = errors.from_operating_error(kind("no", leader="127.0.0.1:7101"), repeatable=True)
    assert told.answer.code is grpc.StatusCode.UNAVAILABLE
    retry = error_details_pb2.RetryInfo()
    assert any(detail.Unpack(retry) for detail in told.status().details)
    assert retry.retry_delay.ToMilliseconds() == kind.retry_after_ms > 0
    assert told.leader() == "127.0.0.1:7101"


def test_i11_outcome_is_unknown_unless_retry_is_safe() -> None:
    safe = errors.from_operating_error(OutcomeUnknown("?"), repeatable=True)
    unsafe = errors.from_operating_error(OutcomeUnknown("?"), repeatable=False)
    assert safe.answer == (grpc.StatusCode.UNAVAILABLE, "OUTCOME_UNKNOWN")
    assert unsafe.answer == (grpc.StatusCode.UNKNOWN, "OUTCOME_UNKNOWN")
    assert not any(detail.Is(error_details_pb2.RetryInfo.DESCRIPTOR) for detail in unsafe.status().details)
    assert errors.from_operating_error(NotSealed("late"), repeatable=False).answer.code is grpc.StatusCode.UNAVAILABLE


def test_operating_error_subclass_maps_like_parent() -> None:
    class NoLeaderYet(NoLeader):
        pass

    assert errors.from_operating_error(NoLeaderYet("wait")).answer.reason == "NO_LEADER"
    # So that the table's own completeness is judged by what the port declares.
    assert NoLeaderYet.__module__ != OperatingError.__module__


def test_longest_names_fit_metadata_limit() -> None:
    long = "€" * 4_000
    told = errors.from_refusal(
        Refused(
            Reason.TARGET_IN_USE, long, "cleanup", 1, (("target", long), ("owner", long), ("owner_namespace", long))
        )
    )
    status = told.status()
    size = len(status.SerializeToString()) * 4 / 3 + len(status.message.encode()) * 3
    assert size < 7_000
    assert status.message.endswith("€…")
    assert len(status.message.encode()) <= errors.TEXT_BYTES_MAX


def test_refusal_with_field_adds_bad_request_detail() -> None:
    told = errors.from_refusal(Refused(Reason.LEASE_NOT_FOUND, "no lease", "lease_id"))
    assert bad_fields(told.status()) == ["lease_id"]
    plain = errors.from_refusal(Refused(Reason.QUOTA_EXCEEDED, "too many"))
    assert bad_fields(plain.status()) == []
