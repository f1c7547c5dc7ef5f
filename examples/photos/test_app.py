"""The application's own tests. `advance` lets days pass at once, for leases and for deleted rows."""

import pytest


def deleted_keys(cluster):
    return [cleanup.parameters["key"] for cleanup in cluster.cleanups if cleanup.handler == "s3"]


def test_object_goes_a_week_after_its_row(app, garbagetruck_cluster):
    photo = app.upload(b"a picture")
    app.save(photo)
    garbagetruck_cluster.advance("365d")
    [(key,)] = app.sql("SELECT key FROM photos")

    app.delete(photo)
    garbagetruck_cluster.advance("6d")
    assert deleted_keys(garbagetruck_cluster) == []
    garbagetruck_cluster.advance("2d")
    assert deleted_keys(garbagetruck_cluster) == [key]


def test_abandoned_draft_loses_its_row_and_then_its_object(app, garbagetruck_cluster):
    photo = app.upload(b"a picture")
    [(key,)] = app.sql("SELECT key FROM photos")

    garbagetruck_cluster.advance("2d")
    with pytest.raises(LookupError):
        app.save(photo)
    assert deleted_keys(garbagetruck_cluster) == []
    garbagetruck_cluster.advance("7d")
    assert deleted_keys(garbagetruck_cluster) == [key]
