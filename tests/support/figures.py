"""Hands what a test has measured to `make measurements`."""

import json


def print_figures(**figures):
    """They get a line of their own, which pytest shows with `-s`."""
    print("\n" + json.dumps({"figures": [figures]}))
