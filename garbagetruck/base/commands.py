"""Turns an advised command, which is a list of words, into text.

Invariants:
- A shell splits the shown text into the same words, whatever characters they have.
- The shown text is printable, so that escaping a message which contains it changes nothing.
- The shown text has no backtick, so the backticks around it in a message say exactly where it begins and ends.

A message is never searched for commands, and never edited, because it may contain a user's text. A message that needs
the reader's endpoints only names its command, and the command's words travel in a field beside it.
"""

import shlex
from collections.abc import Iterable

PROGRAM = "garbagetruck"
END_OF_FLAGS = "--"
SPECIAL_IN_ESCAPED_WORDS = "`'\\%!"
"""The printable characters that are special in a message, in quotes, to `printf`, or to a shell's history."""

Words = tuple[str, ...]


def flag_words(flag: str, value: str) -> Words:
    """Return the words that give a flag its value. The value is never mistaken for a flag, even if it has a dash."""
    return (f"{flag}={value}",) if value.startswith("-") else (flag, value)


def argument_words(*arguments: str) -> Words:
    """Return the last words of a command with these arguments. No argument is mistaken for a flag."""
    has_leading_dash = any(each.startswith("-") for each in arguments)
    return (END_OF_FLAGS, *arguments) if has_leading_dash else arguments


# -- For people --------------------------------------------------------------------------------------------------------


def shell_quote(word: str) -> str:
    """Quote a word for a shell. Backticks and unprintable characters are written as octal escapes."""
    if word.isprintable() and "`" not in word:
        return shlex.quote(word)
    escaped = "".join(map(_escape_character, word))
    if word.startswith("-"):  # `printf` would take the word for an option.
        escaped = rf"\055{escaped[1:]}"
    if word.endswith("\n"):  # `$(…)` would drop the line break. Only this form is unknown to older versions of dash.
        return f"$'{escaped}'"
    return f"\"$(printf '{escaped}')\""


def _escape_character(character: str) -> str:
    if character.isprintable() and character not in SPECIAL_IN_ESCAPED_WORDS:
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))


def format_words(words: Iterable[str]) -> str:
    """Return the command line that consists of these words."""
    return " ".join(map(shell_quote, words))


def format_inline(*words: str) -> str:
    """Return the command line that consists of these words, in backticks, for use in a sentence."""
    return f"`{format_words(words)}`"


# -- For the API -------------------------------------------------------------------------------------------------------


def encode_words(words: Iterable[str]) -> str:
    """Return the words as the value of one text field of the API. Any POSIX shell can run that value."""
    return shlex.join(words)


def decode_words(field: str) -> Words:
    """Return the words of a command in a field of the API, without the program's name."""
    words = shlex.split(field)
    return tuple(words[1:] if words[:1] == [PROGRAM] else words)
