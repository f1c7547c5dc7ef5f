"""The rules of a survey. They are pure: a listing and the text of columns go in, and verdicts come out.

A place may have millions of files. So a file is known by its number in `Files`, and text is handled as bytes.
"""
