"""The entry point of the `garbagetruck` command.

`app` is imported only when `main` calls it, so that Ctrl-C during the imports prints no traceback.
"""

import errno
import gc
import io
import os
import sys

from garbagetruck import __version__
from garbagetruck.cli.root_help import ROOT_HELP
lazy from garbagetruck.base.forking import turn_fork_handlers_off
lazy from garbagetruck.base.platforms import IS_LINUX, NEEDS_LINUX
lazy from garbagetruck.cli.app import app

# These are copies of `Exit.REFUSED` and `Exit.INTERRUPTED`, so that this module does not have to import `exits`.
FAILED = 1
INTERRUPTED = 130
STDOUT_ERRNOS = frozenset({errno.ENOSPC, errno.EIO, errno.EBADF, errno.EDQUOT})
"""The errors that can occur when typer prints help to stdout. `render.print_data` handles them for all other output."""
FIXED_ANSWERS: dict[tuple[str, ...], str] = {
    **dict.fromkeys([("version",), ("--version",), ("-V",)], f"{__version__}\n"),
    **dict.fromkeys([("help",), ("--help",), ("-h",)], ROOT_HELP),
}
"""The precomputed output of the version and help commands, by argument list.

Printing it directly avoids importing typer, which takes three times as long as the rest of the startup.
"""


def main() -> None:
    """Run the command that this process's arguments name."""
    # gRPC would log every lost connection to standard error. The commands report what matters.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    try:
        answer = FIXED_ANSWERS.get(tuple(sys.argv[1:]))
        if answer and _try_write_stdout(answer):
            return
        gc.disable()  # imports create many objects but no garbage; see `app.enable_garbage_collector`
        turn_fork_handlers_off()  # this must happen before a command imports gRPC
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(errors="backslashreplace")
        app()
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except (ImportError, AttributeError, NotImplementedError) as error:  # other systems lack some of Python's APIs
        if IS_LINUX:
            raise
        sys.exit(f"Error: {NEEDS_LINUX} ({error!r})")
    except OSError as error:
        if error.errno not in STDOUT_ERRNOS:
            raise
        sys.stderr.write(f"Error: nothing can be written to standard output: {error.strerror}\n")
        os._exit(FAILED)  # a normal exit would flush stdout, and report the same error again


def _try_write_stdout(text: str) -> bool:
    """Write the text to stdout, and return True on success. After a failure, `app` retries and reports the error."""
    data = text.encode()
    try:
        return os.write(sys.stdout.fileno(), data) == len(data)
    except OSError, AttributeError:  # `sys.stdout` is None if stdout is closed
        return False
