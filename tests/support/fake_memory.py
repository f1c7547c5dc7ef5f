"""A stand-in for a node's memory readings."""

from garbagetruck.base.units import MIB
from garbagetruck.cluster.machine.reads.totals import Holdings


class Process:
    """The memory and the machine of a node that is capped at 300 MiB."""

    resident_mib = leases = history_mib = collections = 0

    def resident_bytes(self):
        return self.resident_mib * MIB

    def limit_bytes(self):
        return 300 * MIB

    def trim(self):
        pass

    def collect(self):
        self.collections += 1

    def count_totals(self):
        return Holdings(leases=self.leases)

    def estimated_bytes(self):
        return self.leases * 1_200 + self.history_mib * MIB
