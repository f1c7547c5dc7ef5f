"""`up --handlers` tells a new user what the first survey of a place has found, or what prevents it."""

import subprocess
from itertools import takewhile

import tomlkit

from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.cluster_fixtures.ports import free_base_port
from tests.support.references import Site


def read_until(up, text):
    """Return what `up` prints before the line that has this text."""
    lines = list(takewhile(lambda line: text not in line, up.stderr))
    assert up.poll() is None, lines
    return " ".join("".join(lines).split())


def test_up_says_what_blocks_a_place_and_then_what_it_holds(tmp_path):
    site = Site(tmp_path)
    site.upload()
    site.run("ALTER TABLE photos RENAME TO pictures")
    handlers = site.handlers()
    handlers["store"] = handlers.pop("file")
    (tmp_path / "handlers.toml").write_text(tomlkit.dumps({"handlers": handlers}))
    port = free_base_port(1)
    command = [*GARBAGETRUCK, "up", "--nodes", "1", "--base-port", str(port)]
    with subprocess.Popen(
        [*command, "--handlers", "handlers.toml"], cwd=tmp_path, stderr=subprocess.PIPE, text=True
    ) as up:
        try:
            assert "(blocked): no survey is complete yet" in read_until(up, "photos.key")
            site.run("ALTER TABLE pictures RENAME TO photos")
            said = read_until(up, "resource explain")
        finally:
            up.terminate()
        assert "Traceback" not in up.stderr.read()
    assert up.returncode == 0
    assert "a file stays for at least 7d after its last row has gone held: 1 file (5 B) waiting: none" in said
    assert f"`garbagetruck status --endpoints 127.0.0.1:{port + 1}`" in said
