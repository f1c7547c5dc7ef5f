"""The page that is made from the settings is complete and fresh."""

import tomllib
from dataclasses import MISSING
from pathlib import Path

from garbagetruck.cli.commands.config import EXAMPLE
from garbagetruck.cli.listings import spool, text
from garbagetruck.cluster.config.loading import list_settings, load_settings
from garbagetruck.cluster.config.reference import render_reference

DOCUMENT = Path(__file__).parents[3] / "docs/reference/configuration.md"


def test_shown_defaults_are_valid_input(tmp_path: Path) -> None:
    (file := tmp_path / "node.toml").write_text(EXAMPLE)
    shown = (leaf for leaf in list_settings() if leaf.default not in (None, MISSING))
    flags = {leaf.key: tomllib.loads(f"x = {leaf.kind.show(leaf.default)}")["x"] for leaf in shown}
    assert load_settings(file, {}, flags).settings == load_settings(file, {}).settings


def test_the_page_states_the_limits_of_an_import() -> None:
    entries = f"{spool.LINES_MAX:,} entries of up to {text.LINE_BYTES_MAX >> 20} MiB each"
    assert f"{entries}, and {spool.INPUT_BYTES_MAX >> 30} GiB in all" in render_reference()
    assert f"an import takes up to {spool.MEMORY_BYTES_MAX >> 20} MiB" in render_reference()


def test_every_setting_has_its_own_variable() -> None:
    every = list_settings()
    assert len({leaf.variable for leaf in every}) == len(every)


def test_configuration_page_is_up_to_date() -> None:
    assert DOCUMENT.read_text(encoding="utf-8") == render_reference(), "run: python tools/generate_reference.py"
