"""Completes the commands that messages advise, so that users can copy and run them unchanged.

An advised command gets the namespace, endpoints and credentials of the current command. If stdin is not a terminal,
commands that would ask for confirmation also get --yes. A command stays a list of words until `base/commands.py` quotes
it, and no message is searched or edited.
"""

import os
from collections.abc import Iterable, Iterator, Sequence

from garbagetruck.base.commands import (
    END_OF_FLAGS,
    PROGRAM,
    Words,
    argument_words,
    decode_words,
    flag_words,
    format_words,
)
from garbagetruck.base.targets import is_location
from garbagetruck.cli.arguments.flags import CREDENTIALS, ENV_PREFIX, Invocation, can_prompt

TO_ERASE = "`garbagetruck docs erasing` shows how to erase what was kept."
"""The advice on how to delete files that were made permanent (kept), for messages about many resources."""
UNKEEP = "lease acquire --unkeep"
UNKNOWN_CLEANUP = "HANDLER:KEY=VALUE"
"""The placeholder that a suggested command shows for --cleanup when the real value is unknown.

The value is unknown for a kept resource, because the cluster does not remember its cleanup.
"""
NEEDS_CONFIRMATION = (
    "resource forget",
    "resource unhold",
    "session close",
    "cleanup discard",
    "cleanup resume",
    "cleanup retry",
    "cleanup now",
    "cleanup close-breaker",
    "handler accept",
    "handler approve",
)
"""The suggested commands that may ask for confirmation."""
NAMESPACED = ("lease", "session", "resource", "cleanup", "watch", "erase")
"""The commands that act within one namespace, and so may need -n."""
NAMESPACE_FLAGS = ("-n", "-A", "--all-namespaces")
NEEDS_RESOURCE: dict[str, Words] = {
    UNKEEP: ("--ttl", "1s"),
    "resource forget": ("--reason", "given up"),
    "cleanup retry": (),
    "cleanup discard": (),
    "cleanup history": (),
    "erase": ("--reason", "try again"),
    "erase --cancel": (),
    "cleanup now": ("--reason", "not in use"),
}
"""The commands that the cluster may advise and that take a resource's name, with the flags that they require."""

# -- Commands that the command line advises ----------------------------------------------------------------------------


def format_command(invocation: Invocation, name: str, *arguments: str, flags: Sequence[str] = ()) -> str:
    """Return a full command line, with the current invocation's namespace, endpoints and credentials.

    `name` is fixed text, such as "cleanup list -A". A user's text belongs in `arguments` or in `flags`, where each item
    is one word.
    """
    words = complete_words(invocation, (*name.split(), *flags))
    return format_words((*words, *argument_words(*arguments)))


def format_inline_command(invocation: Invocation, name: str, *arguments: str, flags: Sequence[str] = ()) -> str:
    """Return a full command line like `format_command`, but in backticks, for use in a sentence."""
    return f"`{format_command(invocation, name, *arguments, flags=flags)}`"


def format_erasing_advice(invocation: Invocation) -> str:
    """Return the advice on how to delete the invocation's resource, which was made permanent (kept)."""
    unkeep = _format_resource_command(invocation, UNKEEP)
    return f"To make what was kept temporary again, run {unkeep}. {TO_ERASE}"


# -- Commands that the cluster advises ---------------------------------------------------------------------------------


def add_full_commands(invocation: Invocation, message: str, advice: Iterable[str]) -> str:
    """Return a message of the cluster as it is, followed by the full command lines of the commands that it names.

    `advice` has those commands as the cluster sent them in a field. The cluster cannot complete them, because it does
    not know the user's endpoints and credentials.
    """
    return append_commands(message, [format_advised_command(invocation, each) for each in advice])


def append_commands(message: str, commands: Iterable[str]) -> str:
    """Return the message, followed by those of the formatted commands that are not empty."""
    listed = " or ".join(filter(None, commands))
    return f"{message} (in full: {listed})" if listed else message


def format_advised_command(invocation: Invocation, advice: str) -> str:
    """Return the full command line, in backticks, for one field of advice. Return "" if it cannot be completed."""
    if not advice:
        return ""
    if advice == "namespace set":
        return format_inline_command(invocation, advice, invocation.namespace)
    if advice == "cleanup history" and is_location(invocation.resource):
        return format_inline_command(invocation, advice, flags=("--target", invocation.resource))
    if advice in NEEDS_RESOURCE:
        return _format_resource_command(invocation, advice) if invocation.resource else ""
    return f"`{format_words(complete_words(invocation, decode_words(advice)))}`"


def _format_resource_command(invocation: Invocation, name: str) -> str:
    """Return the full command line, in backticks, of one of `NEEDS_RESOURCE` for the invocation's resource."""
    flags = [*NEEDS_RESOURCE[name]]
    if name == UNKEEP:
        for each in invocation.cleanups or [UNKNOWN_CLEANUP]:
            flags += flag_words("--cleanup", each)
    command = format_inline_command(invocation, name, invocation.resource, flags=flags)
    has_blank = name == UNKEEP and not invocation.cleanups
    return f"{command} (fill in the resource's original cleanup)" if has_blank else command


# -- Flags -------------------------------------------------------------------------------------------------------------


def complete_words(invocation: Invocation, words: Words) -> Words:
    """Return a command's words with the program's name, and with the flags that let it run as the current one does."""
    end = words.index(END_OF_FLAGS) if END_OF_FLAGS in words else len(words)
    before = words[:end]
    after = words[end:]
    return (PROGRAM, *before, *_iter_missing_flags(invocation, before), *after)


def _iter_missing_flags(invocation: Invocation, words: Words) -> Iterator[str]:
    """Yield the flags that a command needs to reach the same cluster and namespace, and --yes if it needs that."""
    name = " ".join(words[:2])
    has_namespace_flag = any(each in NAMESPACE_FLAGS for each in words)
    is_default_namespace = invocation.namespace == Invocation.namespace == _flag_value_if_omitted("namespace")
    if name.startswith(NAMESPACED) and not has_namespace_flag and not is_default_namespace:
        yield from ("-n", invocation.namespace)
    yield from iter_connection_flags(invocation)
    erases = words[:1] == ("erase",) and "--cancel" not in words
    if (erases or name in NEEDS_CONFIRMATION) and not can_prompt():
        yield "--yes"


def iter_connection_flags(invocation: Invocation) -> Iterator[str]:
    """Yield the flags with the invocation's endpoints and credentials, except those that would be implied."""
    for name in ("endpoints", *CREDENTIALS):
        if (value := getattr(invocation, name)) != _flag_value_if_omitted(name):
            yield from flag_words(f"--{name.replace('_', '-')}", value)


def _flag_value_if_omitted(name: str) -> str:
    """Return the value that a shared flag has when it is omitted: its environment variable, or else its default."""
    return os.environ.get(f"{ENV_PREFIX}_{name.upper()}") or getattr(Invocation, name)
