"""The URLs and targets of object stores."""

import pytest

from garbagetruck.base.object_stores import (
    AZURE,
    OBJECT_STORES,
    S3,
    ObjectUrl,
    advise_on_url,
    find_url_of_target,
    parse_object_url,
)


@pytest.mark.parametrize("store", OBJECT_STORES)
@pytest.mark.parametrize("key", ["a", "a/b", "100% #1 (ü)?.jpg", "a%2Fb"])
def test_url_and_target_give_back_their_parts(store, key):
    url = ObjectUrl(store, "media", key)
    assert parse_object_url(str(url)) == find_url_of_target(store.spell_target("service", "media", key)) == url


@pytest.mark.parametrize("text", ["", "/s3://b/k", "s3:/b/k", "az:/c", "gs://b/k", "file:///a"])
def test_other_text_is_no_url(text):
    assert parse_object_url(text) is None


@pytest.mark.parametrize(
    ("text", "form"),
    [
        ("gs://media/a", "s3://BUCKET/KEY"),
        ("https://media.s3.eu-west-1.amazonaws.com/a", "s3://BUCKET/KEY"),
        ("s3:/media/a", "s3://BUCKET/KEY as a string"),
        ("https://shop.blob.core.windows.net/media/a", "az://CONTAINER/KEY"),
        ("abfs://media/a", "az://CONTAINER/KEY"),
        ("az://media@shop.dfs.core.windows.net/a", "az://CONTAINER/KEY"),
        ("az:/media/a", "az://CONTAINER/KEY as a string"),
    ],
)
def test_other_spelling_gets_the_right_form(text, form):
    assert advise_on_url(text).startswith(f"write {form}")


@pytest.mark.parametrize("text", ["az://media/a.b", "s3://my.bucket/a", "https://example.org/a.blob.b", "/srv/a"])
def test_no_advice_for_a_right_or_an_unrelated_text(text):
    assert not advise_on_url(text)


def test_stored_spellings_stay():
    assert (S3.root_id, AZURE.root_id) == ("", "object-store")
