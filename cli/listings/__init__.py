"""Reads listings (files of names, such as a CSV export) for `scan` and `resource import`.

See docs/reference/listings.md.

A misread name can make a file that is in use look like garbage. An ambiguous listing is therefore rejected, and the
error names the flag that resolves the ambiguity.

This package only parses listings. It does not call the cluster, and does not deal with how the names are used.
"""
