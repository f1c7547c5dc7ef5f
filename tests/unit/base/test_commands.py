"""A command's words come out of a real shell, and out of a field of the API, as they went in."""

import pytest

from garbagetruck.base.commands import decode_words, encode_words, format_inline, format_words
from garbagetruck.base.printing import truncate_message
from garbagetruck.cluster.cleanup.reports import make_failure_permanent
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ReportCleanup
from tests.support.shells import HOSTILE_NAMES, paste, random_names

UNPRINTABLE = ["new\nline \\ ' \u202e", "\x1b[2J", "-\t", "not UTF-8: \udc81\udcff", "\x01" + "7"]


@pytest.mark.parametrize("shell", ["bash", "sh"])
def test_shell_finds_the_same_words(shell, seed, tmp_path):
    commands = [["show", each, f"--flag={each}"] for each in [*HOSTILE_NAMES, *UNPRINTABLE, *random_names(seed, 100)]]
    lines = [format_words(each) for each in commands]
    assert [each for each in lines if "`" in each or not each.isprintable()] == []
    assert paste(lines, tmp_path, ["show"], shell) == commands


def test_word_keeps_its_last_line_break(tmp_path):
    assert paste([format_words(["show", "-a\n"])], tmp_path, ["show"]) == [["show", "-a\n"]]


def test_field_has_the_same_words(seed):
    words = ("resource", "get", *HOSTILE_NAMES, *UNPRINTABLE, *random_names(seed, 100))
    assert decode_words(encode_words(words)) == words
    assert decode_words(encode_words(("garbagetruck", *words))) == words


@pytest.mark.parametrize("name", [*HOSTILE_NAMES, "a`b", "a `b"])
def test_truncated_message_has_no_part_of_a_command(name):
    command = format_inline("chmod", "g+rwx", f"/srv/{name}/folder")
    message = f"cannot delete {name}, so run {command}; then retry"
    for length in range(len(message)):
        start = truncate_message(message, length)
        assert command in start or "`chmod" not in start


def test_last_attempt_leaves_out_a_command_that_no_longer_fits():
    error = f"denied, so run {format_inline('chmod', 'g+rwx', '/a' * 235)}"
    report = make_failure_permanent(ReportCleanup("default", "r", 1, ReportResult.FAILED, error), 1)
    assert report.error == "denied, so run … (the last of 1 attempts that this handler is given)"
