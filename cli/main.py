"""The entry point of the `garbagetruck` command.

It imports `app` late, so that Ctrl-C prints no traceback even during the imports.
"""

import errno
import gc
import io
import os
import sys

from garbagetruck import __version__
from garbagetruck.cli.root_help import ROOT_HELP

FAILED, INTERRUPTED = 1, 130
"""As in `Exit`, which is not imported yet."""
UNWRITABLE = frozenset({errno.ENOSPC, errno.EIO, errno.EBADF, errno.EDQUOT})
"""How standard output fails when help is printed to it; for everything else see `render.say`."""
FIXED_ANSWERS: dict[tuple[str, ...], str] = {
    **dict.fromkeys([("version",), ("--version",), ("-V",)], f"{__version__}\n"),
    **dict.fromkeys([("help",), ("--help",), ("-h",)], ROOT_HELP),
}
"""What `app` would print for these arguments. Importing typer would take three times as long as all the rest."""


def main() -> None:
    """Run the command line of this process, and end it."""
    # gRPC would log every lost connection to standard error. The commands report what matters.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    try:
        if (answer := FIXED_ANSWERS.get(tuple(sys.argv[1:]))) and _printed(answer):
            return
        gc.disable()  # imports make many objects and no garbage; `app.root` turns it on again
        from garbagetruck.base.forking import turn_fork_handlers_off

        turn_fork_handlers_off()  # before a command imports gRPC
        from garbagetruck.cli.app import app

        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(errors="backslashreplace")
        app()
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except (ImportError, AttributeError, NotImplementedError) as error:  # Python lacks what the system lacks
        from garbagetruck.base.platforms import IS_LINUX, NEEDS_LINUX

        if IS_LINUX:
            raise
        sys.exit(f"Error: {NEEDS_LINUX} ({error!r})")
    except OSError as error:
        if error.errno not in UNWRITABLE:
            raise
        sys.stderr.write(f"Error: nothing can be written to standard output: {error.strerror}\n")
        os._exit(FAILED)  # an orderly exit would try to write what is left, and complain again


def _printed(text: str) -> bool:
    """If this fails, `app` tries again and reports the failure."""
    data = text.encode()
    try:
        return os.write(sys.stdout.fileno(), data) == len(data)
    except (OSError, AttributeError):  # a closed standard output is None
        return False
