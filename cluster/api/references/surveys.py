"""Converts the last complete survey of a place to the API's message. That has numbers, and no name of a file."""

from garbagetruck.base.references import GROUPS, Standing, Summary
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.v1 import cleanup_pb2


def build_survey_message(summary: Summary, machine: Machine, clock_ms: int) -> cleanup_pb2.PlaceSurvey:
    def count(*standings: Standing) -> cleanup_pb2.FileCount:
        amount = summary.add_up(*standings)
        return cleanup_pb2.FileCount(files=amount.files, size_bytes=amount.size_bytes)

    return cleanup_pb2.PlaceSurvey(
        ended_wall_ms=machine.time_of_day(summary.ended_ms),
        age_ms=max(0, clock_ms - summary.ended_ms),
        took_ms=summary.took_ms,
        held=count(*GROUPS["held"]),
        waiting=count(*GROUPS["waiting"]),
        never_named=count(*GROUPS["never_named"]),
        deleted=count(Standing.GONE, Standing.WANTED_BACK),
        standings={each.name.lower(): count(each) for each in summary.amounts},
        missing=summary.missing,
        skipped=summary.skipped,
        mentioning=summary.mentioning,
        next_going_in_ms=max(0, summary.going[0][0] - clock_ms) if summary.going else None,
    )
