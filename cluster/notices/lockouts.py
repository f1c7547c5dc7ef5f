"""Notices about resources that are on hold because access control refused their holders."""

from collections.abc import Iterator

from garbagetruck.base.plurals import counted
from garbagetruck.base.waits import UNHOLD_RISK, Wait
from garbagetruck.cluster.machine.reads import NamespaceUsage, Queries
from garbagetruck.cluster.machine.records import KEEP_REFUSED_HOLD, REFUSED_HOLD
from garbagetruck.cluster.notices.notice import Notice, format_command


def build_refused_holder_notices(machine: Queries, name: str, usage: NamespaceUsage) -> Iterator[Notice]:
    """Yield notices about resources that the cluster put on hold because access control refused a holder or a keep."""
    if number := usage.refused_leases:
        text = (
            f"namespace {name} protects {counted(number, 'resource')} whose holders were denied access; remove the "
            f"hold {REFUSED_HOLD} once the holders have their leases back"
        )
        if machine.was_restored_recently:
            text += (
                "; if the restore lost a holder's ticket, that holder gets no lease back, so wait until it has finished"
            )
        text += f"; {UNHOLD_RISK}"
        look = format_command("resource list", "-n", name, "--hold", REFUSED_HOLD)
        go_on = format_command("resource unhold", "-n", name, "--hold", REFUSED_HOLD)
        yield Notice(Wait.HOLDER_REFUSED, text, look, go_on, name)
    if number := usage.refused_keeps:
        text = (
            f"namespace {name} has {counted(number, 'resource')} with the hold {KEEP_REFUSED_HOLD}, because a keep "
            f"was refused; keep each with `garbagetruck lease exec NAME -n {name} --ttl 30s --existing "
            "--keep-resource -- true`, which removes the hold"
        )
        look = format_command("resource list", "-n", name, "--hold", KEEP_REFUSED_HOLD)
        yield Notice(Wait.HOLDER_REFUSED, text, look, namespace=name)
