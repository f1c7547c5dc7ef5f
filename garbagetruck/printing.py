"""Escapes users' text for terminals and logs, where it must not begin a line, move the cursor or reverse the rest."""


def printable(text: str) -> str:
    """Replace unprintable characters with Python's escape sequences. A second call changes nothing."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)
