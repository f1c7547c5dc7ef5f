"""What happens to the cluster, and to single programs.

The cluster's faults follow each other with a rest in between. Otherwise a program could miss every moment in which the
cluster serves, which is the same as being cut off alone. A fault bites if it meets a running block.
"""

from collections.abc import Callable, Collection, Iterable
from functools import partial

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.programs.operator import Operator
from garbagetruck.chaos.simulator.programs.program import TTL_S, Application, Program
from garbagetruck.chaos.simulator.raft.host import Host

OF_THE_CLUSTER = ("outage", "restarts", "cut_node", "slow")
OF_A_PROGRAM = ("cut_off", "crash", "close", "revoke", "refuse")
CUTS = ("cut_off", "silence")
CANCEL = "cancel"
FAULTS = (*OF_THE_CLUSTER, *OF_A_PROGRAM, CANCEL)

LAST_S = (0.5 * TTL_S, 1.1 * TTL_S, 1.5 * TTL_S, 2.5 * TTL_S)
REST_S = (TTL_S, 2 * TTL_S)
BETWEEN_S = (1.0, 6.0)
"""From one fault of a program to the next."""
SLOW_MS = (1.0, 60.0)
SILENT = 2 / 3
"""The share of cuts in which the cluster does not hear the program."""


class ProgramFaults:
    """Draws from `kinds`. `programs` has the latest run of each program."""

    def __init__(
        self,
        *,
        application: Application,
        network: Network,
        hosts: list[Host],
        programs: dict[str, Program],
        operator: Operator,
        kinds: Collection[str],
    ) -> None:
        self._application = application
        self._world = application.world
        self._network = network
        self._hosts = hosts
        self._programs = programs
        self._operator = operator
        self._kinds = [each for each in kinds if each != "cut_node" or len(hosts) > 1]
        self._chance = self._world.random("faults")
        self.troubled: set[str] = set()
        """The programs that have a fault now."""
        self.spares_programs = False
        """While this is set, no fault of a program begins."""

    @property
    def busy(self) -> list[Program]:
        """The programs that run a block, and have no fault."""
        return [each for each in self._programs.values() if each.blocks and each.name not in self.troubled]

    def start(self) -> None:
        self._after(self._chance.uniform(*BETWEEN_S), self._strike_cluster)
        self._after(self._chance.uniform(*BETWEEN_S), self._strike_program)

    def _strike_cluster(self) -> None:
        if drawn := self._draw(OF_THE_CLUSTER):
            kind, last_s = drawn
            self._note(kind, last_s, "the cluster", bites=bool(self._application.oracle.blocks))
            self._after(last_s, getattr(self, kind)(last_s))
            self._after(last_s + self._chance.uniform(*REST_S), self._strike_cluster)

    def _strike_program(self) -> None:
        if drawn := self._draw(OF_A_PROGRAM):
            kind, last_s = drawn
            if self.busy and not self.spares_programs:
                self.strike(kind, self._chance.choice(self.busy), last_s)
            self._after(self._chance.uniform(*BETWEEN_S), self._strike_program)

    def strike(self, kind: str, program: Program, last_s: float) -> None:
        self._note(kind, last_s, program.name, bites=True)
        self.troubled.add(program.name)
        program.troubled_until_ns = program.now_ns + last_s * NS_PER_S
        if kind in CUTS:
            program.note_cut(last_s)
        self._after(last_s, getattr(self, kind)(program))
        self._after(last_s, partial(self.troubled.remove, program.name))

    def _draw(self, kinds: Iterable[str]) -> tuple[str, float] | None:
        """A kind and how long it lasts, so that it is over when the programs quit."""
        left_s = (self._application.quit_ns - self._world.now_ns) / NS_PER_S
        chosen = [each for each in kinds if each in self._kinds]
        if not chosen or left_s <= 0:
            return None
        return self._chance.choice(chosen), min(self._chance.choice(LAST_S), left_s)

    def _note(self, kind: str, last_s: float, whom: str, *, bites: bool) -> None:
        self._world.note(f"fault {kind} for {last_s:.1f} s, of {whom}")
        self._application.bitten[kind] += bites

    def _after(self, delay_s: float, action: Callable[[], object]) -> None:
        self._world.after(int(delay_s * NS_PER_S), action)

    # -- Each kind begins its fault, and returns what ends it ----------------------------------------------------------

    def outage(self, _last_s: float) -> Callable[[], None]:
        """All nodes, or a majority, are killed, lose power, or are stopped."""
        stop = self._chance.choice((Host.kill, Host.pull_plug, Host.pause))
        for host in self._chance.sample(self._hosts, self._chance.randint(len(self._hosts) // 2 + 1, len(self._hosts))):
            stop(host)
        return self._heal

    def restarts(self, last_s: float) -> Callable[[], None]:
        """One node after the other is killed and started."""
        each_s = last_s / len(self._hosts)
        for position, host in enumerate(self._hosts):
            self._after(position * each_s, host.kill)
            self._after((position + 0.5) * each_s, host.start)
        return self._heal

    def cut_node(self, _last_s: float) -> Callable[[], None]:
        """A node cannot reach its peers, and programs still reach it."""
        self._network.isolate(self._chance.choice(self._hosts).name, [each.name for each in self._hosts])
        return self._heal

    def slow(self, _last_s: float) -> Callable[[], None]:
        """Messages take longer, so that calls overtake each other."""
        self._network.conditions.delay_ms = SLOW_MS
        return self._heal

    def _heal(self) -> None:
        self._world.note("the cluster is healed")
        self._network.heal()
        for host in self._hosts:
            host.mend()

    def cut_off(self, program: Program) -> Callable[[], None]:
        """The program alone is silent, or gets no answers."""
        if self._chance.happens(SILENT):
            return self.silence(program)
        answers = {(host.name, program.name) for host in self._hosts}
        self._network.conditions.cut.update(answers)
        return lambda: self._network.conditions.cut.difference_update(answers)

    def silence(self, program: Program) -> Callable[[], None]:
        """The program alone loses its network, or is stopped."""
        if self._chance.happens(1 / 2):
            program.process.pause()
            return program.process.resume
        self._network.apart.add(program.name)
        return partial(self._network.apart.discard, program.name)

    def crash(self, program: Program) -> Callable[[], None]:
        """The program is killed, and started again."""
        program.kill()
        return partial(self._restart, program)

    def close(self, program: Program) -> Callable[[], None]:
        """The program gets SIGTERM, and is replaced after a while."""
        program.terminate()
        return partial(self._restart, program)

    def _restart(self, program: Program) -> None:
        if program.process.alive:
            program.kill()
        again = Program(self._application, program.name, program.endpoints, resume=program.resume)
        self._programs[program.name] = again
        again.start()

    def revoke(self, program: Program) -> Callable[[], None]:
        """An operator closes the session of one of the program's blocks."""
        session_id = self._chance.choice(program.blocks).session_id
        program.ended_sessions.append(session_id or program.session)
        self._operator.revoke(session_id or program.session.id)
        return lambda: None

    def refuse(self, program: Program) -> Callable[[], None]:
        """The program's token is missing from the grants for a while."""
        self._operator.grant(program.name, valid=False)
        return partial(self._operator.grant, program.name, valid=True)
