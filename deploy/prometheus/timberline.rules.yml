# Timberline alerts. docs/operating/monitoring.md explains how to load them.
#
# `severity: critical` needs immediate action: data is unavailable, or would be after one more failure.
# `severity: warning` can wait for working hours. `runbook_url` links each alert to its runbook page.
#
# If one Prometheus monitors several clusters, give the targets a `cluster` label.
# The job must be called `timberline`.
groups:
  - name: timberline-availability
    rules:
      - alert: TimberlineLeaderless
        expr: sum by (cluster) (timberline_partitions{state="leaderless"}) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} partitions have no leader'
          description: >-
            {{ $value }} partitions in cluster "{{ $labels.cluster }}" have had no leader for 30 s and cannot be read or written.
            A majority of their replicas is unavailable.
          runbook_url: docs/runbook/Leaderless.md

      - alert: TimberlineNoController
        expr: sum by (cluster) (timberline_active_controller) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: 'The cluster has no controller'
          description: >-
            No reachable broker in cluster "{{ $labels.cluster }}" has been the controller for 30 s. Partitions with a leader and
            a majority stay available, but topics cannot be changed and readiness probes fail.
          runbook_url: docs/runbook/NoController.md

      - alert: TimberlineUnderQuorum
        expr: sum by (cluster) (timberline_partitions{state="under_quorum"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} partitions have no in-sync majority'
          description: >-
            {{ $value }} partitions in cluster "{{ $labels.cluster }}" have had a leader but no in-sync majority for one minute.
            Writes to them are blocked.
          runbook_url: docs/runbook/UnderQuorum.md

      - alert: TimberlineNotWritable
        expr: timberline_writable == 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} rejects writes after a failed sync'
          description: >-
            A disk sync failed on {{ $labels.instance }}. The broker leads no partitions and rejects writes until restarted. Check
            the disk before restarting.
          runbook_url: docs/runbook/NotWritable.md

      - alert: TimberlineBrokerDown
        expr: up{job="timberline"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} is not responding'
          description: >-
            Scrapes of {{ $labels.instance }} have failed for one minute. If the broker is down, its partitions have reduced
            redundancy.
          runbook_url: docs/runbook/BrokerDown.md

      - alert: TimberlineBrokerMissing
        # A broker whose pod or host is gone often has no target. TimberlineBrokerDown covers targets that are down.
        expr: >-
          max by (cluster) (timberline_cluster_brokers) - max by (cluster) (timberline_cluster_brokers_live) > 0
          unless on (cluster) up{job="timberline"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} brokers are missing'
          description: >-
            {{ $value }} registered brokers in cluster "{{ $labels.cluster }}" have been disconnected for two minutes and are not
            Prometheus targets. Their partitions have reduced redundancy.
          runbook_url: docs/runbook/BrokerMissing.md

      - alert: TimberlineNoTargets
        expr: absent(up{job="timberline"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'Prometheus has no Timberline targets'
          description: >-
            No target has had job="timberline" for five minutes, so no other Timberline alert can fire.
          runbook_url: docs/runbook/NoTargets.md

      - alert: TimberlineElectionStorm
        expr: sum by (cluster) (increase(timberline_raft_elections_total{reason=~"timeout|connection_lost"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'Unplanned leader elections have recurred for ten minutes'
          description: >-
            Partitions in cluster "{{ $labels.cluster }}" have lost leaders at least every two minutes for ten minutes. Check for
            a restarting or stalled broker, or packet loss.
          runbook_url: docs/runbook/ElectionStorm.md

  - name: timberline-redundancy
    rules:
      - alert: TimberlineUnderReplicated
        expr: sum by (cluster) (timberline_partitions{state="under_replicated"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} partitions are under-replicated'
          description: >-
            {{ $value }} partitions in cluster "{{ $labels.cluster }}" have had an out-of-sync replica for five minutes. They
            remain readable and writable.
          runbook_url: docs/runbook/UnderReplicated.md

      - alert: TimberlineRackNotSurvivable
        expr: min by (cluster) (timberline_rack_loss_survivable) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'A rack failure would make partitions unavailable'
          description: >-
            For five minutes, a partition or the metadata in cluster "{{ $labels.cluster }}" has depended on a single rack for its
            majority.
          runbook_url: docs/runbook/RackNotSurvivable.md

      - alert: TimberlineNoRoomToRepair
        expr: max by (cluster) (timberline_repair_space_missing_bytes) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'The loss of a broker could not be repaired'
          description: >-
            After the loss of one broker in cluster "{{ $labels.cluster }}", {{ $value | humanize1024 }}B of replicas would fit on
            no other disk.
          runbook_url: docs/runbook/NoRoomToRepair.md

      - alert: TimberlineClockOff
        expr: abs(timberline_clock_offset_seconds) > 5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: 'The clock of {{ $labels.instance }} is wrong'
          description: >-
            The clock of {{ $labels.instance }} has differed from cluster time by more than five seconds for two minutes. Check
            time synchronization on the host.
          runbook_url: docs/runbook/ClockOff.md

      # The lifetime fraction avoids alerts for short-lived certificates that renew automatically.
      - alert: TimberlineCertificateExpires
        expr: timberline_certificate_remaining_seconds < clamp_max(timberline_certificate_lifetime_seconds / 5, 14 * 86400)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'The certificate of {{ $labels.instance }} expires soon or has expired'
          description: >-
            The certificate of {{ $labels.instance }} has less than 14 days and less than a fifth of its lifetime left. After
            expiry, new TLS connections fail.
          runbook_url: docs/runbook/CertificateExpires.md

      - alert: TimberlineCertificateRefused
        expr: timberline_certificate_refused > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refuses its renewed certificate'
          description: >-
            The TLS files of {{ $labels.instance }} have changed, but cannot be used. The broker keeps the previous certificate until it
            restarts, and may then be unable to rejoin.
          runbook_url: docs/runbook/CertificateRefused.md

      - alert: TimberlineDamaged
        expr: timberline_partitions{state="damaged"} > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} replicas on {{ $labels.instance }} are damaged'
          description: >-
            {{ $value }} replicas on {{ $labels.instance }} have had corrupt or missing records for ten minutes. No reachable
            replica has supplied an intact copy.
          runbook_url: docs/runbook/Damaged.md

  - name: timberline-disks
    rules:
      - alert: TimberlineDiskFillsSoon
        expr: predict_linear(timberline_disk_free_bytes{job="timberline"}[1h], 4 * 3600) <= 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: 'The disk of {{ $labels.instance }} will be full within four hours'
          description: >-
            At the growth rate of the last hour, the data file system of {{ $labels.instance }} will be full within four hours.
            Writes will then fail with STORAGE_FULL.
          runbook_url: docs/runbook/DiskFillsSoon.md

      - alert: TimberlineWritesRejected
        expr: sum by (cluster) (timberline_partitions_rejecting_writes) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} partitions reject writes because disks are full'
          description: >-
            Producers to these partitions get STORAGE_FULL until space is freed. Reads and group commits continue.
          runbook_url: docs/runbook/WritesRejected.md

      - alert: TimberlineSlowSync
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le)
          (rate(timberline_fsync_duration_seconds_bucket{kind="journal"}[5m]))) > 0.06
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'Disk syncs on {{ $labels.instance }} are slow'
          description: >-
            The p99 journal sync time on {{ $labels.instance }} has exceeded 60 ms for ten minutes (now
            {{ $value | humanizeDuration }}). Every acknowledgement waits for a sync on a majority of replicas.
          runbook_url: docs/runbook/SlowSync.md

      - alert: TimberlineCompactionStuck
        expr: timberline_compaction_pending_replicas > 0 unless increase(timberline_compaction_passes_total[5m]) > 0
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: 'Compaction on {{ $labels.instance }} has completed no pass for an hour'
          description: >-
            {{ $value }} replicas are waiting for compaction. Their logs keep growing and tombstones are not removed.
          runbook_url: docs/runbook/CompactionStuck.md

  # These series exist only if tier.url is set.
  - name: timberline-tier
    rules:
      - alert: TimberlineTierUnavailable
        expr: timberline_tier_available == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} cannot access the remote store'
          description: >-
            Health probes from {{ $labels.instance }} to the remote store have failed for two minutes. Consumers cannot read remote
            records through this broker, and segments accumulate on local disks.
          runbook_url: docs/runbook/TierUnavailable.md

      - alert: TimberlineTierUploadLag
        # The first condition detects stalled uploads, and the second detects uploads that are slower than producers. A single
        # increase of the backlog, as when tiering is enabled for a large topic, satisfies the second for only 15 minutes.
        expr: >-
          timberline_tier_upload_lag_seconds > 600
          or min_over_time(timberline_tier_upload_lag_bytes[15m])
          - min_over_time(timberline_tier_upload_lag_bytes[15m] offset 15m) > 1000000000
        for: 20m
        labels:
          severity: warning
        annotations:
          summary: 'Uploads from {{ $labels.instance }} are stalled or too slow'
          description: >-
            A partition led by {{ $labels.instance }} has made no upload progress for 30 minutes, or the broker's upload backlog
            keeps growing. Segments stay on local disks until they are uploaded.
          runbook_url: docs/runbook/TierUploadLag.md

      - alert: TimberlineTierDamaged
        expr: timberline_tier_damaged_partitions > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} partitions have missing or corrupt remote objects'
          description: >-
            {{ $value }} partitions led by {{ $labels.instance }} have had missing or corrupt objects in the remote store for five
            minutes. Consumers stop at the affected offsets.
          runbook_url: docs/runbook/TierDamaged.md

      - alert: TimberlineTierDeletionsFail
        expr: timberline_tier_failing_deletions > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} cannot delete obsolete objects'
          description: >-
            {{ $labels.instance }} has failed to delete objects from the remote store for 15 minutes. The store grows beyond
            retention.
          runbook_url: docs/runbook/TierDeletionsFail.md

      - alert: TimberlineTierConflict
        expr: timberline_tier_conflict > 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: 'A copy of the cluster is using the same remote store'
          description: >-
            Another broker with the same cluster ID and broker ID as {{ $labels.instance }} is writing to the same tier.url.
            Deletion of remote objects is suspended. Stop the copy before restarting any broker.
          runbook_url: docs/runbook/TierConflict.md

  # These series exist only if tier.url is set and backup.enable is true.
  - name: timberline-backup
    rules:
      - alert: TimberlineBackupOld
        # Every broker reports the newest point that it knows. The minimum ignores a broker with outdated metadata.
        expr: min by (cluster) (timberline_backup_age_seconds - 3 * timberline_backup_interval_seconds) > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'Restore points are overdue'
          description: >-
            The newest restore point has been older than three times backup.interval plus one minute for five minutes.
            A restore would lose everything written since that point.
          runbook_url: docs/runbook/BackupOld.md

      - alert: TimberlineStandbyBehind
        # Only the standby's controller reports the metric.
        expr: max by (cluster) (timberline_standby_loss_seconds) > 300
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'The standby is behind'
          description: >-
            For five minutes, a failover to this standby would have lost more than five minutes of writes.
          runbook_url: docs/runbook/StandbyBehind.md

  # These cover the rest of `timberline cluster health`.
  - name: timberline-health
    rules:
      - alert: TimberlineTaskFails
        expr: timberline_task_failing_seconds > 600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'The task {{ $labels.task }} fails on {{ $labels.instance }}'
          description: 'The task has been failing for 15 minutes. timberline cluster health --tasks shows the cause.'
          runbook_url: docs/runbook/TaskFails.md

      - alert: TimberlineBrokerWarning
        expr: timberline_warnings > 0
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has a warning'
          description: 'The broker has had a warning for an hour. timberline cluster health shows it.'
          runbook_url: docs/runbook/BrokerWarning.md

  - name: timberline-service
    rules:
      - alert: TimberlineProduceP99
        expr: >-
          histogram_quantile(0.99, sum by (cluster, le)
          (rate(timberline_request_duration_seconds_bucket{api="Produce"}[5m]))) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'Produce latency is {{ $value | humanizeDuration }} (p99)'
          description: >-
            The p99 produce latency in cluster "{{ $labels.cluster }}" has exceeded 100 ms for five minutes.
          runbook_url: docs/runbook/ProduceP99.md

      - alert: TimberlineRequestErrors
        # Client errors (INVALID_ARGUMENT, NOT_FOUND, a fenced member …) are excluded.
        expr: >-
          sum by (cluster) (rate(timberline_request_duration_seconds_count{code=~"UNAVAILABLE|RESOURCE_EXHAUSTED|DEADLINE_EXCEEDED|INTERNAL|UNKNOWN|DATA_LOSS"}[5m]))
          / sum by (cluster) (rate(timberline_request_duration_seconds_count[5m])) > 0.01
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of requests are failing'
          description: >-
            More than 1% of requests to cluster "{{ $labels.cluster }}" have failed with server errors for five minutes.
          runbook_url: docs/runbook/RequestErrors.md

      - alert: TimberlineCanaryFails
        # These series exist only if canary.enabled is set.
        expr: max by (cluster, broker) (increase(timberline_canary_unavailable_seconds_total[5m])) > 10
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: 'Canary requests to broker {{ $labels.broker }} are failing'
          description: >-
            The canary partition of broker {{ $labels.broker }} in cluster "{{ $labels.cluster }}" could not be written or read
            for {{ $value | humanizeDuration }} of the last five minutes.
          runbook_url: docs/runbook/CanaryFails.md

  - name: timberline-groups
    rules:
      - alert: TimberlineLagSeconds
        expr: max by (cluster, group) (timberline_group_lag_seconds) > 300
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'Group {{ $labels.group }} is lagging by {{ $value | humanizeDuration }}'
          description: >-
            The lag of group "{{ $labels.group }}", measured as the age of its oldest uncommitted record, has stayed above 300 s
            for five minutes.
          runbook_url: docs/runbook/LagSeconds.md

      - alert: TimberlineLagGrowing
        # The age condition ignores normal fluctuations of a few seconds.
        expr: >-
          delta(sum by (cluster, group) (timberline_group_lag_records)[5m:1m]) > 0
          and max by (cluster, group) (timberline_group_lag_seconds) > 30
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'The lag of group {{ $labels.group }} is growing'
          description: >-
            The lag of group "{{ $labels.group }}" has grown for 15 minutes, by {{ $value | humanize }} records in the last five.
          runbook_url: docs/runbook/LagGrowing.md

      - alert: TimberlineGroupsDamaged
        expr: sum by (cluster) (timberline_groups_damaged) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} consumer groups need repair'
          description: >-
            {{ $value }} consumer groups in cluster "{{ $labels.cluster }}" have had unreadable records in the group log for two
            minutes. Their members receive no partitions until the groups are repaired.
          runbook_url: docs/runbook/GroupsDamaged.md

      - alert: TimberlineLongTransaction
        expr: max by (cluster) (timberline_transaction_age_seconds) > 600
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'A transaction has been open for {{ $value | humanizeDuration }}'
          description: >-
            A transaction in cluster "{{ $labels.cluster }}" has been open for more than ten minutes and is blocking
            read_committed consumers.
          runbook_url: docs/runbook/LongTransaction.md

  # These series exist only if the cluster has a queue. The queue's coordinator reports them, and it can move to another broker.
  - name: timberline-queues
    rules:
      - alert: TimberlineQueueOld
        # Records in back-off count. Raise the threshold for a queue whose retry delays add up to more.
        expr: max by (cluster, group) (timberline_share_group_oldest_seconds) > 900
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'The oldest record of queue {{ $labels.group }} is {{ $value | humanizeDuration }} old'
          description: >-
            The oldest unfinished record of queue "{{ $labels.group }}" has been older than 15 minutes for five minutes.
          runbook_url: docs/runbook/QueueOld.md

      - alert: TimberlineQueueFailing
        expr: max by (cluster, group) (timberline_share_group_failing_partitions) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} partitions of queue {{ $labels.group }} are failing'
          description: >-
            For two minutes, {{ $value }} partitions of queue "{{ $labels.group }}" have been unable to copy dead letters or to
            read the next record. The affected records stay unfinished.
          runbook_url: docs/runbook/QueueFailing.md

      - alert: TimberlineQueueLosesRecords
        # The totals survive failover, so the first condition compares them across brokers. increase() would miss records counted
        # during a failover, and would mistake the deletion of one of the queue's topics for a counter reset.
        # The second condition detects a new queue that lost records before its first scrape. It does not apply if Prometheus has
        # just started, or if metrics.groups_max omits queues, because old queues then appear as well.
        expr: >-
          max by (cluster, group, outcome) (timberline_share_group_finished_total{outcome=~"lost|dropped"})
          - min by (cluster, group, outcome) (min_over_time(timberline_share_group_finished_total[15m])) > 0
          or (max by (cluster, group, outcome) (timberline_share_group_finished_total{outcome=~"lost|dropped"})
          unless on (cluster, group) last_over_time(timberline_share_group_workers[6h] offset 15m)
          and on (cluster) timberline_build_info offset 15m
          unless on (cluster) timberline_share_groups > on (cluster, instance) count by (cluster, instance) (timberline_share_group_workers)) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'Queue {{ $labels.group }} has {{ $labels.outcome }} {{ $value }} records'
          description: >-
            Queue "{{ $labels.group }}" has {{ $labels.outcome }} {{ $value }} records in the last 15 minutes. Lost records were
            deleted by retention or a trim before they were finished. Dropped records failed in a queue without a dead-letter topic.
          runbook_url: docs/runbook/QueueLosesRecords.md
