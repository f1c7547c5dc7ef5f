"""Deliberate bugs, at least one for each of the rules 2 to 10. Each must be caught as a violation of its own rule."""

from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from garbagetruck.cluster.cleanup.references import gate, places, surveyor
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.rounds import judging, ownership, running, surprises, windows
from garbagetruck.survey.rounds.record import Record
from tests.simulation.places.faults import Faults
from tests.simulation.places.site import TARGET


class Mutant(NamedTuple):
    plant: object
    rule: int
    says: str
    """A part of the violation that must be the first."""
    faults: tuple


MUTANTS = {}


def mutant(rule, says, *faults):
    def register(plant):
        MUTANTS[f"rule-{rule}-{plant.__name__.replace('_', '-')}"] = Mutant(plant, rule, says, faults)
        return plant

    return register


def wrap(patch, owner, name, wrapper):
    """Replace a function by a wrapper, whose first argument is that function."""
    original = getattr(owner, name)
    patch.setattr(owner, name, lambda *arguments, **more: wrapper(original, *arguments, **more))


@mutant(2, "no row has named it")
def every_folder_is_unnamed(patch):
    patch.setattr(judging, "may_go_unnamed", lambda *_: True)


@mutant(2, "no row has named it")
def evidence_outlives_its_file(patch):
    def keep_evidence(carry_over, self, number, file, earlier):
        entry = carry_over(self, number, file, earlier)
        return entry._replace(source=earlier.source, claim=earlier.claim) if earlier else entry

    wrap(patch, judging.Judging, "_carry_over", keep_evidence)


@mutant(3, "a page has mentioned it")
def a_search_finds_nothing(patch):
    wrap(patch, running, "search_database", lambda search, *arguments: search(*arguments) and {})


@mutant(4, "could not be read", Faults.forbid_table)
def a_forbidden_table_looks_empty(patch):
    def ignore_error(function, *arguments):
        with suppress(SurveyError):
            return function(*arguments)
        return {}

    wrap(patch, running, "check_rights", ignore_error)
    wrap(patch, running, "search_database", ignore_error)


@mutant(5, "within its window")
def two_searches_end_the_window(patch):
    patch.setattr(windows.Windows, "_find_end_ms", lambda _, entry: entry.missed_ms)


@mutant(5, "another timeline", Faults.change_timeline)
def a_recovery_goes_unnoticed(patch):
    patch.setattr(running._Round, "_identify_situation", lambda _: 1)


@mutant(5, "the end of a pause", Faults.pause, Faults.pause, Faults.pause)
def a_pause_needs_no_survey(patch):
    patch.setattr(surveyor.Surveyor, "_describe_pauses", lambda *_: None)


@mutant(6, "nobody has approved", Faults.empty_table)
def no_number_of_files_surprises(patch):
    patch.setattr(surprises, "find_excess", lambda *_: set())


@mutant(6, "or names a newer file")
def the_application_never_moves(patch):
    patch.setattr(judging.Judging, "_is_confirmed", lambda *_: True)


@mutant(7, "it has left no copy")
def cleanup_now_skips_the_undo(patch):
    patch.setattr(gate.Gate, "is_in_place", lambda *_: False)


@mutant(7, "not the file that the last survey has listed")
def any_file_at_the_path_goes(patch):
    def decide_blindly(decide, self, claimed):
        path = dict(claimed.resource.cleanup.parameters)["key"]
        return decide(self, replace(claimed, sighted=self._surveyors.get(TARGET).find_sighted(path)))

    wrap(patch, gate.Gate, "decide", decide_blindly)


@mutant(8, "has not come back")
def no_copy_is_listed(patch):
    patch.setattr(running._Round, "_list_copies", lambda *_, **__: {})


@mutant(8, "may recur by chance")
def a_short_name_comes_back_unasked(patch):
    patch.setattr(surprises, "may_recur", lambda *_: False)


@mutant(9, "the record was exchanged", Faults.roll_record_back, Faults.roll_record_back)
def any_serial_will_do(patch):
    def trust_record(run, self):
        serial = Record.decode(self._store.read_record(), self._hashes).header.serial
        self._order = replace(self._order, serial=serial)
        return run(self)

    wrap(patch, running._Round, "run", trust_record)


@mutant(9, "another cluster", Faults.start_staging)
def the_mark_is_not_read(patch):
    patch.setattr(ownership, "require_no_rival", lambda *_: None)


@mutant(10, "the second database")
def only_the_first_database_counts(patch):
    def drop_second(build, self, place):
        plan = build(self, place)
        return replace(plan, declarations=plan.declarations[:1], databases=plan.databases[:1])

    wrap(patch, places.Places, "_build_plan", drop_second)


@mutant(10, "the second database", Faults.elect_leader_without_declaration)
def a_leader_needs_only_its_own_declarations(patch):
    patch.setattr(places, "_describe_problem_of_others", lambda *_: "")
    wrap(patch, places.Places, "_build_places", lambda build, self: [each for each in build(self) if each.declaration])
