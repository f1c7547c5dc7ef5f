"""Combines the queries of all folders."""

from garbagetruck.cluster.machine.cleaning import CleanupQueries, ReadyQueries
from garbagetruck.cluster.machine.erasing import ErasureQueries
from garbagetruck.cluster.machine.holders import HolderQueries
from garbagetruck.cluster.machine.holders.brakes import BrakeQueries
from garbagetruck.cluster.machine.keeping import KeepQueries
from garbagetruck.cluster.machine.leasing import LeaseQueries
from garbagetruck.cluster.machine.lost_writes import LostWriteQueries
from garbagetruck.cluster.machine.reads.clock import ClockQueries
from garbagetruck.cluster.machine.reads.deletions import DeletionQueries
from garbagetruck.cluster.machine.reads.events import EventQueries
from garbagetruck.cluster.machine.reads.expectations import ExpectationQueries
from garbagetruck.cluster.machine.reads.lateness import LatenessQueries
from garbagetruck.cluster.machine.reads.lease_lists import LeaseLists
from garbagetruck.cluster.machine.reads.members import MemberQueries
from garbagetruck.cluster.machine.reads.resource_lists import ResourceLists
from garbagetruck.cluster.machine.reads.settings import SettingQueries
from garbagetruck.cluster.machine.reads.stories import StoryQueries
from garbagetruck.cluster.machine.reads.totals import TotalQueries
from garbagetruck.cluster.machine.references import PlaceQueries
from garbagetruck.cluster.machine.resources import ResourceQueries
from garbagetruck.cluster.machine.targets import TargetQueries


class Queries(
    LeaseQueries,
    ResourceQueries,
    TargetQueries,
    KeepQueries,
    HolderQueries,
    BrakeQueries,
    LostWriteQueries,
    PlaceQueries,
    CleanupQueries,
    ReadyQueries,
    ErasureQueries,
    LeaseLists,
    ResourceLists,
    StoryQueries,
    ExpectationQueries,
    LatenessQueries,
    EventQueries,
    DeletionQueries,
    TotalQueries,
    ClockQueries,
    MemberQueries,
    SettingQueries,
):
    """The read-only methods of `Machine`."""
