# Alerts for Prometheus: name this file under `rule_files`. docs/metrics.md describes the metrics.
# The rules group by job, so scrape each cluster as a job of its own.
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
            Start it with its own data folder. If that is lost, docs/membership.md says how to replace the node.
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
      - alert: GarbageTruckMajorityDown
        expr: >-
          avg by (job) (up{job=~".*garbagetruck.*"} or (up and on (job, instance)
          last_over_time(garbagetruck_ready[1d]))) <= 0.5
        for: 1m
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
        for: 30s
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
      - alert: GarbageTruckStatesDiffer
        expr: max by (job) (garbagetruck_digests_differ) == 1 or sum by (job) (increase(garbagetruck_digest_differences_total[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Nodes of {{ $labels.job }} do not agree on the state, and clean nothing"
          description: docs/consensus.md, "Digests", says what to do before you resume cleanups.
      - alert: GarbageTruckOrphansNotReclaimed
        expr: max by (job) (garbagetruck_oldest_overdue_cleanup_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has cleanups that have been due for {{ $value | humanizeDuration }}"
          description: "`garbagetruck cleanup preview` says what they wait for."
      - alert: GarbageTruckDeadLetters
        expr: max by (job) (garbagetruck_cleanups{state="dead_letter"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} dead letters: they wait for an operator"
          description: docs/stuck-cleanups.md says how to retry or settle them.
      - alert: GarbageTruckFleetNotHeard
        expr: max by (job) (garbagetruck_fleet_brake_engaged) == 1
        labels: {severity: critical}
        annotations:
          summary: "Most holders of {{ $labels.job }} went silent; their resources are not cleaned"
          description: If their network is cut, wait. If they are gone for good, release the brake (docs/brakes.md).
      - alert: GarbageTruckBrakeEngaged
        expr: max by (job) (garbagetruck_brakes_engaged) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The brake is engaged in {{ $value }} namespaces of {{ $labels.job }}: many holders went silent"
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
          description: "`garbagetruck status` names them. See docs/brakes.md."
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
      - alert: GarbageTruckWorkerAbsent
        expr: >-
          max by (job, handler) (garbagetruck_handler_cleanups_without_worker and garbagetruck_handler_workers == 0) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} cleanups of {{ $labels.job }} wait, because {{ $labels.handler }} has no worker"
          description: >-
            Start a worker; if one runs, its log says why it cannot connect. After the handler's `absent_max` the
            cleanups become dead letters.
      - alert: GarbageTruckHostsAbsent
        expr: max by (job, handler) (garbagetruck_handler_absent_hosts and garbagetruck_handler_workers > 0) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Cleanups of {{ $labels.handler }} in {{ $labels.job }} wait for {{ $value }} hosts without a worker"
          description: >-
            `garbagetruck handler list` names the hosts; start their workers. The cleanups of a host that is gone for
            good become dead letters after the handler's `absent_max`; give them up then (docs/stuck-cleanups.md).
      - alert: GarbageTruckDiskAlmostFull
        expr: garbagetruck_storage_low == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is almost full: new leases are refused"
          description: Renewals and releases go on. Free some space; no restart is needed.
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
          description: "Renewals and releases go on. Release leases, or give the nodes more memory, one by one."
      - alert: GarbageTruckKeepsFilling
        expr: max by (job) (garbagetruck_keeps_used_bytes / (garbagetruck_keeps_limit_bytes > 0)) > 0.7
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The memory of keeps of {{ $labels.job }} is {{ $value | humanizePercentage }} full"
          description: >-
            When it is full, the oldest keeps are forgotten. `garbagetruck namespace limits` shows the budget; raise it
            with `--keeps-mib-max`, if every node has the memory.
      - alert: GarbageTruckKeepsForgotten
        # Not `increase`: a node that replays its log counts old keeps again.
        expr: >-
          max by (job) (garbagetruck_keeps_forgotten_total)
          > max by (job) (garbagetruck_keeps_forgotten_total offset 30m)
          and max by (job) (garbagetruck_keeps_limit_bytes) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} forgets keeps, because their memory is full"
          description: >-
            A job that is retried can get such a thing deleted. `garbagetruck status` says how far the memory reaches.
            Raise `--keeps-mib-max` of `garbagetruck namespace limits`.
      - alert: GarbageTruckKeepsNotRemembered
        expr: max by (job) (garbagetruck_keeps_limit_bytes) == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} does not remember keeps: a job that is retried can get a kept thing deleted"
          description: >-
            Once every program that erases kept things uses `unkeep`, run
            `garbagetruck namespace limits --keeps-mib-max 64` (docs/upgrading.md). If you chose 0, remove this rule.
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
        labels: {severity: critical}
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
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} keeps {{ $value }} resources because their holders were refused"
          description: "Mend the grant, and remove the holds once the holders are back (docs/security.md)."
      - alert: GarbageTruckCertificateInvalid
        expr: garbagetruck_api_certificate_invalid == 1
        labels: {severity: critical}
        annotations:
          summary: "Clients cannot connect to {{ $labels.instance }}: its API certificate is not valid now"
          description: "Cluster time stands still while it leads. Replace it; no restart is needed (docs/security.md)."
      - alert: GarbageTruckCertificateFilesInvalid
        expr: garbagetruck_api_tls_invalid == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use the files of its API certificate"
          description: "`garbagetruck status` names the error. Mend it before the node restarts."
      - alert: GarbageTruckCredentialExpiresIn30Days
        expr: (garbagetruck_credential_expiry_timestamp_seconds - time()) < 30 * 86400 >= 7 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.name }} expires in {{ $value | humanizeDuration }}"
          description: "Replace it; no restart is needed (docs/security.md)."
      - alert: GarbageTruckCredentialExpiresIn7Days
        expr: (garbagetruck_credential_expiry_timestamp_seconds - time()) < 7 * 86400
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.name }} expires within a week, or has expired"
          description: "Replace it now; no restart is needed (docs/security.md)."
