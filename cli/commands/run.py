"""`garbagetruck run`: runs a command whose TMPDIR is a leased folder."""

from typing import Annotated

import typer

from garbagetruck.base.object_stores import is_object_url
from garbagetruck.base.variables import VariableError, read_variable
from garbagetruck.cli.arguments import lists
from garbagetruck.cli.arguments.flags import Invocation, command, duration_option, read_labels
from garbagetruck.cli.commands.lease import Grace, Labels
lazy from garbagetruck.cli.processes.run import run_in_folder
lazy from garbagetruck.client.world import build_program_labels

app = typer.Typer()


@command(
    app,
    "run",
    examples=["garbagetruck run -- python train.py", "garbagetruck run --dir /var/scratch --ttl 5m -- make test"],
    allow_interspersed_args=False,
)
def run(  # typer reads flags from parameters
    invocation: Invocation,
    argv: Annotated[list[str], typer.Argument(metavar="COMMAND", description="The program and its arguments.")],
    *,
    dir: Annotated[  # noqa: A002  # the client's `temp_dir` uses the same name
        str | None,
        typer.Option(description="Where to make the folder. Default: GARBAGETRUCK_DIR, or the default root."),
    ] = None,
    ttl: Annotated[
        int, duration_option(description="After a crash, the folder's lease ends within this time.")
    ] = "10s",  # type: ignore[assignment]  # typer parses defaults, too
    grace: Grace = None,
    label: Labels = None,
    fallback: Annotated[
        bool,
        typer.Option("--fallback", description="If the cluster does not answer, use the system's temporary folder."),
    ] = False,
) -> None:
    """Run COMMAND with a temporary folder as its TMPDIR.

    The folder is new and private. It is deleted after the last process that COMMAND started, also after a crash.

    The exit code is COMMAND's; 128 + N if signal N killed it; 126 or 127 if it could not be started; 5 if the lease was
    lost.
    """
    parent = dir
    if parent is None:
        try:
            parent = read_variable("GARBAGETRUCK_DIR") or None
        except VariableError as error:
            raise typer.BadParameter(str(error)) from error
    if parent and not is_object_url(parent) and lists.is_list_of_folders(parent):
        lists.warn_about_list(parent, "--dir", "folder", "choose one of them")
    grace_s = None if grace is None else grace / 1_000
    labels = read_labels(label) or build_program_labels(argv[0])
    code = run_in_folder(invocation, argv, parent, ttl=ttl / 1_000, grace=grace_s, labels=labels, fallback=fallback)
    raise typer.Exit(code)
