"""Runs a node's `file` handler over given roots, and changes the links that lead to them."""

import threading
from contextlib import asynccontextmanager

from garbagetruck.cluster.cleanup.adapters import build_node_registry
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.handlers.blocking import run_directly
from tests.support.configuration import MINIMAL


def settings_of(home, *roots):
    home.mkdir(exist_ok=True)
    handler = f'[handlers.file]\nroots = {[str(root) for root in roots]}\ntrash = "0s"\n'
    (home / "node.toml").write_text(MINIMAL + handler)
    return load_settings(home / "node.toml", {}, {"node.data_dir": str(home)}).settings


@asynccontextmanager
async def node(home, *roots, **how):
    """The handlers of the node whose data folder is `home`, from its start to its end."""
    settings = settings_of(home, *roots)
    registry = build_node_registry(settings, run_blocking=run_directly, make_thread=threading.Thread, **how)
    await registry.start()
    try:
        yield registry
    finally:
        await registry.stop()


def point(link, at):
    link.with_name("next").symlink_to(at)
    link.with_name("next").replace(link)
