"""Guesses which programs a command line starts, looking through wrappers such as `env` and `sh -c`.

The result is used only for warnings.
"""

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
"""Programs whose purpose is to start another program."""
TAKE_AN_OPERAND = frozenset({"su", "gosu", "su-exec", "flock"})
"""The wrappers that take a user or a file as an argument before the program."""
FLAGS_WITH_A_NAME = frozenset({"-u", "--user", "--unset", "-g", "--group", "-C", "--chdir", "-s", "--signal"})
"""The flags of wrappers whose value is the next word, which must not be mistaken for the program."""
SEPARATORS = ";&|()`\n"
_SETTING = re.compile(r"-|\d|\w+=")
"""Matches a flag, a number or a variable assignment, which is a wrapper's argument and not the program."""
_SCRIPT_FLAG = re.compile(r"-[a-z]*c")


def find_programs(words: Sequence[str]) -> Iterator[str]:
    """Yield the base name of each program that the command line starts."""
    words_to_skip = 0
    for position, word in enumerate(words):
        name = PurePosixPath(word).name
        if _SETTING.match(word):
            if word in FLAGS_WITH_A_NAME:
                words_to_skip += 1
        elif words_to_skip:
            words_to_skip -= 1
        elif name in SHELLS or (name in {"su", "runuser", "flock"} and "-c" in words[position:]):
            yield from _find_shell_programs(words[position + 1 :])
            return
        elif name in WRAPPERS or word in SHELL_KEYWORDS:
            if name in TAKE_AN_OPERAND:
                words_to_skip += 1
        else:
            yield name
            return


def _find_shell_programs(arguments: Sequence[str]) -> Iterator[str]:
    """Yield the programs that a shell starts for `-c SCRIPT NAME ARGUMENT...`. Script files are not read."""
    for position, flag in enumerate(arguments[:-1]):
        if _SCRIPT_FLAG.fullmatch(flag):
            script = arguments[position + 1]
            for command in _split_script(script):
                yield from find_programs(command)
            if "$@" in script:
                yield from find_programs(arguments[position + 3 :])
            return


def _split_script(script: str) -> list[list[str]]:
    """Split a shell script into simple commands. Parsing stops at an unclosed quote."""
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
