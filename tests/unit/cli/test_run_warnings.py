"""`run` warns of Java, which ignores TMPDIR."""

import shlex
from pathlib import Path

import pytest

from garbagetruck.cli.processes.run_warnings import Warnings

OPTION = "-Djava.io.tmpdir=/scratch"


def warnings_of(line, capsys, **variables):
    Warnings(Path("/scratch/gt0")).check_before_start(shlex.split(line), variables)
    return capsys.readouterr().err


@pytest.mark.parametrize(
    "line",
    [
        "java -jar app.jar",
        "/usr/lib/jvm/17/bin/java App",
        "'/opt/my jdk/bin/java' App",
        "env A=1 java App",
        "env -u A -i java App",
        "nice -n 5 timeout 1h java App",
        "sh -c 'exec java App'",
        "bash -euc 'cd /srv&&java App|tee log'",
        "sh -c '\"$JAVA_HOME/bin/java\" App'",
        "sh -c 'echo start\nLANG=C java App'",
        "sh -c 'if true; then java App; fi'",
        "sh -c 'exec \"$@\"' - java App",
        "gosu app java App",
        "sudo -u app java App",
        "su app -c 'exec java App'",
    ],
)
def test_java_is_warned_of(line, capsys):
    assert warnings_of(line, capsys, JAVA_TOOL_OPTIONS="-Xmx1g").count("Java ignores TMPDIR") == 1


@pytest.mark.parametrize(
    "line",
    [
        f"java {OPTION} App",
        f"env JAVA_TOOL_OPTIONS={OPTION} java App",
        "sh -c 'exec java -Djava.io.tmpdir=\"$TMPDIR\" App'",
        "ls src/main/java",
        "grep -r java .",
        "python build.py --language=java",
        "sh -c 'cd src/java && echo java'",
        "env LANGUAGE=/opt/java make",
        "timeout 5 ls src/java",
        "javascript",
        'sh -c "echo it\'s"',
    ],
)
def test_other_commands_are_not(line, capsys):
    assert warnings_of(line, capsys) == ""


@pytest.mark.parametrize("variable", ["JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS", "_JAVA_OPTIONS"])
def test_option_in_a_variable_counts(variable, capsys):
    assert warnings_of("java App", capsys, **{variable: f"-Xmx1g {OPTION}"}) == ""
