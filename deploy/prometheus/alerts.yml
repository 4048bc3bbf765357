# Prometheus alerting rules for Quorate. `severity: page` needs immediate action; `ticket` can wait until working hours.
# Nodes with the same labels job, namespace and app_kubernetes_io_instance are one cluster. The last two may be absent.
# Each `runbook_url` is a path in the manual. Put the address at which you publish the manual before it.
groups:
  - name: quorate
    rules:
      - alert: QuorateNoMajority
        # A node that starts, or that is cut off, reports the same while the rest of its cluster works.
        expr: >-
          (quorate_failures_to_spare < 0 or quorate_has_leader == 0)
          unless on (job, namespace, app_kubernetes_io_instance) (quorate_failures_to_spare >= 0 and quorate_has_leader == 1)
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has no quorum or no leader: reads and writes fail on it"
          runbook_url: docs/operations/runbooks/quorum-loss.md
      - alert: QuorateNotReady
        # A node that has just started may take 10 minutes to load its data.
        expr: "quorate_ready == 0 unless quorate_uptime_seconds < 600"
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is not ready to serve clients"
          runbook_url: docs/operations/runbooks/node-failure.md
      - alert: QuorateDown
        # The job named quorate, the pods of the Helm chart, and any other target that was a node or a proxy in the last day.
        expr: >-
          up{job="quorate"} == 0 or up{app_kubernetes_io_name="quorate"} == 0
          or (up == 0 and on (job, instance) (last_over_time(quorate_ready[1d]) or last_over_time(quorate_proxy_ready[1d])))
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is down: Prometheus cannot scrape it"
          runbook_url: docs/operations/runbooks/node-failure.md
      - alert: QuorateMetricsAbsent
        expr: "absent(quorate_ready)"
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "No Quorate node is being scraped, so no other alert can fire"
          runbook_url: docs/operations/monitoring.md
      - alert: QuorateClusterAbsent
        # A pod without an address is no target, so QuorateDown cannot report it.
        expr: "count by (job, namespace) (last_over_time(quorate_ready[6h])) unless count by (job, namespace) (quorate_ready)"
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "No node of the cluster {{ $labels.job }} is being scraped any more"
          runbook_url: docs/operations/runbooks/quorum-loss.md
      - alert: QuorateRestarts
        expr: "resets(quorate_uptime_seconds[30m]) >= 3"
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has restarted at least 3 times in 30 minutes"
          runbook_url: docs/operations/runbooks/node-failure.md
      - alert: QuorateMemberUnreachable
        expr: "max by (job, namespace, app_kubernetes_io_instance) (quorate_members_unreachable) > 0"
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "A member of the cluster {{ $labels.job }} does not respond: run quorate status"
          runbook_url: docs/operations/runbooks/node-failure.md
      - alert: QuorateProxyNotReady
        expr: "quorate_proxy_ready == 0"
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Proxy {{ $labels.instance }} cannot reach any ready node"
          runbook_url: docs/operations/proxy.md
      - alert: QuorateNoFailureToSpare
        expr: "quorate_failures_to_spare == 0 and quorate_voters >= 2"
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "The cluster of {{ $labels.instance }} loses its quorum if one more voter fails"
          runbook_url: docs/operations/runbooks/node-failure.md
      - alert: QuorateRepairedData
        # A repair at startup precedes the first sample, so `increase` alone would miss it.
        expr: "increase(quorate_repairs_total[1h]) > 0 or (quorate_repairs_total > 0 and quorate_uptime_seconds < 3600)"
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has repaired a damaged file: check its disk"
          runbook_url: docs/operations/repair.md
      - alert: QuorateReplicasDiverged
        expr: "quorate_diverged_shards > 0"
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "The data of {{ $labels.instance }} differs from another replica's, and is not repaired"
          runbook_url: docs/operations/repair.md
      - alert: QuorateWritesRefused
        expr: "quorate_writes_refused == 1"
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "Writes are refused because the disks are full"
          runbook_url: docs/operations/runbooks/disk-full.md
      - alert: QuorateLogTimeAhead
        expr: "quorate_log_time_ahead_seconds > 5"
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Nothing expires: the log's time is ahead of the clock of {{ $labels.instance }}"
          runbook_url: docs/operations/runbooks/wrong-clock.md
      - alert: QuorateDiskFillsUp
        # The copy that a new node loads is no trend.
        expr: "predict_linear(quorate_disk_free_bytes[1h], 4 * 3600) < 0 unless quorate_uptime_seconds < 3600"
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.instance }} is predicted to be full within 4 hours"
          runbook_url: docs/operations/runbooks/disk-full.md
      - alert: QuorateSlowDisk
        expr: "rate(quorate_log_disk_seconds_total[5m]) / rate(quorate_log_groups_total[5m]) > 0.05"
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Mean disk latency of Raft log writes on {{ $labels.instance }} is above 50 ms"
          runbook_url: docs/operations/monitoring.md
      - alert: QuorateLagging
        expr: "quorate_committed_index - quorate_applied_index > 100000"
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is more than 100,000 entries behind in applying the Raft log"
          runbook_url: docs/operations/runbooks/node-failure.md
      - alert: QuorateReplicationLags
        # A follower that lacks entries may not know that they are committed, so QuorateLagging misses it.
        expr: "max by (job, namespace, app_kubernetes_io_instance, node) (quorate_member_lag_entries) > 100000"
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Node {{ $labels.node }} of the cluster {{ $labels.job }} lacks more than 100,000 entries of the Raft log"
          runbook_url: docs/operations/runbooks/node-failure.md
      - alert: QuorateManyElections
        # The counter adds up all logs, so one failover can raise it by many. A rolling restart moves the leaders on purpose.
        expr: >-
          changes(quorate_leader_changes_total[1h]) > 3
          unless on (job, namespace, app_kubernetes_io_instance) (quorate_uptime_seconds < 3900)
        for: 0m
        labels: {severity: ticket}
        annotations:
          summary: "More than 3 leader changes in the last hour: check disk and network latency"
          runbook_url: docs/operations/runbooks/high-latency.md
      - alert: QuorateMemoryNearLimit
        # A cache is meant to be full. Under a volatile policy, that holds only while it finds keys to evict.
        expr: >-
          quorate_maxmemory_used_bytes / (quorate_maxmemory_bytes > 0) > 0.9
          unless quorate_maxmemory_evicts == 1 unless increase(quorate_evicted_keys_total[1h]) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} uses more than 90 % of maxmemory"
          runbook_url: docs/operations/monitoring.md
      - alert: QuorateBackupsBehind
        expr: "time() - quorate_backups_complete_seconds > 900"
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Backups are more than 15 minutes behind"
          runbook_url: docs/operations/backup-and-restore.md
      - alert: QuorateNoBackup
        expr: "max by (job, namespace, app_kubernetes_io_instance) (quorate_backups_enabled) == 1 unless on (job, namespace, app_kubernetes_io_instance) (quorate_backups_complete_seconds > 0)"
        for: 30m
        labels: {severity: page}
        annotations:
          summary: "backup-to is set, but the current state cannot be restored from it"
          runbook_url: docs/operations/backup-and-restore.md
      - alert: QuorateBackupChainBroken
        expr: "increase(quorate_backup_chain_breaks_total[1h]) > 0 or (quorate_backup_chain_breaks_total > 0 and quorate_uptime_seconds < 3600)"
        for: 0m
        labels: {severity: ticket}
        annotations:
          summary: "The backup chain has a gap: quorate restore --verify shows the interval that cannot be restored"
          runbook_url: docs/operations/backup-and-restore.md
      - alert: QuorateBackupRetentionShort
        expr: "max by (job, namespace, app_kubernetes_io_instance) (quorate_backups_retention_short) == 1"
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "backup-to lacks the space for the configured retention: older states cannot be restored"
          runbook_url: docs/operations/backup-and-restore.md
      - alert: QuorateStandbyLags
        expr: "min by (job, namespace, app_kubernetes_io_instance) (quorate_standby_stored_lag_seconds >= 0) > 30"
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "The standby region is more than 30 seconds behind: a takeover would lose those writes"
          runbook_url: docs/operations/runbooks/region-failure.md
      - alert: QuorateRegionUnreachable
        expr: "max by (job, namespace, app_kubernetes_io_instance, region) (quorate_region_connected) == 0"
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "The writes of active-active region {{ $labels.region }} do not arrive"
          runbook_url: docs/operations/active-active.md#partitions
      - alert: QuorateSagaStuck
        expr: 'max by (job, namespace, app_kubernetes_io_instance, db, queue) (quorate_jobs{state="stuck"}) > 0'
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "A saga in queue {{ $labels.queue }} is stuck because its compensation fails: see QINFO … LIST stuck 0"
          runbook_url: docs/guides/sagas.md
      - alert: QuorateJobsWait
        expr: "max by (job, namespace, app_kubernetes_io_instance, db, queue) (quorate_jobs_oldest_seconds) > 900"
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Jobs in queue {{ $labels.queue }} have been waiting for a worker for more than 15 minutes"
          runbook_url: docs/guides/job-queues.md
      - alert: QuorateCertificateEnds
        expr: "quorate_certificate_renewal_due_seconds < time()"
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }}, or one of its CAs, is due for renewal"
          runbook_url: docs/operations/tls.md
      - alert: QuorateCommandPanicked
        expr: "increase(quorate_command_panics_total[1h]) > 0"
        labels: {severity: ticket}
        annotations:
          summary: "A command panicked on {{ $labels.instance }} (internal error)"
          runbook_url: docs/operations/runbooks/internal-error.md
      - alert: QuorateSearchIndexFault
        expr: "increase(quorate_search_faults_total[1h]) > 0 or (quorate_search_faults_total > 0 and quorate_uptime_seconds < 3600)"
        labels: {severity: ticket}
        annotations:
          summary: "A search index on {{ $labels.instance }} had an internal error"
          runbook_url: docs/operations/monitoring.md#search-indexes
      - alert: QuorateSearchesRefused
        expr: "increase(quorate_search_refused_while_loading_total[5m]) > 0"
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Searches on {{ $labels.instance }} keep failing with LOADING"
          runbook_url: docs/operations/monitoring.md#search-indexes
      - alert: QuorateWarning
        expr: "quorate_warnings > 0"
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has active warnings: run quorate status"
          runbook_url: docs/operations/monitoring.md
