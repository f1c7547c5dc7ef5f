"""Writes the commands that messages advise, so that they work as printed.

A command carries the namespace, endpoints and credentials of the one that printed it, and is quoted for a shell.
Without a terminal, one that would ask carries --yes.
"""

import os
import re
import shlex
from collections.abc import Iterator

from garbagetruck.base import wording
from garbagetruck.cli.arguments.flags import CREDENTIALS, ENV_PREFIX, Invocation, can_ask

TO_ERASE = "`garbagetruck docs erasing` shows how to erase what was kept."
"""For a message about many resources."""
ERASING = "To erase what was kept, delete it yourself, or run `lease acquire --unkeep`."
"""For a message about one resource, which `completed` fills in."""
UNKNOWN_CLEANUP = "HANDLER:KEY=VALUE"
"""The cluster remembers a keep, but not the cleanup of what was kept."""
ASKING = (
    "resource forget",
    "resource unhold",
    "session close",
    "cleanup discard",
    "cleanup resume",
    "cleanup retry",
    "cleanup now",
    "cleanup close-breaker",
    "handler accept",
)
"""The advised commands that may ask first."""
NAMESPACED = ("lease", "session", "resource", "cleanup", "watch")
NEEDS_RESOURCE = (
    "lease acquire --unkeep",
    "resource forget",
    "cleanup retry",
    "cleanup discard",
    "cleanup history",
    "cleanup now",
)
"""These can be completed only in a message about one resource."""


def command_text(invocation: Invocation, words: str, *arguments: str) -> str:
    """`words`: the command and its flags, quoted already. `arguments`: the names that it acts on."""
    flags = " ".join(["garbagetruck", words, *_context(invocation, words)])
    dashes = ["--"] if any(each.startswith("-") for each in arguments) else []
    return " ".join([flags, *dashes, *map(quoted, arguments)])


def advised(invocation: Invocation, words: str, *arguments: str) -> str:
    """The same, for use within a sentence."""
    return f"`{command_text(invocation, words, *arguments)}`"


def completed(invocation: Invocation, text: str, *advice: str) -> str:
    """Complete the commands in a text of the cluster, which does not know how its reader reaches it.

    `advice`: the commands that came with the text as fields. One that the text does not name is added to it.
    """
    text += "".join(f"; see `{words}`" for words in advice if words and f"{words}`" not in text)
    if commands := "|".join(re.escape(words) for words in (*advice, *re.findall(wording.COMMAND, text)) if words):
        return re.sub(f"`(?:garbagetruck )?({commands})`", lambda found: _with_arguments(invocation, found[1]), text)
    return text


def completed_pipe(invocation: Invocation, pipe: str) -> str:
    """Complete each of our commands in a pipe that names no resource."""
    return re.sub(r"garbagetruck (.*?)(?= -- | \||;|$)", lambda found: command_text(invocation, found[1]), pipe)


def _with_arguments(invocation: Invocation, words: str) -> str:
    if words == "namespace set":
        return advised(invocation, words, invocation.namespace)
    if words not in NEEDS_RESOURCE:
        return advised(invocation, words)
    if not invocation.resource:
        return f"`{words}`"
    if words == "resource forget":
        words += " --reason 'given up'"
    elif words == "cleanup now":
        words += " --reason 'not in use'"
    elif words == "lease acquire --unkeep":
        words += " --ttl 1s" + "".join(f" --cleanup {quoted(each)}" for each in invocation.cleanups)
        if not invocation.cleanups:
            with_blank = advised(invocation, f"{words} --cleanup {UNKNOWN_CLEANUP}", invocation.resource)
            return f"{with_blank} (fill in the cleanup that it had)"
    return advised(invocation, words, invocation.resource)


def quoted(word: str) -> str:
    """Quote for a shell. What a terminal must not get is escaped within `$'…'`."""
    if word.isprintable():
        return shlex.quote(word)
    return "$'" + "".join(map(_escaped, word)) + "'"


def _escaped(character: str) -> str:
    if character.isprintable() and character not in "\\'":
        return character
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))


def _context(invocation: Invocation, words: str) -> Iterator[str]:
    names_its_scope = {"-n", "-A", "--all-namespaces"}.intersection(words.split())
    is_obvious = invocation.namespace == Invocation.namespace == _implied("namespace")
    if words.startswith(NAMESPACED) and not names_its_scope and not is_obvious:
        yield f"-n {quoted(invocation.namespace)}"
    for name in ("endpoints", *CREDENTIALS):
        if (value := getattr(invocation, name)) != _implied(name):
            yield f"--{name.replace('_', '-')} {quoted(value)}"
    if words.startswith(ASKING) and not can_ask():
        yield "--yes"


def _implied(name: str) -> str:
    return os.environ.get(f"{ENV_PREFIX}_{name.upper()}") or getattr(Invocation, name)
