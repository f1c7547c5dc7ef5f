"""Guesses which programs a command line starts, also behind wrappers such as `env` and `sh -c`. It is for warnings."""

import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import PurePosixPath

SHELLS = frozenset({"sh", "bash", "dash", "ash", "ksh", "zsh"})
SHELL_KEYWORDS = frozenset({"if", "then", "elif", "else", "while", "until", "do", "!", "{", "exec", "time"})
WRAPPERS = frozenset(
    {"env", "nice", "ionice", "chrt", "taskset", "numactl", "nohup", "setsid", "stdbuf", "timeout", "xargs", "srun"}
    | {"sudo", "su", "runuser", "setpriv", "gosu", "su-exec", "flock", "tini", "dumb-init", "xvfb-run"}
)
"""Programs whose purpose is to start another."""
TAKE_AN_OPERAND = frozenset({"su", "gosu", "su-exec", "flock"})
"""Wrappers that take a user or a file before the program."""
FLAGS_WITH_A_NAME = frozenset({"-u", "--user", "--unset", "-g", "--group", "-C", "--chdir", "-s", "--signal"})
SEPARATORS = ";&|()`\n"
_SETTING = re.compile(r"-|\d|\w+=")
"""A flag, a number or an assignment, which a wrapper takes for itself."""
_SCRIPT_FLAG = re.compile(r"-[a-z]*c")


def programs_in(words: Sequence[str]) -> Iterator[str]:
    """Yield the names of the programs, without their folders."""
    skipped = 0
    for position, word in enumerate(words):
        name = PurePosixPath(word).name
        if _SETTING.match(word):
            skipped += word in FLAGS_WITH_A_NAME
        elif skipped:
            skipped -= 1
        elif name in SHELLS or (name in {"su", "runuser", "flock"} and "-c" in words[position:]):
            yield from _programs_of_shell(words[position + 1 :])
            return
        elif name in WRAPPERS or word in SHELL_KEYWORDS:
            skipped += name in TAKE_AN_OPERAND
        else:
            yield name
            return


def _programs_of_shell(arguments: Sequence[str]) -> Iterator[str]:
    """Yield the programs of `-c SCRIPT NAME ARGUMENT...`. A script in a file is not read."""
    for position, flag in enumerate(arguments[:-1]):
        if _SCRIPT_FLAG.fullmatch(flag):
            script = arguments[position + 1]
            for command in _commands_of(script):
                yield from programs_in(command)
            if "$@" in script:
                yield from programs_in(arguments[position + 3 :])
            return


def _commands_of(script: str) -> list[list[str]]:
    """Split a shell's script into simple commands, as far as it can be read."""
    lexer = shlex.shlex(script, posix=True, punctuation_chars=SEPARATORS)
    lexer.whitespace = " \t"
    lexer.whitespace_split = True
    lexer.commenters = ""
    commands: list[list[str]] = [[]]
    with suppress(ValueError):  # a quote is not closed
        for word in lexer:
            if word.strip(SEPARATORS):
                commands[-1].append(word)
            else:
                commands.append([])
    return commands
