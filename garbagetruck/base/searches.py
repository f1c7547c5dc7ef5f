"""What the command line and the console say of a search that they could not take to the places."""

NOT_SEARCHED_FOR_GRANT = (
    "your grant does not cover this text as a name, so files without a resource were not searched. If rows hold such a"
    " file, it may be due for deletion; give its whole path or URL to `resource explain`"
)


def to_mere_value(text: str) -> str:
    """Return a text that `Explain` takes as the same value of a row, but not as the same name.

    `Explain` searches no place if it knows the name, so a search asks again. A value may end with a fragment.
    """
    return f"{text}#"
