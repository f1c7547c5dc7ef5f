"""What the command line and the console say of a search that they could not take to the places."""

NOT_SEARCHED_FOR_GRANT = (
    "your grant does not cover this text as a name, so files without a resource were not searched. If rows hold such a"
    " file, it may be due for deletion; give its whole path or URL to `resource explain`"
)
