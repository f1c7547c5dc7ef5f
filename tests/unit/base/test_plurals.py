"""A number with its noun."""

import pytest

from garbagetruck.base.plurals import counted


@pytest.mark.parametrize(("number", "text"), [(0, "0 leases"), (1, "1 lease"), (2, "2 leases"), (1001, "1,001 leases")])
def test_plural_and_thousands_separator(number, text):
    assert counted(number, "lease") == text
