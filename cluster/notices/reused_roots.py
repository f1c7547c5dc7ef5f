"""The notice and the warning about a root that an earlier cluster with the same id has used."""

from pathlib import PurePosixPath

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine import lost_writes
from garbagetruck.cluster.notices.notice import LIST, Notice, format_command


def build_reused_root_notice() -> Notice:
    """Build the notice that cleanups wait because of a reused root."""
    text = f"{lost_writes.REUSED_ROOT_MESSAGE}; all other cleanups wait for an operator"
    return Notice(Wait.HANDLER_DISABLED, text, format_command(LIST, "-A"))


def reused_root_warning(progress_file: str) -> str:
    """Return the warning that this cluster was created with a root folder that an earlier cluster had used.

    The warning also lists the operator's options.
    """
    return (
        f"an earlier cluster with the same id has already used the root {PurePosixPath(progress_file).parent}. Its"
        " keeps are lost, so this cluster does not know which files are permanent. It therefore deletes only temporary"
        " things that were newly created under a random name, and all other cleanups wait. If you need the old keeps,"
        f" restore the earlier cluster (`garbagetruck docs disaster-recovery`); otherwise remove {progress_file}"
    )
