"""Reads the listings that people have, for `scan` and `resource import`. See docs/reference/listings.md.

A misread reference makes a used file look like garbage. So a file that can be read in two ways is refused, with the
flag that decides it.

Must not know: the cluster, or what a listing is used for.
"""

from garbagetruck.cli.listings.formats import Format, read_rows
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.listings.template import Pattern, Template

__all__ = ["Format", "Pattern", "Row", "Template", "read_rows"]
