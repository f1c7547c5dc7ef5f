"""The limits that every handler's table may hold."""

from pathlib import Path

import pytest

from garbagetruck.cluster.config.tables import HANDLERS, parse_handler
from garbagetruck.cluster.config.values import InvalidValueError
from garbagetruck.cluster.handlers.settings import Rate
from tests.support.configuration import MINIMAL, load, problems

ALL = 'slots = 4\nrate = "30/m"\nburst = 7\nattempt_timeout = "10s"\nattempts = 3\nembargo = "1h"\n'


def test_limits_are_read_but_not_passed_to_handler(tmp_path: Path) -> None:
    settings = load(tmp_path, MINIMAL + f'[handlers.file]\n{ALL}roots = ["/srv"]\n').settings
    handler = settings.handlers["file"]
    assert (handler.slots_max, handler.attempt_timeout_ms, handler.attempts_max) == (4, 10_000, 3)
    assert (handler.rate, handler.embargo_ms) == (Rate(30, 60_000, 7), 3_600_000)
    assert handler.options_with_secrets() == {"roots": ["/srv"]}


@pytest.mark.parametrize(
    ("rate", "expected"),
    [
        ("20/s", Rate(20, 1_000, 20)),
        ("30/m", Rate(30, 60_000, 1)),
        ("600/m", Rate(600, 60_000, 10)),
        ("100/h", Rate(100, 3_600_000, 1)),
        ("1000000/s", Rate(1_000_000, 1_000, 100_000)),
    ],
)
def test_burst_defaults_to_one_second_of_rate(rate: str, expected: Rate) -> None:
    assert parse_handler("file", {"rate": rate}).rate == expected


def test_shown_handler_includes_all_limits(tmp_path: Path) -> None:
    handlers = load(tmp_path, MINIMAL + f"[handlers.file]\n{ALL}").settings.handlers
    shown = HANDLERS.show(handlers)
    assert shown == (
        '{ file = { kind = "file", slots = 4, rate = "30/m", burst = 7, attempt_timeout = "10s", attempts = 3, '
        'embargo = "1h" } }'
    )


@pytest.mark.parametrize("rate", ["0/s", "20", 20, "20/d", "-1/s", "1.5/s", "20 /s", "10000000/s", "", None, "٣/s"])
def test_malformed_rate_is_refused_with_example(rate: object) -> None:
    with pytest.raises(InvalidValueError) as caught:
        parse_handler("file", {"rate": rate})
    assert '"20/s"' in caught.value.remedy
    assert caught.value.at == ".file.rate"


@pytest.mark.parametrize(
    ("line", "key", "told"),
    [
        ("slots = 0", "slots", ""),
        ('embargo = "9999h"', "embargo", "out of bounds"),
        ("attempts = 0", "attempts", ""),
        ("attempts = 1001", "attempts", ""),
        ('attempt_timeout = "25h"', "attempt_timeout", "out of bounds"),
        ("burst = 5", "burst", "set `rate` too"),
        ('rate = "1/s"\nburst = 0', "burst", ""),
        ('rate = "fast"', "rate", "is not a rate"),
    ],
)
def test_a_limit_out_of_bounds_is_reported_by_its_key(tmp_path: Path, line: str, key: str, told: str) -> None:
    found = problems(tmp_path, MINIMAL + f"[handlers.file]\n{line}\n")
    assert told in found[f"handlers.file.{key}"]
