"""Reads the deployment files, and runs the tools that check them."""

import re
import subprocess

import yaml

from tests.architecture.checkout import ROOT
from tests.programs import program

DEPLOY = ROOT / "deploy"
UNIT = DEPLOY / "systemd/garbagetruck.service"


def run(*command, **options):
    """The output of a command that must succeed."""
    done = subprocess.run(command, check=False, capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def session_program():
    """The manual's first program that opens a session."""
    programs = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/client.md").read_text(), re.DOTALL)
    return next(each for each in programs if "import garbagetruck" in each and ".session(" in each)


def unit():
    return dict(re.findall(r"^(\w+)=(.*)", UNIT.read_text(), re.MULTILINE))


def instructions(folder):
    """A Dockerfile, as pairs of instruction and argument."""
    text = (DEPLOY / folder / "Dockerfile").read_text().replace("\\\n", "")
    return re.findall(r"^([A-Z]+) (.*)", text, re.MULTILINE)


IMAGE = dict(instructions("image"))
CONFIG = re.search(r"GARBAGETRUCK_SERVE_CONFIG=(\S+)", IMAGE["ENV"])[1]


def rendered(*arguments, **options):
    """The objects that `helm template` makes, by kind and name."""
    objects = yaml.safe_load_all(run(program("helm"), "template", *arguments, **options))
    return {(each["kind"], each["metadata"]["name"]): each for each in objects}
