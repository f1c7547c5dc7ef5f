"""A short command imports only what it needs, and its shortcuts change no answer."""

import runpy
import subprocess
import sys

import grpc
import pytest
import typer
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cli.arguments.conversion import bypass_pydantic
from garbagetruck.cli.main import FIXED_ANSWERS
from tests.architecture.checkout import ROOT
from tests.unit.cli.commands import COMMANDS
from tests.unit.cli.refusing import refusing

PROGRAM = """
import gc, sys
from garbagetruck.cli.main import main
try:
    main()
finally:
    print("collects" * gc.isenabled(), *sys.modules, file=sys.stderr)
"""
HEAVY = {
    "pydantic",
    "rich",
    "yaml",
    "garbagetruck.cluster",
    "garbagetruck.storage",
    "garbagetruck.survey",
    "garbagetruck.chaos",
}


def run(line):
    """Return the output, and the words of standard error."""
    ran = subprocess.run([sys.executable, "-c", PROGRAM, *line.split()], capture_output=True, text=True, check=False)
    return ran.stdout, set(ran.stderr.split())


@pytest.mark.parametrize("line", [" ".join(each) for each in FIXED_ANSWERS])
def test_help_and_version_import_no_typer(line):
    output, modules = run(line)
    assert output == CliRunner().invoke(app, line).stdout != ""
    assert modules & {*HEAVY, "typer", "grpc", "garbagetruck.cli.app"} == set()


def test_serve_imports_the_node_only_when_it_runs():
    output, modules = run("serve --help")
    assert "--bootstrap" in output
    assert modules & {*HEAVY, "garbagetruck.client", "grpc"} == set()


def test_acquire_imports_no_other_command():
    with refusing(grpc.StatusCode.RESOURCE_EXHAUSTED, "STORAGE_LOW") as endpoints:
        line = (
            f"lease acquire a --ttl 1m --cleanup file:path=a --label k=v -o json --timeout 1m --endpoints {endpoints}"
        )
        _, words = run(line)
    assert {"[STORAGE_LOW]", "collects"} <= words
    others = {
        f"garbagetruck.cli.commands.{each}"
        for each in ("resource", "cleanup", "status", "config", "snapshot", "worker")
    }
    assert "garbagetruck.cli.commands.lease" in words
    assert words & (HEAVY | others | {"garbagetruck.cli.processes"}) == set()


def test_generated_files_are_fresh():
    assert runpy.run_path(str(ROOT / "tools/generate_reference.py"))["main"](["--check"]) == 0


def outcome(conversion, value, parameter, context):
    try:
        converted = conversion.coerce(value, param=parameter, ctx=context)
    except typer.BadParameter as error:
        return error.message
    return converted, type(converted)


@pytest.mark.parametrize("name", ["lease exec", "lease list", "lease release", "up"])
def test_values_are_converted_as_typer_does(name):
    context = typer.Context(COMMANDS[name])
    for parameter in COMMANDS[name].params:
        bypass_pydantic(parameter)
        both = parameter.get_runtime_param(), type(parameter).get_runtime_param(parameter)
        for value in (None, "", " a ", "json", "JSON", "30s", "7", "\udcff", (), ("a", "\udcff"), parameter.default):
            if isinstance(value, tuple) == (parameter.multiple or parameter.nargs == -1) or value is None:
                ours, typers = (outcome(each, value, parameter, context) for each in both)
                assert ours == typers, (parameter.name, value)
