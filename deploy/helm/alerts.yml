# Alerts for Prometheus: name this file under `rule_files`. docs/reference/metrics.md describes the metrics.
# The rules group by job, so scrape each cluster as a job of its own.
# An alert is critical only if somebody must act tonight: holders cannot renew, data is at risk, or a disk is about to
# fill. A warning means that somebody must act. Whatever ends by itself without harm raises no alert.
# `garbagetruck status` and the console rank alike, by cluster/notices.
groups:
  - name: garbagetruck
    rules:
      # A node that is down has no metrics. The rule finds it by its job's name, or by its metrics of the last day.
      - alert: GarbageTruckNodeDown
        expr: (up{job=~".*garbagetruck.*"} or (up and on (job, instance) last_over_time(garbagetruck_ready[1d]))) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            Start it with its own data folder. If that is lost, replace the node (docs/operations/machines.md).
      # Service discovery drops the target of a pod that is gone, so only the other nodes know that it is missing.
      - alert: GarbageTruckNodeMissing
        expr: >-
          max by (job) (garbagetruck_members) - count by (job) (up{job=~".*garbagetruck.*"} or (up and on (job,
          instance) last_over_time(garbagetruck_ready[1d]))) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} members of {{ $labels.job }} are not among Prometheus's targets"
          description: >-
            `garbagetruck status` names the nodes that are down; see why their pods do not run. If all are up, add them
            to the job.
      # This rule and WithoutLeader wait long enough for the restart of a cluster that has one node.
      - alert: GarbageTruckMajorityDown
        expr: >-
          avg by (job) (up{job=~".*garbagetruck.*"} or (up and on (job, instance)
          last_over_time(garbagetruck_ready[1d]))) <= 0.5
          unless max by (job) (garbagetruck_server_is_leader) == 1
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "No majority of the nodes of {{ $labels.job }} answers"
          description: >-
            No lease is taken or renewed, and nothing is deleted. Start the nodes with their own data folders.
      - alert: GarbageTruckNotScraped
        expr: >-
          (group by (job) (last_over_time(garbagetruck_ready[1d])) unless group by (job) (garbagetruck_ready))
          or on () absent(garbagetruck_ready)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has metrics of no node of {{ or $labels.job `GarbageTruck` }}"
          description: "Either all nodes are down, or Prometheus has lost its targets."
      - alert: GarbageTruckWithoutLeader
        expr: max by (job) (garbagetruck_server_has_leader) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader: no lease is taken or renewed"
          description: Nothing is deleted meanwhile, and cluster time stands still. See which nodes are down with `garbagetruck status`.
      - alert: GarbageTruckNodeNotReady
        expr: garbagetruck_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot answer clients"
          description: Its page /readyz says why.
      # A starved node, or a link that loses large packets, passes some checks. The second half finds nodes that are up,
      # and have no connection to check.
      - alert: GarbageTruckNodeSick
        expr: >-
          max_over_time(garbagetruck_checks_failing[1m]) > 0
          or garbagetruck_peers_connected < on (job) group_left () count by (job) (garbagetruck_ready == 1) - 1
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but its disk, its processor or a link to another node fails"
          description: >-
            `garbagetruck status` says what has failed. Stop no other node meanwhile, unless `--safe-to-stop` allows it
            (docs/operations/node-failures.md).
      # Each node that has just restarted explains one change of leader.
      - alert: GarbageTruckFrequentElections
        expr: >-
          round(max by (job) (increase(garbagetruck_server_leader_changes_seen_total[15m]))) > 3
          unless round(max by (job) (increase(garbagetruck_server_leader_changes_seen_total[15m])))
          - count by (job) (time() - process_start_time_seconds < 20 * 60) <= 3
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} has changed {{ $value }} times in 15 minutes"
          description: >-
            Calls and cleanups wait during each election. Look for a slow disk, a node without enough CPU, or lost
            packets between the nodes. On a slow network, raise `raft.election_timeout_min` and `_max`.
      # 0.256 is the bound of a bucket, so this is exact: more than one commit in a hundred took longer.
      - alert: GarbageTruckCommitsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, le) (rate(garbagetruck_commit_latency_seconds_bucket[5m]))) > 0.256
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One commit in a hundred of {{ $labels.job }} takes {{ $value | humanizeDuration }} or more"
          description: >-
            Every write waits for the disks of a majority. Check those disks, the leader's CPU, and the round trip
            between the nodes.
      - alert: GarbageTruckClockSlow
        expr: min by (job) (garbagetruck_cluster_clock_speed_ratio) < 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Cluster time of {{ $labels.job }} runs at {{ $value | humanizePercentage }} of real time"
          description: >-
            Leases expire late and cleanups start late; nothing is deleted early. Check the leader's load and disk, and
            the round trip between the nodes.
      # Refusals do not count. Some of them are UNAVAILABLE, so the second half finds the faults of that code by reason.
      - alert: GarbageTruckCallsFail
        expr: >-
          sum by (job) (rate(grpc_server_handled_total{grpc_type="unary",grpc_method!="Poll",
          grpc_service=~"garbagetruck.*",grpc_code=~"(?i)internal|unknown|data_?loss|deadline_?exceeded"}[5m]))
          / sum by (job) (rate(grpc_server_handled_total{grpc_type="unary",grpc_method!="Poll",
          grpc_service=~"garbagetruck.*"}[5m])) > 0.01
          or sum by (job) (rate(garbagetruck_server_proposals_failed_total{
          reason!~"StorageLow|MemoryLow|FeatureNotEnabled"}[5m]))
          / sum by (job) (rate(grpc_server_handled_total{grpc_type="unary",grpc_method!="Poll",
          grpc_service=~"garbagetruck.*"}[5m])) > 0.01
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than one call in a hundred to {{ $labels.job }} fails through a fault of the cluster"
          description: >-
            The board shows the status codes, and the nodes' logs the errors. If `garbagetruck status` is healthy, the
            cluster is probably overloaded. INTERNAL is a bug; please report it with the log.
      - alert: GarbageTruckStatesDiffer
        expr: max by (job) (garbagetruck_digests_differ) == 1 or sum by (job) (increase(garbagetruck_digest_differences_total[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Nodes of {{ $labels.job }} do not agree on the state, and clean nothing"
          description: docs/operations/node-failures.md says what to do before you resume cleanups.
      # Five minutes are too long to wait for a turn, and an hour for anything else. A hold is somebody's decision.
      # The reason may change at every attempt, so it is no label of the alert: that would restart `for`.
      # Without `honor_labels`, as on OpenShift, our label `namespace` arrives as `exported_namespace`. The alert keeps
      # that label, too, because OpenShift overwrites the `namespace` of every alert.
      - alert: GarbageTruckOrphansNotReclaimed
        expr: >-
          max by (job, namespace, exported_namespace) (label_replace(
            garbagetruck_stuck_seconds > 3600
            or garbagetruck_stuck_seconds{reason=~"due|sweep"} > 300
            and on (job, instance) garbagetruck_server_is_leader == 1,
            "namespace", "$1", "exported_namespace", "(.+)"
          ))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Something in namespace {{ $labels.namespace }} of {{ $labels.job }} has been due for
            {{ $value | humanizeDuration }}, and is not deleted
          description: >-
            {{ $label := "namespace" }}{{ if $labels.exported_namespace }}{{ $label = "exported_namespace" }}{{ end -}}
            It waits for:{{ range printf `group by (reason) (garbagetruck_overdue_seconds{job=%q,%s=%q} > 300
            and on (job, instance) garbagetruck_server_is_leader == 1)` $labels.job $label $labels.namespace | query }}
            {{ .Labels.reason }};{{ end }} see `garbagetruck status` and docs/operations/stuck-cleanups.md.
      - alert: GarbageTruckDeadLetters
        expr: max by (job) (garbagetruck_cleanups{state="dead_letter"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} dead letters: they wait for an operator"
          description: docs/operations/stuck-cleanups.md says how to retry or settle them.
      - alert: GarbageTruckThingsInDoubt
        expr: max by (job) (garbagetruck_resources_in_doubt) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} things in doubt after a restore: they wait for an operator"
          description: docs/operations/disaster-recovery.md says how to keep them, or let them go.
      - alert: GarbageTruckPlaceBlocked
        expr: max by (job, handler, place) (garbagetruck_place_blocked) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} deletes nothing in the place {{ $labels.place }} of {{ $labels.handler }}"
          description: >-
            Its files are safe, but its garbage stays, and deleted files may not come back. `garbagetruck status` says
            why, and what to do (docs/operations/stuck-cleanups.md).
      # The rows may have been deleted by mistake, and are easiest to put back soon. So this rule waits only briefly.
      - alert: GarbageTruckApprovalNeeded
        expr: max by (job, handler, place) (garbagetruck_place_values_awaiting_approval) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value }} files or values of the place {{ $labels.place }} of {{ $labels.handler }} in {{ $labels.job }}
            wait for an approval
          description: >-
            Many files have lost their rows, many rows lack their files, or a deleted file is wanted back.
            `garbagetruck handler approve` shows which before it asks. If rows were deleted by mistake, put them back
            instead (docs/operations/stuck-cleanups.md).
      - alert: GarbageTruckFleetNotHeard
        expr: max by (job) (garbagetruck_holders_cut_off) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} holders of {{ $labels.job }} went silent without exiting, and may be cut off"
          description: >-
            The silence wait and then a brake keep what they held, up to their limits. Mend their network. If they are
            gone for good, `garbagetruck status` says how to go on (docs/operations/brakes.md).
      - alert: GarbageTruckBrakeEngaged
        expr: max by (job) (garbagetruck_brakes_needing_operator) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} brakes of {{ $labels.job }} are engaged: many holders may not reach the cluster"
          description: >-
            What they held is deleted when the brake ends. `garbagetruck status` says when that is, and how to go on
            sooner. If they are only cut off and will not be back by then, pause cleanups.
      - alert: GarbageTruckCleanupsFindNothing
        expr: max by (job) (garbagetruck_namespaces_finding_nothing) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Most cleanups find nothing to delete in {{ $value }} namespaces of {{ $labels.job }}"
          description: If they name the wrong place, the real data stays. `garbagetruck status` gives an example.
      - alert: GarbageTruckHandlerFails
        expr: max by (job) (garbagetruck_breakers_open) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} handlers of {{ $labels.job }} fail, and are tried one cleanup at a time"
          description: "`garbagetruck status` names them. See docs/operations/brakes.md."
      - alert: GarbageTruckHandlerMissing
        expr: max by (job) (garbagetruck_cleanups_of_unknown_handlers) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} cleanups of {{ $labels.job }} wait for a handler that the leader does not have"
          description: Configure it on every node; `garbagetruck cleanup preview` names it.
      - alert: GarbageTruckHandlerDisabled
        expr: garbagetruck_cleanup_handlers_disabled > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} handlers of {{ $labels.instance }} clean nothing while it leads"
          description: "`garbagetruck status` names them and says why. They are tried again by themselves."
      - alert: GarbageTruckStoreUnusable
        expr: garbagetruck_store_unusable == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cleans nothing with {{ $labels.handler }} (its store: {{ $labels.cause }})"
          description: >-
            Mount its volume, or mend its configuration. `garbagetruck status` prints the command that lets cleanups go
            on: `leader transfer`, or `handler accept` after a move.
      - alert: GarbageTruckHandlersFileInvalid
        expr: garbagetruck_handlers_file_invalid == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has refused a change of its handlers"
          description: >-
            The last good handlers stay in force only until it restarts. `garbagetruck status` names the error; mend the
            file, which is read again by itself.
      - alert: GarbageTruckHandlersDiffer
        expr: count by (job) (count by (job, digest) (garbagetruck_handlers_info{digest!=""})) > 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The nodes of {{ $labels.job }} have different handlers"
          description: "Cleanups depend on which node leads. Give every node the same handlers."
      # With `when_absent = "discard"`, hosts are expected to vanish, even the last one.
      - alert: GarbageTruckWorkerAbsent
        expr: >-
          max by (job, handler) (garbagetruck_handler_cleanups_without_worker and garbagetruck_handler_workers == 0) > 0
          unless max by (job, handler) (garbagetruck_handler_discards_when_absent) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} cleanups of {{ $labels.job }} wait, because {{ $labels.handler }} has no worker"
          description: >-
            Start a worker; if one runs, its log says why it cannot connect. After the handler's `absent_max` the
            cleanups become dead letters.
      - alert: GarbageTruckHostsAbsent
        expr: >-
          max by (job, handler) (garbagetruck_handler_absent_hosts and garbagetruck_handler_workers > 0) > 0
          unless max by (job, handler) (garbagetruck_handler_discards_when_absent) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Cleanups of {{ $labels.handler }} in {{ $labels.job }} wait for {{ $value }} hosts without a worker"
          description: >-
            `garbagetruck handler list` names the hosts; start their workers. The cleanups of a host that is gone for
            good become dead letters after the handler's `absent_max`; give them up then, or set `when_absent`
            (docs/operations/stuck-cleanups.md).
      - alert: GarbageTruckDiskAlmostFull
        expr: garbagetruck_storage_low == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is almost full: new leases are refused"
          description: Renewals and releases go on. Free some space; no restart is needed.
      # The trash counts as free while a floor purges it in time, that is, while at least half of the floor is free
      # and no purge fails. A floor also keeps 5% of the inodes free, so the same holds for them.
      - alert: GarbageTruckStoreAlmostFull
        expr: >-
          min by (job, handler, store) (
            garbagetruck_store_free_bytes / garbagetruck_store_size_bytes < 0.1
            unless (
              (garbagetruck_store_free_bytes + garbagetruck_trash_bytes) / garbagetruck_store_size_bytes >= 0.1
              and (garbagetruck_store_floor_bytes > 0) <= 2 * garbagetruck_store_free_bytes
              unless max_over_time(garbagetruck_trash_purge_failing[2m]) == 1
            )
            or garbagetruck_store_free_inodes / (garbagetruck_store_size_inodes > 0) < 0.1
            unless (
              garbagetruck_store_free_inodes / garbagetruck_store_size_inodes >= 0.025
              and garbagetruck_store_floor_bytes > 0 and garbagetruck_trash_entries > 0
              unless max_over_time(garbagetruck_trash_purge_failing[2m]) == 1
            )
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Store {{ $labels.store }} of {{ $labels.handler }} in {{ $labels.job }} has {{ $value | humanizePercentage }} of its space or inodes free"
          description: >-
            `garbagetruck status` shows how much its trash takes. Purge that (`garbagetruck trash purge --help`), give
            the handler a floor (`free_space_min`), or enlarge the disk.
      - alert: GarbageTruckStoreBelowFloor
        expr: >-
          min by (job, handler, store) (
            garbagetruck_store_free_bytes + garbagetruck_trash_bytes < garbagetruck_store_floor_bytes
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Store {{ $labels.store }} of {{ $labels.handler }} in {{ $labels.job }} stays below its floor of free space"
          description: >-
            Even without its trash, only {{ $value | humanize1024 }}B are free. New entries of the trash are purged at
            once, and cannot be restored. Free some space, or enlarge the disk.
      # The metric is 0 for a moment when a purge begins again.
      - alert: GarbageTruckPurgesFail
        expr: max by (job, handler, store) (max_over_time(garbagetruck_trash_purge_failing[5m])) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The trash in store {{ $labels.store }} of {{ $labels.handler }} in {{ $labels.job }} cannot be purged"
          description: "It keeps data for too long, and may fill the disk. `garbagetruck status` names the node and the error."
      - alert: GarbageTruckArchiveLags
        expr: max by (job) (garbagetruck_snapshot_archive_lag_seconds) > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The storage of {{ $labels.job }} is {{ $value | humanizeDuration }} behind: a restore would lack these writes"
          description: Nodes serve without it, and catch up by themselves. `garbagetruck status` says why it cannot be used.
      - alert: GarbageTruckHistoryLags
        expr: max by (job) (garbagetruck_history_lag_seconds and garbagetruck_server_is_leader == 1) > 300
        labels: {severity: warning}
        annotations:
          summary: "The history of cleanups of {{ $labels.job }} is {{ $value | humanizeDuration }} behind"
          description: >-
            `garbagetruck status` says why. The nodes catch up by themselves, but keep the outcomes only in memory:
            leave at least one of them running, or the history gets a gap.
      - alert: GarbageTruckHistoryHasGap
        expr: time() - max by (job) (garbagetruck_history_last_gap_timestamp_seconds > 0) < 86400
        labels: {severity: warning}
        annotations:
          summary: "The history of cleanups of {{ $labels.job }} has a gap that ended {{ $value | humanizeDuration }} ago"
          description: >-
            Things that were deleted in that period may have no row. `garbagetruck cleanup history -A` says when and
            why. This alert ends a day after the gap.
      - alert: GarbageTruckMemoryFilling
        expr: garbagetruck_memory_used_bytes / (garbagetruck_memory_limit_bytes > 0) > 0.4
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory"
          description: "New leases are refused at about half. The console's page Holders shows the holders with the most leases."
      - alert: GarbageTruckMemoryAlmostFull
        expr: garbagetruck_memory_low == 1
        labels: {severity: critical}
        annotations:
          summary: "The memory of {{ $labels.instance }} is almost used up: new leases are refused"
          description: >-
            Renewals and releases go on, but a program cannot protect what it begins to use. Release leases, or give
            the nodes more memory, one by one.
      # A full memory of keeps is normal. These two rules ask whether it covers two days (172800 seconds, 48 hours).
      # This one looks ahead, by the average rate of keeps and by that of the last hour.
      - alert: GarbageTruckKeepsFilling
        expr: >-
          max by (job) (garbagetruck_keeps_used_bytes / (garbagetruck_keeps_limit_bytes > 0)) > 0.7
          and (
            max by (job) (garbagetruck_keeps_reach_seconds * garbagetruck_keeps_limit_bytes / garbagetruck_keeps_used_bytes)
            < 172800
            or max by (job) (garbagetruck_keeps_used_bytes) - max by (job) (garbagetruck_keeps_used_bytes offset 1h)
            > max by (job) (garbagetruck_keeps_limit_bytes) / 48
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            The memory of keeps of {{ $labels.job }} is {{ $value | humanizePercentage }} full, and at this rate will
            cover less than two days
          description: >-
            When it is full, the oldest keeps are forgotten. `garbagetruck namespace limits` shows the budget; raise it
            with `--keeps-mib-max`, if every node has the memory.
      - alert: GarbageTruckKeepsForgotten
        # Not `increase`: a node that replays its log counts old keeps again.
        expr: >-
          max by (job) (garbagetruck_keeps_reach_seconds) < 172800
          and max by (job) (garbagetruck_keeps_forgotten_total)
          > max by (job) (garbagetruck_keeps_forgotten_total offset 30m)
          and max by (job) (garbagetruck_keeps_limit_bytes) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} forgets keeps after only {{ $value | humanizeDuration }}"
          description: >-
            A job that is retried later than that can get a kept thing deleted. Raise `--keeps-mib-max` of
            `garbagetruck namespace limits`.
      - alert: GarbageTruckKeepsNotRemembered
        expr: max by (job) (garbagetruck_keeps_limit_bytes) == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} does not remember keeps: a job that is retried can get a kept thing deleted"
          description: >-
            Once every program that erases kept things uses `unkeep`, run
            `garbagetruck namespace limits --keeps-mib-max 64` (docs/operations/namespaces.md). If you chose 0, remove
            this rule.
      - alert: GarbageTruckOrphansContainKeeps
        expr: max by (job) (garbagetruck_cleanups_containing_keeps) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} orphans of {{ $labels.job }} are not cleaned, because they contain something kept"
          description: "They wait for an operator. `garbagetruck status` says how to find them."
      - alert: GarbageTruckCleanupsPaused
        expr: max by (job) (garbagetruck_cleanups_paused + garbagetruck_namespaces_paused) > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "Cleanups of {{ $labels.job }} have been paused for a day"
          description: "`garbagetruck status` says why, and how to resume."
      - alert: GarbageTruckGrantsFileInvalid
        expr: garbagetruck_grants_file_invalid == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its grants file"
          description: >-
            The last good grants stay in force only until it restarts. `garbagetruck status` names the error.
      - alert: GarbageTruckGrantsDiffer
        expr: count by (job) (count by (job, mode, digest) (garbagetruck_access_info)) > 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The nodes of {{ $labels.job }} have different grants or access modes"
          description: "A caller's rights depend on the node that it asks. Give every node the same file and mode."
      - alert: GarbageTruckCallersRefused
        expr: time() - max by (job) (garbagetruck_access_last_refusal_timestamp_seconds) < 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} keeps refusing calls, or would with enforce"
          description: "`garbagetruck status` names the grants and methods."
      - alert: GarbageTruckResourcesHeldByRefusal
        expr: max by (job) (garbagetruck_resources_held_by_refusal) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} keeps {{ $value }} resources because their holders were refused"
          description: "Mend the grant, and remove the holds once the holders are back (docs/operations/security.md)."
      - alert: GarbageTruckCertificateInvalid
        expr: garbagetruck_api_certificate_invalid == 1
        labels: {severity: critical}
        annotations:
          summary: "Clients cannot connect to {{ $labels.instance }}: its API certificate is not valid now"
          description: >-
            Cluster time stands still while it leads. Replace it; no restart is needed (docs/operations/security.md).
      - alert: GarbageTruckCertificateFilesInvalid
        expr: garbagetruck_api_tls_invalid == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use the files of its API certificate"
          description: "`garbagetruck status` names the error. Mend it before the node restarts."
      # A certificate must also be in the last quarter, sixth or tenth of its lifetime, as in cluster/access/expiry.py.
      # Tokens report no lifetime, so only the days count for them.
      - alert: GarbageTruckCredentialExpiresIn30Days
        expr: >-
          garbagetruck_credential_expiry_timestamp_seconds - time() < 30 * 86400
          unless garbagetruck_credential_expiry_timestamp_seconds - time() >= garbagetruck_credential_lifetime_seconds / 4
          unless (
            garbagetruck_credential_expiry_timestamp_seconds - time() < 7 * 86400
            unless garbagetruck_credential_expiry_timestamp_seconds - time() >= garbagetruck_credential_lifetime_seconds / 6
          )
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.name }} expires in {{ $value | humanizeDuration }}"
          description: "Replace it; no restart is needed (docs/operations/security.md)."
      - alert: GarbageTruckCredentialExpiresIn7Days
        expr: >-
          garbagetruck_credential_expiry_timestamp_seconds - time() < 7 * 86400
          unless garbagetruck_credential_expiry_timestamp_seconds - time() >= garbagetruck_credential_lifetime_seconds / 6
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.name }} expires within a week, or has expired"
          description: "Replace it now; no restart is needed (docs/operations/security.md)."
      - alert: GarbageTruckCredentialExpiresIn1Day
        expr: >-
          garbagetruck_credential_expiry_timestamp_seconds - time() < 86400
          unless garbagetruck_credential_expiry_timestamp_seconds - time() >= garbagetruck_credential_lifetime_seconds / 10
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.name }} expires within a day, or has expired"
          description: "Replace it now; no restart is needed (docs/operations/security.md)."
