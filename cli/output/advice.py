"""Formats the commands that messages suggest, so that users can copy and run them unchanged.

A suggested command gets the namespace, endpoints and credentials of the current command, and is quoted for a shell. If
stdin is not a terminal, commands that would ask for confirmation also get --yes.
"""

import os
import re
import shlex
from collections.abc import Iterator

from garbagetruck.base import wording
from garbagetruck.cli.arguments.flags import CREDENTIALS, ENV_PREFIX, Invocation, can_prompt

TO_ERASE = "`garbagetruck docs erasing` shows how to erase what was kept."
"""The advice on how to delete files that were made permanent (kept), for messages about many resources."""
ERASING = "To erase what was kept, delete it yourself, or run `lease acquire --unkeep`."
"""The advice on how to delete one resource that was made permanent (kept).

`expand_commands` adds the arguments to the command that this text suggests.
"""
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
)
"""The suggested commands that may ask for confirmation."""
NAMESPACED = ("lease", "session", "resource", "cleanup", "watch")
"""The commands that act within one namespace, and so may need -n."""
NEEDS_RESOURCE = (
    "lease acquire --unkeep",
    "resource forget",
    "cleanup retry",
    "cleanup discard",
    "cleanup history",
    "cleanup now",
)
"""The commands that messages may suggest and that take a resource name.

They are expanded into full command lines only if the current command names a resource.
"""


def format_command(invocation: Invocation, words: str, *arguments: str) -> str:
    """Return a full command line, with the current invocation's namespace, endpoints and credentials.

    `words` is the subcommand with its flags, already quoted. `arguments` are positional arguments, which are quoted
    here.
    """
    flags = " ".join(["garbagetruck", words, *_flags_for_suggested_command(invocation, words)])
    dashes = ["--"] if any(each.startswith("-") for each in arguments) else []
    return " ".join([flags, *dashes, *map(shell_quote, arguments)])


def format_inline_command(invocation: Invocation, words: str, *arguments: str) -> str:
    """Return a full command line like `format_command`, but in backticks, for use in a sentence."""
    return f"`{format_command(invocation, words, *arguments)}`"


def expand_commands(invocation: Invocation, text: str, *advice: str) -> str:
    """Expand the short commands in a message, such as `status`, into full command lines.

    The cluster cannot expand them, because it does not know the user's endpoints and credentials. `advice` lists the
    commands that the cluster sent in separate fields. If the message does not mention one of those commands, the
    command is appended to the message.
    """
    text += "".join(f"; see `{words}`" for words in advice if words and f"{words}`" not in text)
    mentioned = (*advice, *re.findall(wording.COMMAND, text))
    commands = "|".join(re.escape(words) for words in mentioned if words)
    if commands:
        return re.sub(f"`(?:garbagetruck )?({commands})`", lambda found: _expand_command(invocation, found[1]), text)
    return text


def expand_pipeline_commands(invocation: Invocation, pipe: str) -> str:
    """Add the current namespace, endpoints and credentials to each `garbagetruck` command in a shell pipeline."""
    return re.sub(r"garbagetruck (.*?)(?= -- | \||;|$)", lambda found: format_command(invocation, found[1]), pipe)


def _expand_command(invocation: Invocation, words: str) -> str:
    """Expand one short command into a full command line, including the arguments and flags that it requires."""
    if words == "namespace set":
        return format_inline_command(invocation, words, invocation.namespace)
    if words not in NEEDS_RESOURCE:
        return format_inline_command(invocation, words)
    if not invocation.resource:
        return f"`{words}`"
    if words == "resource forget":
        words += " --reason 'given up'"
    elif words == "cleanup now":
        words += " --reason 'not in use'"
    elif words == "lease acquire --unkeep":
        words += " --ttl 1s" + "".join(f" --cleanup {shell_quote(each)}" for each in invocation.cleanups)
        if not invocation.cleanups:
            with_blank = format_inline_command(invocation, f"{words} --cleanup {UNKNOWN_CLEANUP}", invocation.resource)
            return f"{with_blank} (fill in the resource's original cleanup)"
    return format_inline_command(invocation, words, invocation.resource)


def shell_quote(word: str) -> str:
    """Quote a word for a shell. A word with unprintable characters is escaped in the form `$'…'`."""
    if word.isprintable():
        return shlex.quote(word)
    return "$'" + "".join(map(_escape_character, word)) + "'"


def _escape_character(character: str) -> str:
    if character.isprintable() and character not in "\\'":
        return character
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))


def _flags_for_suggested_command(invocation: Invocation, words: str) -> Iterator[str]:
    """Yield the flags that a suggested command needs to reach the same cluster and namespace, and --yes if needed."""
    has_namespace_flag = {"-n", "-A", "--all-namespaces"}.intersection(words.split())
    is_default_namespace = invocation.namespace == Invocation.namespace == _flag_value_if_omitted("namespace")
    if words.startswith(NAMESPACED) and not has_namespace_flag and not is_default_namespace:
        yield f"-n {shell_quote(invocation.namespace)}"
    for name in ("endpoints", *CREDENTIALS):
        if (value := getattr(invocation, name)) != _flag_value_if_omitted(name):
            yield f"--{name.replace('_', '-')} {shell_quote(value)}"
    if words.startswith(NEEDS_CONFIRMATION) and not can_prompt():
        yield "--yes"


def _flag_value_if_omitted(name: str) -> str:
    """Return the value that a shared flag has when it is omitted: its environment variable, or else its default."""
    return os.environ.get(f"{ENV_PREFIX}_{name.upper()}") or getattr(Invocation, name)
