"""What the cluster notes of the surveys of a place, and what follows from later ones for an orphan (I19)."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import Cause, EventType, ReportResult, Resource, ResourceState
from garbagetruck.cluster.machine.records.endings import End
from garbagetruck.cluster.machine.records.operations import (
    ApproveSurvey,
    EndPostponement,
    NoteReturn,
    NoteRival,
    NoteSurvey,
    OperatorVerdict,
    OverruleRival,
    SetSurveyKey,
    SettleCleanup,
    WithdrawOrphan,
)
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Reason
from tests.support import integrity
from tests.support.machine_driver import accepted, file, refused
from tests.support.restores import restore
from tests.unit.machine.photos import (
    GRACE_MS,
    PHOTO,
    WITH_GRACE,
    acquire,
    history,
    is_tracked,
    orphan,
    ready,
    with_place,
)

PLACE = "file:/photos"


@pytest.fixture
def log():
    log = with_place(cleanup=WITH_GRACE)
    yield log
    assert integrity.restored(log.machine).digest() == log.machine.digest()


def noting(previous, serial, missing=0):
    return NoteSurvey(PLACE, "file", previous, serial, missing, serial)


def known(log):
    return log.machine.surveys_of(PLACE)


def withdrawing(log):
    return WithdrawOrphan("default", PHOTO, log.resource(PHOTO).generation, "a row has come")


def test_the_first_key_stays(log):
    log.one(SetSurveyKey("aa"))
    log.one(SetSurveyKey("bb"))
    assert log.machine.survey_key() == b"\xaa"


def test_survey_counts_only_if_it_goes_on_from_the_last_one(log):
    accepted(log.one(noting("", "a")), Acknowledged)
    refused(log.one(noting("", "b")), Reason.STORES_DIFFER)
    accepted(log.one(noting("a", "c")), Acknowledged)
    assert (known(log).serial, known(log).summary) == ("c", "c")


def test_i16_survey_has_the_store_of_its_place_recorded(log):
    assert "media" not in integrity.state_of(log.machine).stores
    log.one(replace(noting("", "a"), handler="media"))
    assert "media" in integrity.state_of(log.machine).stores


def test_only_the_first_survey_and_an_approval_say_how_many_files_may_be_missing(log):
    log.one(noting("", "a", missing=3))
    log.one(noting("a", "b", missing=50))
    assert known(log).missing_approved == 3
    log.one(ApproveSurvey(log.at_ms, "", "ann", PLACE, 20, 50))
    log.one(ApproveSurvey(log.at_ms, "", "bob", PLACE, 10, 7))
    assert (known(log).approved_ms, known(log).missing_approved) == (20, 50)
    assert [each.holder for each in log.events(EventType.PLACE_APPROVED)] == ["ann"]


def test_rival_stops_surveys_until_that_very_one_is_overruled_for_one_survey(log):
    log.one(NoteRival(PLACE, "staging"))
    refused(log.one(noting("", "a")), Reason.STORES_DIFFER)
    refused(log.one(OverruleRival(log.at_ms, "", "ann", PLACE, "another")), Reason.STORES_DIFFER)
    log.one(OverruleRival(log.at_ms, "", "ann", PLACE, "staging"))
    assert (known(log).rival, known(log).overruled) == ("", "staging")
    accepted(log.one(noting("", "a")), Acknowledged)
    log.one(OverruleRival(log.at_ms, "", "ann", PLACE, "staging"))
    assert known(log).overruled == ""


def test_surveys_end_with_their_place(log):
    log.one(noting("", "a"))
    log.one(log.ending_place())
    operators = ApproveSurvey(log.at_ms, "", "ann", PLACE, 1, 0), OverruleRival(log.at_ms, "", "ann", PLACE, "staging")
    for each in (noting("a", "b"), NoteRival(PLACE, "staging"), *operators):
        refused(log.one(each), Reason.STORES_DIFFER)
    log.record_place()
    assert known(log).serial == ""


def test_restore_keeps_the_key_and_the_serial(log):
    log.one(SetSurveyKey("aa"))
    log.one(noting("", "a"))
    restore(log)
    machine = log.machine
    assert (machine.survey_key(), machine.surveys_of(PLACE).serial) == (b"\xaa", "a")


def test_withdrawn_orphan_is_forgotten_and_not_kept(log):
    log.one(log.dropping(PHOTO))
    applied = log.write(withdrawing(log))
    assert history(applied) == [(file(PHOTO).target, End.KEPT, Cause.REFERENCED)]
    assert not is_tracked(log)
    assert not log.machine.is_kept(file(PHOTO).target)


@pytest.mark.parametrize("change", ["leased", "released", "held", "erased", "due"])
def test_orphan_is_not_withdrawn_after_a_change(log, change):
    log.one(log.dropping(PHOTO))
    asked = withdrawing(log)
    changes = {
        "leased": lambda: acquire(log),
        "released": lambda: orphan(log),
        "held": lambda: log.one(log.holding(PHOTO)),
        "erased": lambda: log.erase(PHOTO),
        "due": lambda: log.advance(GRACE_MS + 1),
    }
    changes[change]()
    refused(log.one(asked), Reason.CLEANUP_NOT_DUE)
    assert is_tracked(log)


def test_only_a_postponement_is_ended_and_never_a_grace(log):
    orphan(log)
    asked = EndPostponement("default", PHOTO, log.resource(PHOTO).generation)
    refused(log.one(asked), Reason.CLEANUP_NOT_DUE)
    log.advance(GRACE_MS + 1)
    log.one(log.postponing(PHOTO, again_in_ms=60_000))
    assert (log.resource(PHOTO).state, ready(log)) == (ResourceState.DUE, set())
    refused(log.one(replace(asked, generation=1)), Reason.CLEANUP_NOT_DUE)
    accepted(log.one(asked), Acknowledged)
    log.advance(1)
    assert ready(log) == {PHOTO}


def test_history_tells_of_a_file_that_has_come_back(log):
    applied = log.write(NoteReturn("default", PHOTO, file(PHOTO), "a row has come"))
    assert history(applied) == [(file(PHOTO).target, End.KEPT, Cause.REFERENCED)]
    assert [each.resource for each in log.events(EventType.FILE_BROUGHT_BACK)] == [PHOTO]


@pytest.mark.parametrize(("path", "needs_another_attempt"), [(PHOTO, False), ("elsewhere/a.jpg", True)])
def test_cleanup_now_leaves_the_file_of_a_place_in_the_trash(log, path, needs_another_attempt):
    orphan(log, path)
    log.one(SettleCleanup(log.at_ms, "default", "", "ann", path, OperatorVerdict.NOW, "asked"))
    log.advance(1)
    log.one(replace(log.reporting(log.claim(path).token, ReportResult.DONE, path), trash_until_ms=1))
    assert isinstance(log.machine.resource("default", path), Resource) == needs_another_attempt
