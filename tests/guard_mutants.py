"""A pytest plug-in that switches off one guard which the simulators reach seldom or never. `GUARD_MUTANT` names it."""

import os
import pkgutil

import pytest

from garbagetruck.chaos.mutants.patch import temporary_patch
from garbagetruck.cluster.machine.holders.brakes import missing_holders
from garbagetruck.cluster.machine.state import kinds


async def _nothing(*_):
    return None


async def _yes(*_):
    return True


def _only_the_leaf(shown, trusted):
    from garbagetruck.cluster.access.chains import Chain, build_link

    return Chain((build_link(shown[0], is_trusted=shown[0] in trusted),))


def _reading_the_kind_late(state, lease, kind, note_expiry=missing_holders.record_lease_expiry):
    note_expiry(state, lease, kinds.kind_of(state, lease) if state.features.departures else kind)


MUTANTS = {
    "nothing-is-in-doubt": (
        "cluster.machine.lost_writes.doubts.is_in_doubt",
        lambda *_: False,
        "unit/machine/lost_writes/test_doubts.py::test_i14_no_end_of_a_lease_ends_the_doubt",
    ),
    "an-older-lease-asks-its-resource-too-late": (
        "cluster.machine.holders.brakes.missing_holders.record_lease_expiry",
        _reading_the_kind_late,
        "released/test_random_upgrades.py",
    ),
    "a-released-level-gets-a-new-rule": (
        "cluster.machine.leasing.comebacks.record_lost_lease",
        lambda *_, **__: None,
        "released/test_random_upgrades.py::test_i1_i3_i4_i9_hold_across_an_upgrade[f422cee9]",
    ),
    "a-silent-holder-passes-for-exited": (
        "cluster.machine.holders.streams.is_stream_closed",
        lambda *_: True,
        "unit/machine/holders/brakes/test_departures.py::test_i1_holder_stays_silent[heartbeat_follows]",
    ),
    "a-scale-in-forgets-an-early-loss": (
        "cluster.machine.records.resources.Resource.lost_a_renewed_lease",
        False,
        "unit/machine/holders/brakes/test_scale_ins.py::test_i1_lease_that_expired_long_before_the_brake_is_held[session]",
    ),
    "the-kernel-is-not-asked": (
        "cluster.handlers.file.uses.is_locked",
        lambda *_: False,
        "integration/cleanup/test_file_uses.py::test_i18_locked_thing_is_not_observed",
    ),
    "a-block-takes-no-lock": (
        "base.in_use.Lock.take",
        lambda _: None,
        "integration/temporary/test_blocks.py::test_i18_block_locks_its_thing",
    ),
    "what-is-still-written-goes": (
        "cluster.handlers.file.uses._find_change_time",
        lambda *_: 0.0,
        "integration/cleanup/test_file_uses.py::test_i18_change_anywhere_within_is_a_use",
    ),
    "a-death-asks-for-no-quiet": (
        "cluster.machine.holders.witnesses.record_holder_death",
        lambda *_: None,
        "unit/machine/holders/test_witnesses.py::test_i18_thing_of_a_dead_holder_must_be_quiet",
    ),
    "replacements-keep-the-brake-off": (
        "cluster.machine.holders.brakes.replacements.count_newcomers",
        lambda *_: 0,
        "unit/machine/holders/brakes/test_departures.py::test_i1_replaced_pods_that_are_cut_off_lose_nothing",
    ),
    "an-earlier-life-outlasts-a-restore": (
        "cluster.machine.leasing.acquiring._forget_superseded_resources",
        lambda *_: None,
        "integration/test_guarantees.py::test_i9_return_forgets_all_earlier_owners",
    ),
    "a-restored-step-runs-unasked": (
        "cluster.machine.cleaning.restored.recheck_first_step_if_restored",
        lambda _state, resource: resource,
        "integration/cleanup/test_restored_cleanups.py",
    ),
    "an-old-trash-note-passes-for-ours": (
        "cluster.handlers.file.removal.Removal._is_trash_entry_for_other_file",
        lambda *_: False,
        "integration/cleanup/test_file_earlier_lives.py::test_i13_file_written_after_restore_is_removed",
    ),
    "a-restore-undoes-a-release": (
        "client.session.registration.Registration._repeat_releases",
        _nothing,
        "end_to_end/test_comebacks.py::test_i14_i15_session_repeats_a_release_that_the_backup_lacks[failed-python]",
    ),
    "an-unlisted-key-is-gone": (
        "cluster.handlers.s3.store.Store._look_up_object",
        _nothing,
        "integration/cleanup/test_s3_unlisted.py::test_i13_minio_key_below_an_object_is_deleted",
    ),
    "aiohttp-repeats-a-delete": (
        "cluster.handlers.s3.connection.send_once",
        lambda request, send: send(request),
        "integration/cleanup/test_s3_answers.py::test_i8_failed_delete_is_not_resent[hang_up]",
    ),
    "a-holder-that-renews-has-no-timers": (
        "cluster.machine.state.kinds.is_unrenewed",
        lambda state, lease: lease.holder not in state.renewers.get(lease.namespace, ()),
        "unit/machine/state/test_kinds.py::test_i4_timers_of_renewing_holders_engage_no_brake",
    ),
    "a-ticket-admits-nobody": (
        "cluster.machine.leasing.admissions.ticket_admits",
        lambda *_: False,
        "unit/machine/state/test_kinds.py::test_i12_ticket_admits_one_lease_at_a_time",
    ),
    "an-untracked-keep-records-nothing": (
        "client.temporary.leasing.Leasing.keep",
        _nothing,
        "integration/temporary/test_blocks.py::test_i14_untracked_thing_is_kept_under_its_path",
    ),
    "a-link-leaves-its-folder-unheld": (
        "client.temporary.places.iter_traversed_places",
        lambda _: (),
        "integration/temporary/test_blocks.py::test_i1_use_holds_both_ends_of_a_link",
    ),
    "a-remembered-folder-is-still-the-root": (
        "client.temporary.places.read_root_identity",
        lambda _: None,
        "integration/temporary/test_blocks.py::test_i16_new_things_follow_a_root_that_was_copied",
    ),
    "keep-as-renames-what-others-hold": (
        "client.temporary.leasing.Leasing.is_alone",
        _yes,
        "integration/temporary/test_keep_as.py::test_i1_what_another_claims_stays_where_it_is[use]",
    ),
    "scan-trusts-its-parser": (
        "survey.lists.mentions.Mentions.find_mention",
        lambda *_: "",
        "integration/scan/test_misread.py::test_unread_column_is_never_imported",
    ),
    "only-the-leaf-certificate-counts": (
        "cluster.access.certificates.build_chain",
        _only_the_leaf,
        "unit/api/test_chains.py::test_i12_authority_expires_while_node_runs",
    ),
    "other-tenants-end-a-page": (
        "cluster.api.history.SEARCH_SHARE",
        0,
        "unit/api/test_tenants.py::test_history_shows_no_trace_of_others",
    ),
}
"""By name: the attribute, what replaces it, and the test that must fail."""


@pytest.fixture(autouse=True)
def planted():
    attribute, value, _ = MUTANTS[os.environ["GUARD_MUTANT"]]
    owner, _, name = f"garbagetruck.{attribute}".rpartition(".")
    with temporary_patch() as patch:
        patch.setattr(pkgutil.resolve_name(owner), name, value)
        yield
