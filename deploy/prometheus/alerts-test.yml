# promtool test rules deploy/prometheus/alerts-test.yml
rule_files: [alerts.yml]
evaluation_interval: 10s
tests:
  - name: a healthy cluster fires no alert
    interval: 10s
    input_series:
      - {series: 'quorate_failures_to_spare{instance="a"}', values: "1x200"}
      - {series: 'quorate_voters{instance="a"}', values: "3x200"}
      - {series: 'quorate_has_leader{instance="a"}', values: "1x200"}
      - {series: 'quorate_ready{instance="a"}', values: "1x200"}
      - {series: 'quorate_certificate_renewal_due_seconds{instance="a"}', values: "9999999999x200"}
      - {series: 'quorate_maxmemory_bytes{instance="a"}', values: "0x200"}
      - {series: 'quorate_maxmemory_used_bytes{instance="a"}', values: "1000x200"}
    alert_rule_test:
      - {eval_time: 30m, alertname: QuorateNoMajority}
      - {eval_time: 30m, alertname: QuorateNoFailureToSpare}
      - {eval_time: 30m, alertname: QuorateCertificateEnds}
      - {eval_time: 30m, alertname: QuorateMemoryNearLimit}
  - name: a node has repaired a file when it started
    interval: 1m
    input_series:
      - {series: 'quorate_repairs_total{instance="a"}', values: "1x130"}
      - {series: 'quorate_uptime_seconds{instance="a"}', values: "0+60x130"}
    alert_rule_test:
      - eval_time: 5m
        alertname: QuorateRepairedData
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "a has repaired a damaged file: check its disk"
              runbook_url: docs/operations/repair.md
      - {eval_time: 2h, alertname: QuorateRepairedData}
  - name: the log's time is ahead until the clock reaches it
    interval: 1m
    input_series:
      - {series: 'quorate_log_time_ahead_seconds{instance="a"}', values: "600-60x10 0x10"}
    alert_rule_test:
      - eval_time: 5m
        alertname: QuorateLogTimeAhead
        exp_alerts:
          - exp_labels: {severity: page, instance: a}
            exp_annotations:
              summary: "Nothing expires: the log's time is ahead of the clock of a"
              runbook_url: docs/operations/runbooks/wrong-clock.md
      - {eval_time: 15m, alertname: QuorateLogTimeAhead}
  - name: a divergence is not repaired
    interval: 1m
    input_series:
      - {series: 'quorate_diverged_shards{instance="a"}', values: "1x10"}
    alert_rule_test:
      - {eval_time: 2m, alertname: QuorateReplicasDiverged}
      - eval_time: 6m
        alertname: QuorateReplicasDiverged
        exp_alerts:
          - exp_labels: {severity: page, instance: a}
            exp_annotations:
              summary: "The data of a differs from another replica's, and is not repaired"
              runbook_url: docs/operations/repair.md
  - name: two of three nodes fail, one after the other
    interval: 10s
    input_series:
      - {series: 'quorate_failures_to_spare{instance="a"}', values: "1x5 0x60 -1x60"}
      - {series: 'quorate_voters{instance="a"}', values: "3x130"}
    alert_rule_test:
      - {eval_time: 3m, alertname: QuorateNoFailureToSpare}
      - eval_time: 10m
        alertname: QuorateNoFailureToSpare
        exp_alerts:
          - exp_labels: {severity: page, instance: a}
            exp_annotations:
              summary: "The cluster of a loses its quorum if one more voter fails"
              runbook_url: docs/operations/runbooks/node-failure.md
      - eval_time: 15m
        alertname: QuorateNoMajority
        exp_alerts:
          - exp_labels: {severity: page, instance: a}
            exp_annotations:
              summary: "a has no quorum or no leader: reads and writes fail on it"
              runbook_url: docs/operations/runbooks/quorum-loss.md
  - name: backups that stop
    interval: 10s
    input_series:
      - {series: 'quorate_backups_complete_seconds{instance="a"}', values: "0+10x90 900x200"}
    alert_rule_test:
      - {eval_time: 20m, alertname: QuorateBackupsBehind}
      - eval_time: 40m
        alertname: QuorateBackupsBehind
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "Backups are more than 15 minutes behind"
              runbook_url: docs/operations/backup-and-restore.md
  - name: backups that never worked, that no node reports, that work, and that are disabled
    interval: 1m
    input_series:
      - {series: 'quorate_backups_enabled{job="never",instance="a"}', values: "1x60"}
      - {series: 'quorate_backups_complete_seconds{job="never",instance="a"}', values: "NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN"}
      - {series: 'quorate_backups_enabled{job="absent",instance="b"}', values: "1x60"}
      - {series: 'quorate_backups_enabled{job="works",instance="c"}', values: "1x60"}
      - {series: 'quorate_backups_complete_seconds{job="works",instance="d"}', values: "1+60x60"}
      - {series: 'quorate_backups_enabled{job="unwanted",instance="e"}', values: "0x60"}
    alert_rule_test:
      - {eval_time: 20m, alertname: QuorateNoBackup}
      - eval_time: 40m
        alertname: QuorateNoBackup
        exp_alerts:
          - exp_labels: {severity: page, job: never}
            exp_annotations: &no_backup
              summary: "backup-to is set, but the current state cannot be restored from it"
              runbook_url: docs/operations/backup-and-restore.md
          - exp_labels: {severity: page, job: absent}
            exp_annotations: *no_backup
  - name: a broken backup chain, and nodes that are no longer scraped
    interval: 1m
    input_series:
      - {series: 'quorate_backup_chain_breaks_total{instance="a"}', values: "0x10 1x10"}
      - {series: 'quorate_ready{instance="a"}', values: "1x20"}
    alert_rule_test:
      - {eval_time: 9m, alertname: QuorateBackupChainBroken}
      - {eval_time: 20m, alertname: QuorateMetricsAbsent}
      - eval_time: 15m
        alertname: QuorateBackupChainBroken
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "The backup chain has a gap: quorate restore --verify shows the interval that cannot be restored"
              runbook_url: docs/operations/backup-and-restore.md
      - eval_time: 40m
        alertname: QuorateMetricsAbsent
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "No Quorate node is being scraped, so no other alert can fire"
              runbook_url: docs/operations/monitoring.md
  - name: a certificate that is not renewed
    interval: 1m
    input_series:
      - {series: 'quorate_certificate_renewal_due_seconds{instance="a"}', values: "600x30"}
    alert_rule_test:
      - {eval_time: 9m, alertname: QuorateCertificateEnds}
      - eval_time: 20m
        alertname: QuorateCertificateEnds
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "The TLS certificate of a, or one of its CAs, is due for renewal"
              runbook_url: docs/operations/tls.md
  - name: a slow disk
    interval: 10s
    input_series:
      - {series: 'quorate_log_disk_seconds_total{instance="a"}', values: "0+1x200"}
      - {series: 'quorate_log_groups_total{instance="a"}', values: "0+10x200"}
    alert_rule_test:
      - eval_time: 20m
        alertname: QuorateSlowDisk
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "Mean disk latency of Raft log writes on a is above 50 ms"
              runbook_url: docs/operations/monitoring.md
  - name: a saga whose compensation fails
    interval: 1m
    input_series:
      - {series: 'quorate_jobs{instance="a",db="0",queue="food",state="stuck"}', values: "0x10 1x20"}
      - {series: 'quorate_jobs_oldest_seconds{instance="a",db="0",queue="food"}', values: "0x30"}
    alert_rule_test:
      - {eval_time: 9m, alertname: QuorateSagaStuck}
      - {eval_time: 25m, alertname: QuorateJobsWait}
      - eval_time: 25m
        alertname: QuorateSagaStuck
        exp_alerts:
          - exp_labels: {severity: ticket, db: "0", queue: food}
            exp_annotations:
              summary: "A saga in queue food is stuck because its compensation fails: see QINFO … LIST stuck 0"
              runbook_url: docs/guides/sagas.md
  - name: a command that panics
    interval: 1m
    input_series:
      - {series: 'quorate_command_panics_total{instance="a"}', values: "0x10 1x90"}
    alert_rule_test:
      - {eval_time: 9m, alertname: QuorateCommandPanicked}
      - eval_time: 15m
        alertname: QuorateCommandPanicked
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "A command panicked on a (internal error)"
              runbook_url: docs/operations/runbooks/internal-error.md
      - {eval_time: 90m, alertname: QuorateCommandPanicked}
  - name: an active-active region that is cut off
    interval: 1m
    input_series:
      - {series: 'quorate_region_connected{instance="a",job="shop",region="west"}', values: "1x10 0x20"}
    alert_rule_test:
      - {eval_time: 12m, alertname: QuorateRegionUnreachable}
      - eval_time: 15m
        alertname: QuorateRegionUnreachable
        exp_alerts:
          - exp_labels: {severity: page, job: shop, region: west}
            exp_annotations:
              summary: "The writes of active-active region west do not arrive"
              runbook_url: docs/operations/active-active.md#partitions
  - name: a standby region that falls behind
    interval: 1m
    input_series:
      - {series: 'quorate_standby_stored_lag_seconds{instance="a",job="shop"}', values: "0x10 60+60x20"}
      - {series: 'quorate_standby_stored_lag_seconds{instance="b",job="single"}', values: "NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN"}
    alert_rule_test:
      - {eval_time: 9m, alertname: QuorateStandbyLags}
      - eval_time: 15m
        alertname: QuorateStandbyLags
        exp_alerts:
          - exp_labels: {severity: page, job: shop}
            exp_annotations:
              summary: "The standby region is more than 30 seconds behind: a takeover would lose those writes"
              runbook_url: docs/operations/runbooks/region-failure.md
  - name: a search index that fails and is rebuilt for a long time
    interval: 1m
    input_series:
      - {series: 'quorate_search_faults_total{instance="a"}', values: "0x10 1x90"}
      - {series: 'quorate_search_refused_while_loading_total{instance="a"}', values: "0x10 1+1x20 21x70"}
    alert_rule_test:
      - {eval_time: 9m, alertname: QuorateSearchIndexFault}
      - eval_time: 15m
        alertname: QuorateSearchIndexFault
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "A search index on a had an internal error"
              runbook_url: docs/operations/monitoring.md#search-indexes
      - {eval_time: 15m, alertname: QuorateSearchesRefused}
      - eval_time: 25m
        alertname: QuorateSearchesRefused
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "Searches on a keep failing with LOADING"
              runbook_url: docs/operations/monitoring.md#search-indexes
      - {eval_time: 40m, alertname: QuorateSearchesRefused}
  - name: one node loads its data for five minutes, and another never finishes
    interval: 10s
    input_series:
      - {series: 'quorate_failures_to_spare{instance="a",job="shop"}', values: "1x120"}
      - {series: 'quorate_has_leader{instance="a",job="shop"}', values: "1x120"}
      - {series: 'quorate_failures_to_spare{instance="b",job="shop"}', values: "-1x30 1x90"}
      - {series: 'quorate_has_leader{instance="b",job="shop"}', values: "0x30 1x90"}
      - {series: 'quorate_ready{instance="b",job="shop"}', values: "0x30 1x90"}
      - {series: 'quorate_uptime_seconds{instance="b",job="shop"}', values: "0+10x120"}
      - {series: 'quorate_ready{instance="c",job="shop"}', values: "0x120"}
      - {series: 'quorate_uptime_seconds{instance="c",job="shop"}', values: "0+10x120"}
    alert_rule_test:
      - {eval_time: 4m, alertname: QuorateNoMajority}
      - {eval_time: 4m, alertname: QuorateNotReady}
      - eval_time: 12m
        alertname: QuorateNotReady
        exp_alerts:
          - exp_labels: {severity: page, instance: c, job: shop}
            exp_annotations:
              summary: "c is not ready to serve clients"
              runbook_url: docs/operations/runbooks/node-failure.md
  - name: a node that crashes again and again, and one that was restarted once
    interval: 1m
    input_series:
      - {series: 'quorate_uptime_seconds{instance="a"}', values: "9000 30 90 30 90 30 90"}
      - {series: 'quorate_uptime_seconds{instance="b"}', values: "9000 30+60x5"}
    alert_rule_test:
      - eval_time: 6m
        alertname: QuorateRestarts
        exp_alerts:
          - exp_labels: {severity: page, instance: a}
            exp_annotations:
              summary: "a has restarted at least 3 times in 30 minutes"
              runbook_url: docs/operations/runbooks/node-failure.md
  - name: a job of any name, which also scrapes other programs
    interval: 1m
    input_series:
      - {series: 'up{instance="node",job="all"}', values: "1x5 0x60"}
      - {series: 'quorate_ready{instance="node",job="all"}', values: "1x5 stale"}
      - {series: 'up{instance="other",job="all"}', values: "1x5 0x60"}
    alert_rule_test:
      - eval_time: 60m
        alertname: QuorateDown
        exp_alerts:
          - exp_labels: {severity: page, instance: node, job: all}
            exp_annotations:
              summary: "node is down: Prometheus cannot scrape it"
              runbook_url: docs/operations/runbooks/node-failure.md
  - name: elections, one failover of 16 logs, and a rolling restart
    interval: 1m
    input_series:
      - {series: 'quorate_leader_changes_total{instance="a",job="flapping"}', values: "1x5 2x5 3x5 4x5 5x30"}
      - {series: 'quorate_uptime_seconds{instance="a",job="flapping"}', values: "9000+60x60"}
      - {series: 'quorate_leader_changes_total{instance="b",job="logs"}', values: "16x10 32x50"}
      - {series: 'quorate_leader_changes_total{instance="c",job="restart"}', values: "1x5 2x5 3x5 4x5 5x30"}
      - {series: 'quorate_uptime_seconds{instance="d",job="restart"}', values: "0+60x60"}
    alert_rule_test:
      - eval_time: 40m
        alertname: QuorateManyElections
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, job: flapping}
            exp_annotations:
              summary: "More than 3 leader changes in the last hour: check disk and network latency"
              runbook_url: docs/operations/runbooks/high-latency.md
  - name: a disk that fills up, and a new node that loads its copy
    interval: 1m
    input_series:
      - {series: 'quorate_disk_free_bytes{instance="a"}', values: "1000-10x60"}
      - {series: 'quorate_uptime_seconds{instance="a"}', values: "9000+60x60"}
      - {series: 'quorate_disk_free_bytes{instance="b"}', values: "1000-100x4 600x100"}
      - {series: 'quorate_uptime_seconds{instance="b"}', values: "0+60x100"}
    alert_rule_test:
      - eval_time: 15m
        alertname: QuorateDiskFillsUp
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "The disk of a is predicted to be full within 4 hours"
              runbook_url: docs/operations/runbooks/disk-full.md
  - name: a learner that is down, and a follower that lacks entries
    interval: 1m
    input_series:
      - {series: 'quorate_members_unreachable{instance="a",job="shop"}', values: "1x30"}
      - {series: 'quorate_member_lag_entries{instance="a",job="shop",node="2"}', values: "200000x30"}
      - {series: 'quorate_member_lag_entries{instance="a",job="shop",node="3"}', values: "50x30"}
    alert_rule_test:
      - {eval_time: 10m, alertname: QuorateMemberUnreachable}
      - eval_time: 20m
        alertname: QuorateMemberUnreachable
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop}
            exp_annotations:
              summary: "A member of the cluster shop does not respond: run quorate status"
              runbook_url: docs/operations/runbooks/node-failure.md
      - eval_time: 20m
        alertname: QuorateReplicationLags
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, node: "2"}
            exp_annotations:
              summary: "Node 2 of the cluster shop lacks more than 100,000 entries of the Raft log"
              runbook_url: docs/operations/runbooks/node-failure.md
  - name: faults that precede the first scrape
    interval: 1m
    input_series:
      - {series: 'quorate_backup_chain_breaks_total{instance="a"}', values: "1x130"}
      - {series: 'quorate_search_faults_total{instance="a"}', values: "1x130"}
      - {series: 'quorate_uptime_seconds{instance="a"}', values: "0+60x130"}
    promql_expr_test:
      - eval_time: 5m
        expr: count by (alertname) (ALERTS{instance="a", alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="QuorateBackupChainBroken"}', value: 1}
          - {labels: '{alertname="QuorateSearchIndexFault"}', value: 1}
      - {eval_time: 2h, expr: 'ALERTS{instance="a"}'}
  - name: a full store, one with room, two caches, and a cache that has no key left to evict
    interval: 1m
    input_series:
      - {series: 'quorate_maxmemory_bytes{instance="full"}', values: "100x130"}
      - {series: 'quorate_maxmemory_used_bytes{instance="full"}', values: "95x130"}
      - {series: 'quorate_maxmemory_evicts{instance="full"}', values: "0x130"}
      - {series: 'quorate_evicted_keys_total{instance="full"}', values: "0x130"}
      - {series: 'quorate_maxmemory_bytes{instance="roomy"}', values: "100x130"}
      - {series: 'quorate_maxmemory_used_bytes{instance="roomy"}', values: "10x130"}
      - {series: 'quorate_maxmemory_evicts{instance="roomy"}', values: "0x130"}
      - {series: 'quorate_evicted_keys_total{instance="roomy"}', values: "0x130"}
      - {series: 'quorate_maxmemory_bytes{instance="cache"}', values: "100x130"}
      - {series: 'quorate_maxmemory_used_bytes{instance="cache"}', values: "100x130"}
      - {series: 'quorate_maxmemory_evicts{instance="cache"}', values: "1x130"}
      - {series: 'quorate_evicted_keys_total{instance="cache"}', values: "0x130"}
      - {series: 'quorate_maxmemory_bytes{instance="volatile"}', values: "100x130"}
      - {series: 'quorate_maxmemory_used_bytes{instance="volatile"}', values: "100x130"}
      - {series: 'quorate_maxmemory_evicts{instance="volatile"}', values: "0x130"}
      - {series: 'quorate_evicted_keys_total{instance="volatile"}', values: "0+5x130"}
      - {series: 'quorate_maxmemory_bytes{instance="exhausted"}', values: "100x130"}
      - {series: 'quorate_maxmemory_used_bytes{instance="exhausted"}', values: "100x130"}
      - {series: 'quorate_maxmemory_evicts{instance="exhausted"}', values: "0x130"}
      - {series: 'quorate_evicted_keys_total{instance="exhausted"}', values: "0+5x10 50x120"}
      - {series: 'quorate_used_memory_bytes{instance="roomy"}', values: "120x130"}
    alert_rule_test:
      - {eval_time: 10m, alertname: QuorateMemoryNearLimit}
      - eval_time: 2h
        alertname: QuorateMemoryNearLimit
        exp_alerts:
          - exp_labels: {severity: ticket, instance: full}
            exp_annotations:
              summary: "full uses more than 90 % of maxmemory"
              runbook_url: docs/operations/monitoring.md
          - exp_labels: {severity: ticket, instance: exhausted}
            exp_annotations:
              summary: "exhausted uses more than 90 % of maxmemory"
              runbook_url: docs/operations/monitoring.md
  - name: backups that lack space, while another node takes over shipping them
    interval: 1m
    input_series:
      - {series: 'quorate_backups_retention_short{job="short",instance="a"}', values: "1x10 0x20"}
      - {series: 'quorate_backups_retention_short{job="short",instance="b"}', values: "0x10 1x20"}
      - {series: 'quorate_backups_retention_short{job="roomy",instance="c"}', values: "0x30"}
    alert_rule_test:
      - {eval_time: 10m, alertname: QuorateBackupRetentionShort}
      - eval_time: 20m
        alertname: QuorateBackupRetentionShort
        exp_alerts:
          - exp_labels: {severity: ticket, job: short}
            exp_annotations:
              summary: "backup-to lacks the space for the configured retention: older states cannot be restored"
              runbook_url: docs/operations/backup-and-restore.md
