"""What texts have in common."""

import pytest

from garbagetruck.base.targets import common_prefix


@pytest.mark.parametrize(
    ("texts", "shared"), [([], ""), (["a"], "a"), (["ab", "a"], "a"), (["a/c", "a/bd", "a/b"], "a/"), (["a", "b"], "")]
)
def test_common_prefix(texts, shared):
    assert common_prefix(texts) == shared
