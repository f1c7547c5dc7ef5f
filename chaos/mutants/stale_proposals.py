"""Reproduces a bug of unmodified pysyncobj: a new leader appends proposals that a deposed leader had dropped."""

from typing import Protocol

from garbagetruck.chaos.simulator.simulation import Simulation
from garbagetruck.cluster.raft.exchange import Exchange, Propose, Request
from garbagetruck.cluster.raft.log import Role


class Patcher(Protocol):
    """An object that can replace attributes, such as a `Patch` or pytest's `monkeypatch`."""

    def setattr(self, target: object, name: str, value: object) -> None: ...


def plant_stale_proposal_bug(patch: Patcher) -> list[bytes]:
    """Give all simulated nodes a deliberate bug, which makes them append stale proposals to the log.

    Return a list that collects the payloads of the wrongly appended proposals.
    """
    dropped: list[bytes] = []
    strayed: list[bytes] = []
    run = Simulation.run
    take = Exchange._handle_request
    between = Exchange.process_requests

    def clear_dropped_proposals_and_run(self: Simulation) -> object:
        dropped.clear()
        return run(self)

    def take_request_and_record_dropped(self: Exchange, request: Request, *log: object) -> None:
        before = self.dropped_proposals
        take(self, request, *log)  # type: ignore[arg-type]  # The arguments are passed on unchanged.
        if isinstance(request, Propose) and self.dropped_proposals > before:
            dropped.append(request.payload)

    def append_dropped_proposals(self: Exchange, consensus: object, transport: object) -> None:
        while dropped and consensus.role is Role.LEADER:  # type: ignore[attr-defined]  # pysyncobj has no types
            strayed.append(dropped.pop(0))
            consensus.propose(strayed[-1])  # type: ignore[attr-defined]  # pysyncobj has no types
        between(self, consensus, transport)  # type: ignore[arg-type]  # pysyncobj has no types

    patch.setattr(Simulation, "run", clear_dropped_proposals_and_run)
    patch.setattr(Exchange, "_handle_request", take_request_and_record_dropped)
    patch.setattr(Exchange, "process_requests", append_dropped_proposals)
    return strayed
