# Prometheus alert rules. Load them with `rule_files` and scrape `/metrics` of every process:
#
#   scrape_configs:
#     - job_name: quorate-placement
#       static_configs: [{ targets: ["10.0.0.1:2380", "10.0.0.2:2380", "10.0.0.3:2380"] }]
#     - job_name: quorate-store
#       static_configs: [{ targets: ["10.0.0.4:20180", "10.0.0.5:20180", "10.0.0.6:20180"] }]
#     - job_name: quorate-etcd     # only with etcd's API: its port, and with TLS a client certificate
#       static_configs: [{ targets: ["10.0.0.8:22379"] }]
#     - job_name: quorate-backup   # only with a continuous backup
#       static_configs: [{ targets: ["10.0.0.7:20190"] }]
#
# A node is a target of the first two jobs, on ports 2380 and 2382.
# The rules need these job names. Leader-only metrics are multiplied by
# quorate_placement_leading, which is 0 on followers. For each alert's runbook, see docs/troubleshooting.md.
groups:
  - name: quorate
    rules:
      - alert: QuoratePlacementHasNoLeader
        expr: (sum(quorate_placement_leading) or vector(0)) < 1
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: Placement has no leader
          description: Routes and timestamps are unavailable; clients continue with cached routes.

      - alert: QuorateRegionsHaveNoLeader
        # Excludes regions that stores have not yet reported to a new placement leader.
        expr: max(quorate_placement_leaderless_regions * quorate_placement_leading) > 0
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} regions have no leader"
          description: Their keys are unavailable. See `quorate status`.

      - alert: QuoratePlacementQuorumLost
        # The targets may include nodes without a seat, whose loss leaves a leader in place.
        expr: >
          2 * sum(up{job="quorate-placement"}) <= count(up{job="quorate-placement"})
          unless sum(quorate_placement_leading) > 0
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: At least half of the placement members are down
          description: >
            Restart them; placement is unavailable without a majority. If they are lost permanently,
            see `quorate recover placement`.

      - alert: QuoratePlacementMemberMissing
        # Either Prometheus or placement's leader cannot reach the member.
        expr: up{job="quorate-placement"} == 0 or quorate_placement_silent_members > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A placement member has been down for five minutes
          description: Placement tolerates one fewer failure. `quorate status` names the member.

      - alert: QuorateStoreMissing
        expr: up{job="quorate-store"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has been down for five minutes"
          description: Restart the store, or replace it.

      - alert: QuorateRegionQuorumLost
        expr: max(quorate_placement_regions_without_quorum * quorate_placement_leading) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} regions have lost their quorum"
          description: >
            At least half of their voters are down. Restart the stores; if they are lost permanently,
            see `quorate recover plan`.

      - alert: QuorateReplicasDiffer
        expr: quorate_consistency_unresolved > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has replicas that differ from the others without a majority"
          description: Nothing is rebuilt. `quorate status` names the regions; see docs/damage.md.

      - alert: QuorateReplicaDiverged
        expr: increase(quorate_consistency_checks_total{verdict="divergent"}[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: A consistency check found a replica that differs from the majority
          description: "`quorate events` names it. Test the memory and the disk of its machine."

      - alert: QuorateUnderReplicated
        expr: max(quorate_placement_under_replicated_regions * quorate_placement_leading) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} regions have fewer live voters than configured"
          description: See `quorate operator list`, and `quorate region explain` for what a region is waiting for.

      - alert: QuorateRuleUnsatisfiable
        expr: max(quorate_placement_unsatisfiable_rules) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} placement rules have too few matching stores"
          description: "`quorate status` names them. Add stores, or change the rules."

      - alert: QuorateDependsOnZone
        # Other alerts cover voters that are down.
        expr: sum(quorate_placement_zone_dependent_groups{cause!="unhealthy"}) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The loss of one zone could stop {{ $value }} Raft groups"
          description: "`quorate status` says why, and what to do."

      - alert: QuoratePartition
        # Placement counts more stores as unreachable than Prometheus does.
        expr: >
          sum(quorate_placement_stores_by_state{state=~"Suspect|Down"}
          * on(instance, job) group_left quorate_placement_leading)
          - (count(up{job="quorate-store"} == 0) or vector(0)) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} stores are running but cannot reach placement"
          description: The network between them and placement is broken.

      - alert: QuorateStoresDoNotHearEachOther
        # Detected by placement, which reaches both stores; see `quorate events`.
        expr: max(quorate_placement_partitions * on(instance, job) quorate_placement_leading) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Stores reach placement but not each other
          description: The network between them is broken. `quorate events` names them and reports the recovery.

      - alert: QuorateDiskFillsUp
        expr: >
          predict_linear(quorate_disk_available_bytes[1h], 6 * 3600) < quorate_disk_reserve_bytes
          or quorate_disk_available_bytes < 2 * quorate_disk_reserve_bytes
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} will soon have a full disk"

      - alert: QuorateDiskFull
        expr: quorate_condition{kind="disk-full"} == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has a full disk"

      - alert: QuorateQuotaNearlyFull
        expr: quorate_placement_quota_counted_bytes >= 0.8 * (quorate_placement_quota_limit_bytes > 0)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.scope }} {{ $labels.keyspace }} {{ $labels.prefix }} is near its quota"

      - alert: QuorateQuotaExceeded
        expr: quorate_placement_quota_exceeded == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.scope }} {{ $labels.keyspace }} {{ $labels.prefix }} refuses writes"

      - alert: QuorateDiskFailed
        # Not `increase`: a restarted member counts the retained events again.
        expr: max(delta(quorate_placement_events_total{kind="disk-failed"}[15m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "A process has exited because its storage failed"

      - alert: QuorateDamageFound
        expr: max(delta(quorate_placement_events_total{kind=~"damage-found|data-damaged"}[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "A process has found damaged data"

      - alert: QuorateDataDamaged
        expr: quorate_condition{kind="data-damaged"} == 1
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has damaged data that is not repaired"

      - alert: QuorateReplicaSaved
        expr: quorate_condition{kind="replica-saved"} == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} keeps a disputed replica: run `quorate region collect`"

      - alert: QuorateDiskStalled
        expr: quorate_condition{kind="disk-stalled"} == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has a stalled disk"

      - alert: QuorateStoreIsSlow
        expr: max by (store) (quorate_placement_slow_store) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.store }} has a much slower disk than the other stores"

      - alert: QuorateStoreKeepsFailing
        expr: max by (store) (quorate_placement_failing_store) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.store }} keeps failing, and has lost its leaders"

      - alert: QuorateClockJumped
        expr: increase(quorate_clock_jumps_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The wall clock of {{ $labels.instance }} has jumped"

      - alert: QuorateClockIsWrong
        expr: abs(quorate_clock_seconds - timestamp(quorate_clock_seconds)) > 5
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The wall clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"

      - alert: QuorateDescriptorsLow
        expr: quorate_condition{kind="descriptors-low"} == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running out of file descriptors"

      - alert: QuorateProcessPaused
        expr: increase(quorate_pauses_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} did not run for ten seconds or more"

      - alert: QuorateMessagesDropped
        expr: rate(quorate_raft_messages_dropped_total[1m]) > 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot send to another store"
          description: A link between stores is down or too slow for more than a minute.

      - alert: QuorateReplicationIsSlow
        expr: >
          histogram_quantile(0.99, sum by (le) (rate(
          quorate_store_request_seconds_bucket{kind=~"raw_put|raw_batch_put|raw_delete|raw_batch_delete|raw_delete_range"}[5m]))) > 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency of writes is {{ $value }} s"
          description: A write is acknowledged once a majority has fsynced it. Look for a slow disk.

      - alert: QuorateRequestsAreSlow
        # Evaluated per kind, so that fast gets do not hide slow commits. Watches are long polls and
        # are excluded.
        expr: >
          histogram_quantile(0.99, sum by (le, kind) (rate(
          quorate_store_request_seconds_bucket{kind!="watch"}[5m]))) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "1 % of {{ $labels.kind }} requests take more than {{ $value | humanizeDuration }}"
          description: Look for a slow disk, an overloaded store, large scans or contended locks.

      - alert: QuorateCertificateExpires
        expr: (quorate_tls_certificate_expiry_timestamp_seconds > 0) - time() < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: Renew it or its CA; no restart is needed. See docs/security.md.

      - alert: QuorateCertificateDoesNotLoad
        expr: quorate_tls_reload_failing == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reload its certificates"
          description: It uses the previous ones, but would fail to restart. `quorate status` shows the cause.

      - alert: QuorateRequestsFail
        expr: >
          (sum(rate(quorate_store_requests_total{outcome="ok"}[5m])) or vector(0))
          / sum(rate(quorate_store_requests_total{outcome!="rerouted"}[5m])) < 0.99
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of requests succeed"
          description: Requests that clients retry on another region or leader are excluded.

      - alert: QuorateMemoryIsHigh
        # Set the threshold to the memory that is available to a store.
        expr: process_resident_memory_bytes{job=~"quorate-.*"} > 4e9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanize1024 }}B of memory"

      - alert: QuorateGatewayIsNotServing
        expr: up{job="quorate-etcd"} == 0 or quorate_etcd_serving == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not serve etcd's API"
          description: Its page /health gives the reason.

      - alert: QuorateBackupStreamIsDown
        expr: up{job="quorate-backup"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The backup stream on {{ $labels.instance }} is not running"
          description: Restart it before the cluster drops the changes. See docs/continuous-backup.md.

      - alert: QuorateBackupLags
        # The range keeps the alert active for a stream that restarts repeatedly.
        expr: max_over_time(quorate_backup_lag_seconds[2m]) > 300
        labels: { severity: warning }
        annotations:
          summary: "The changes of the last {{ $value | humanizeDuration }} are not backed up"
          description: The stream prints the errors that it retries.

      - alert: QuorateBackupHasNoBase
        # Set the duration above the time that a full backup takes.
        expr: quorate_backup_has_base == 0
        for: 6h
        labels: { severity: warning }
        annotations:
          summary: "The backup stream on {{ $labels.instance }} has no full backup to build on"

      - alert: QuorateBackupHasGap
        expr: time() - quorate_backup_last_gap_timestamp_seconds < 3600
        labels: { severity: warning }
        annotations:
          summary: "The backup stream on {{ $labels.instance }} lost changes and started a new window"
