"""Today's node accepts what a release's `init`, chart and other deployment files wrote, and is safe with it."""

import json
from pathlib import Path

import pytest

from garbagetruck.cluster.cleanup.adapters import check_handlers
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.handlers.file.retention import read_trash_ms

DEPLOYMENTS = {
    f"{file.stem}: {name}": deployment
    for file in sorted(Path(__file__).parent.glob("released/*.json"))
    for name, deployment in json.loads(file.read_text()).items()
}
assert DEPLOYMENTS


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_i21_released_deployment_is_accepted_and_safe(name, tmp_path):
    for file, text in DEPLOYMENTS[name]["files"].items():
        (tmp_path / file).write_text(text)
    loaded = load_settings(tmp_path / "node.toml", DEPLOYMENTS[name]["variables"])
    settings = loaded.settings
    assert not check_handlers(settings.handlers, look=False)
    assert not settings.access.insecure
    assert ["sslmode" in each for each in loaded.warnings] == [True] * name.endswith("without sslmode")
    for handler in (each for each in settings.handlers.values() if each.kind == "file"):
        has_trash = read_trash_ms(handler.name, handler.options.get("trash", "")) > 0
        assert has_trash == (handler.options["roots"] != ["/srv/scratch"])
