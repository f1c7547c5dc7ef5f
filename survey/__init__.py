"""The survey: one look at a place and its databases, to see which files are there and which of them rows need.

A *place* is a folder, or a prefix in a bucket. A value of a column *names* a file if it is that file's path, URL or id,
which is *evidence* that the file belongs to a row. Any other occurrence of the file's name *mentions* it, which can
only spare it. docs/reference/survey.md has the rules.

A survey only reads, and all of it blocks. `surveying.py` takes one with known columns, and `first_look.py` finds them.
"""
