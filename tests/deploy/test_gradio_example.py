"""examples/gradio_app with the real Gradio and its client, under the README's `garbagetruck run`."""

import json
import subprocess
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.cluster_fixtures.ports import free_base_port
from tests.deploy.example_copies import copy_of, kill_with_descendants, things_in
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy]

VISITOR = '''
"""Presses buttons, and prints the answers. A button without a text gets the picture."""
import json, os
from gradio_client import Client, handle_file
from gradio_client.exceptions import AppError
from PIL import Image

picture = Image.linear_gradient("L")
picture.save("picture.png")
client, answers = Client(f"http://127.0.0.1:{os.environ['GRADIO_SERVER_PORT']}", verbose=False), []
for button, *texts in json.loads(os.environ["PRESSES"]):
    try:
        answer = client.predict(*texts or [handle_file("picture.png")], api_name=f"/{button}")
        answers.append(Image.open(answer).tobytes() == picture.tobytes() if button == "receive" else answer)
    except AppError as error:
        answers.append(str(error))
print(json.dumps(answers))
'''
REFUSED = "This ticket is used up, has expired, or is incomplete."


@pytest.fixture(scope="module")
def example(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gradio")
    (folder / "tmp").mkdir()
    variables = {"GRADIO_ANALYTICS_ENABLED": "False", "HF_HUB_DISABLE_TELEMETRY": "1", "NO_PROXY": "127.0.0.1"}
    with copy_of("gradio_app", folder, TMPDIR=str(folder / "tmp"), **variables) as copy:
        (copy.folder / "visitor.py").write_text(VISITOR)
        yield copy


@contextmanager
def serving(example):
    """Yields the process of `run`, and a function that presses buttons."""
    port = free_base_port(1) + 1
    variables = {"GRADIO_SERVER_PORT": str(port)}

    def press(*presses):
        downloads = {"GRADIO_TEMP_DIR": str(example.folder / "downloads")}
        return json.loads(example.run("python visitor.py", PRESSES=json.dumps(presses), **variables, **downloads))

    (command,) = example.commands
    with example.running(f"exec env PYTHONUNBUFFERED=1 {command}", variables, stdout=subprocess.PIPE) as process:
        assert f"http://127.0.0.1:{port}".encode() in process.stdout.readline()
        yield process, press


def kill_app(run):
    (app,) = (each for each in psutil.Process(run.pid).children(recursive=True) if each.cmdline()[1:] == ["app.py"])
    app.kill()


@pytest.mark.parametrize("kill", [kill_app, subprocess.Popen.kill], ids=["app", "run"])
def test_i4_only_what_was_kept_outlives_a_kill(example, kill):
    before = things_in(example.root)
    with serving(example) as (run, press):
        (scratch,) = things_in(example.root) - before
        (name,) = press(["keep"])
        assert list(scratch.glob("gradio/*/picture.png"))
        kill(run)
        until(lambda: things_in(example.root) - before == {example.root / name})
    assert (example.root / name).read_bytes() == (example.folder / "picture.png").read_bytes()
    assert not Path(example.variables["TMPDIR"], "gradio").exists()


def test_i1_sent_picture_is_received_once_after_a_crash(example):
    before = things_in(example.root)
    with serving(example) as (run, press):
        (scratch,) = things_in(example.root) - before
        (ticket,) = press(["send"])
        kill_with_descendants(run.pid)
        until(lambda: not scratch.exists())
    (sent,) = things_in(example.root) - before
    with serving(example) as (run, press):
        (scratch,) = things_in(example.root) - before - {sent}
        assert press(["receive", ticket]) == [True]
        assert list(scratch.glob("gradio/*/*.png"))
        until(lambda: not sent.exists())
        assert press(["receive", ticket], ["receive", ticket[:20]], ["receive", ""]) == [REFUSED] * 3
        run.terminate()
        until(lambda: things_in(example.root) == before)


def test_app_refuses_a_cache_that_nobody_cleans(example, tmp_path):
    before, (command,) = things_in(example.root), example.commands
    assert "Unset GRADIO_TEMP_DIR" in example.run(f"! {command} 2>&1", GRADIO_TEMP_DIR=str(tmp_path))
    until(lambda: things_in(example.root) == before)
