"""The scenario `survey`: its data is what it claims to be, and no wrong answer or failure becomes a figure."""

import json
import sys
from pathlib import Path

import pytest

from garbagetruck.cli.bench import rounds
from garbagetruck.cli.bench.load import BenchError
from garbagetruck.cli.bench.survey import programs, uploads
from garbagetruck.cli.bench.survey.timing import time_program
from garbagetruck.cli.exits import UsageError


def test_paths_are_unique_and_fit_a_file_field():
    paths = [uploads.make_path(each) for each in range(5_000)]
    assert len(set(paths)) == len(paths)
    assert max(map(len, paths)) <= 100
    assert 0.1 < sum(not each.isascii() for each in paths) / len(paths) < 0.15


def test_survey_must_find_exactly_the_orphans():
    survey = programs.survey("", Path(), 20)
    first, second, used = map(uploads.make_path, (0, 10, 1))
    survey.check(f"{second}\n{first}\n")
    for wrong in ("", first, f"{first}\n{used}", f"{first}\n{second}\n{used}"):
        with pytest.raises(BenchError, match="wrong answer"):
            survey.check(wrong)


@pytest.mark.parametrize("counts", [(89, 1, 10), (90, 0, 9), (90, 10, 0)])
def test_scan_must_count_right(counts):
    def report(*counts):
        return json.dumps({name: {"count": n} for name, n in zip(programs.SCAN_CLASSES, counts, strict=True)})

    scan = programs.scan("", Path(), 100)
    scan.check(report(90, 1, 9))
    with pytest.raises(BenchError, match="wrong answer"):
        scan.check(report(*counts))


def test_peak_is_the_programs_own(tmp_path):
    def measure(mib):
        return time_program("filler", [sys.executable, "-S", "-c", f"b'x' * ({mib} << 20)"], tmp_path, {}).peak_mib

    assert measure(20) - measure(0) > 10  # with this large process as their parent, both would have its peak


def test_failed_program_is_an_error_with_its_message(tmp_path):
    with pytest.raises(BenchError, match="exit code 1:\nno such table"):
        time_program("rival", [sys.executable, "-S", "-c", "raise SystemExit('no such table')"], tmp_path, {})


def test_missing_rival_is_named_before_anything_runs(monkeypatch):
    monkeypatch.setitem(sys.modules, "django_unused_media", None)
    with pytest.raises(UsageError, match="pip install django-unused-media"):
        rounds.select_scenarios(["survey"], "self", None)
