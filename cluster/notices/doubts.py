"""Notices about resources that are in doubt, because a restore may have lost their keeps."""

from collections.abc import Callable, Iterator

from garbagetruck.base.plurals import counted
from garbagetruck.base.waits import END_WAIT_RISK, Severity, Wait, format_keep_all_pipeline
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.notices.notice import Notice, format_command
from garbagetruck.cluster.notices.quarantine import format_end_wait_command


def build_lost_keep_notices(machine: Queries, may_name: Callable[[str], bool]) -> Iterator[Notice]:
    """Yield a notice for each namespace with resources "in doubt": a restore may have lost a request to keep them.

    If several namespaces are affected, a reader who can see all namespaces first gets one notice that covers them all.
    """
    counts = {name: number for name, number in machine.count_in_doubt().items() if number}
    if len(counts) > 1 and may_name(""):
        text = f"{len(counts)} namespaces have {counted(sum(counts.values()), 'thing')} in doubt"
        is_wait_over = all(machine.wait_left_ms(each.name) is None for each in machine.namespaces())
        yield _build_lost_keep_notice(machine, "", text, is_wait_over=is_wait_over)
    for name, number in counts.items():
        text = f"namespace {name} has {counted(number, 'thing')} in doubt"
        yield _build_lost_keep_notice(machine, name, text, is_wait_over=machine.wait_left_ms(name) is None)


def _build_lost_keep_notice(machine: Queries, name: str, text: str, *, is_wait_over: bool) -> Notice:
    """Build the notice about resources for which a restore may have lost a request to keep them.

    An empty `name` means all namespaces.

    The notice suggests the `--end-wait` command only once the waiting period after the restore has run out. If the
    command were run earlier, it would also cause the deletion of files whose tickets the restore has lost.
    """
    scope = ("-n", name) if name else ("-A",)
    text += (
        ", because the restore may have lost keeps; keep them all, or find the ones that you need with scan"
        " --references and keep those (see `garbagetruck docs disaster-recovery`)"
    )
    if machine.recorded_places():
        text += ", but not the files that rows hold, which are safe, and would outlive their rows if you kept all"
    go_on = ""
    if is_wait_over:
        text += f"; {END_WAIT_RISK}"
        go_on = format_end_wait_command(*scope)
    look = format_command("resource list", *scope, "--state", "in_doubt")
    return Notice(
        Wait.RESTORED, text, look, go_on, name, raised_to=Severity.WARNING, keep_all=format_keep_all_pipeline(name)
    )
