"""Notices about handlers that cannot work: unknown ones, disabled ones, and those without a worker."""

from garbagetruck.base.commands import PROGRAM
from garbagetruck.base.plurals import counted
from garbagetruck.base.waits import Severity, Wait
from garbagetruck.cluster.notices.notice import Notice, format_command, format_list_cleanups_command


def build_unknown_handler_notice(handler: str, number: int) -> Notice:
    """Build the notice for a handler that `number` cleanups need, and that the leader does not have."""
    text = f"the leader has no handler {handler}, needed by {counted(number, 'cleanup')}"
    return Notice(Wait.UNKNOWN_HANDLER, text, format_list_cleanups_command(handler), handler=handler)


def build_disabled_handler_notice(handler: str, reason: str, advice: str) -> Notice:
    """Build the notice for a disabled handler. `advice` is the command that resumes its cleanups, or ""."""
    text = f"the handler {handler} is disabled: {reason}; it is tried again automatically"
    go_on = f"{PROGRAM} {advice}" if advice else ""
    return Notice(Wait.HANDLER_DISABLED, text, format_list_cleanups_command(handler), go_on, handler=handler)


def build_missing_worker_notice(handler: str, number: int, *, discards: bool) -> Notice:
    """Build the notice for a handler without a worker. `discards` says whether it gives up on absent hosts."""
    text = (
        f"the handler {handler} has no worker for {counted(number, 'cleanup')};"
        " its cleanups continue when a worker connects"
    )
    if discards:
        text += ", or are discarded once their host has been absent for the handler's absent_max"
    severity = Severity.INFO if discards else Severity.WARNING
    return Notice(Wait.NO_WORKER, text, format_command("handler list"), handler=handler, raised_to=severity)
