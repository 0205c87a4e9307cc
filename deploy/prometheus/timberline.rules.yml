# Alerts of a Timberline cluster. README.md beside this file says how they are loaded and tested.
#
# `severity: critical` wakes somebody: records can't be written or read, or one more failure would bring that about.
# `severity: warning` waits for the morning. Every alert has a page, which `runbook_url` names.
#
# Each cluster is judged by itself: give its targets a label `cluster` where one Prometheus watches several.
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
            {{ $value }} partitions of cluster "{{ $labels.cluster }}" have had no leader for 30 s: nobody can write to them or
            read from them. An election takes less than a second, so most of their replicas can't be reached.
          runbook_url: docs/runbook/Leaderless.md

      - alert: TimberlineNoController
        expr: sum by (cluster) (timberline_active_controller) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: No broker leads the metadata
          description: >-
            No reachable broker of cluster "{{ $labels.cluster }}" has led the metadata for 30 s. Partitions that have a majority go on;
            topics can't be changed, and brokers report themselves not ready.
          runbook_url: docs/runbook/NoController.md

      - alert: TimberlineUnderQuorum
        expr: sum by (cluster) (timberline_partitions{state="under_quorum"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} partitions have no majority in sync'
          description: >-
            {{ $value }} partitions of cluster "{{ $labels.cluster }}" have had a leader but no majority in sync for a minute: what is
            written to them waits.
          runbook_url: docs/runbook/UnderQuorum.md

      - alert: TimberlineNotWritable
        expr: timberline_writable == 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} refuses writes after a failed sync'
          description: >-
            The disk of {{ $labels.instance }} failed to make data durable. This broker leads nothing and takes no writes until it is
            restarted, and it must not be before its disk was looked at.
          runbook_url: docs/runbook/NotWritable.md

      - alert: TimberlineBrokerDown
        expr: up{job="timberline"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} does not answer'
          description: >-
            {{ $labels.instance }} has not answered a scrape for a minute. Others lead what it led. Until it is back, the partitions
            that it holds bear one failure less.
          runbook_url: docs/runbook/BrokerDown.md

      - alert: TimberlineBrokerMissing
        # A broker whose pod or host is gone is often no target any more, and a target that does not answer is told above.
        expr: >-
          max by (cluster) (timberline_cluster_brokers) - max by (cluster) (timberline_cluster_brokers_live) > 0
          unless on (cluster) up{job="timberline"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} brokers are gone'
          description: >-
            {{ $value }} of the brokers that are registered in cluster "{{ $labels.cluster }}" have been connected to no other broker for
            two minutes, and Prometheus does not look for them. Others lead what they led; the partitions that they hold bear one
            failure less.
          runbook_url: docs/runbook/BrokerMissing.md

      - alert: TimberlineNoTargets
        expr: absent(up{job="timberline"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Prometheus watches no broker
          description: >-
            There has been no target with job="timberline" for five minutes, so no other alert of Timberline can fire.
          runbook_url: docs/runbook/NoTargets.md

      - alert: TimberlineElectionStorm
        expr: sum by (cluster) (increase(timberline_raft_elections_total{reason=~"timeout|connection_lost"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Leaders have been lost again and again for ten minutes
          description: >-
            In every two minutes of the last ten, some partition of cluster "{{ $labels.cluster }}" lost its leader without anybody's
            wish. One broker's death causes elections for a second, not for ten minutes.
          runbook_url: docs/runbook/ElectionStorm.md

  - name: timberline-redundancy
    rules:
      - alert: TimberlineUnderReplicated
        expr: sum by (cluster) (timberline_partitions{state="under_replicated"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} partitions miss a replica'
          description: >-
            {{ $value }} partitions of cluster "{{ $labels.cluster }}" have had a replica that is not in sync for five minutes. All of
            them can be written and read.
          runbook_url: docs/runbook/UnderReplicated.md

      - alert: TimberlineRackNotSurvivable
        expr: min by (cluster) (timberline_rack_loss_survivable) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The loss of one rack would stop partitions
          description: >-
            For five minutes there has been a rack in cluster "{{ $labels.cluster }}" whose loss would leave some partition, or the
            metadata, without a majority.
          runbook_url: docs/runbook/RackNotSurvivable.md

      - alert: TimberlineClockOff
        expr: abs(timberline_clock_offset_seconds) > 5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: 'The clock of {{ $labels.instance }} is wrong'
          description: >-
            The clock of {{ $labels.instance }} has been more than five seconds off the other brokers' for two minutes. The cluster does not
            go by it.
          runbook_url: docs/runbook/ClockOff.md

      # Certificates that live for days are renewed late, and by themselves.
      - alert: TimberlineCertificateExpires
        expr: timberline_certificate_remaining_seconds < clamp_max(timberline_certificate_lifetime_seconds / 5, 14 * 86400)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'The certificate of {{ $labels.instance }} expires soon, or has expired'
          description: >-
            The certificate of {{ $labels.instance }} has less than 14 days and less than a fifth of its lifetime left. When it has expired,
            clients and other brokers can't connect any more.
          runbook_url: docs/runbook/CertificateExpires.md

      - alert: TimberlineDamaged
        expr: timberline_partitions{state="damaged"} > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} replicas on {{ $labels.instance }} lack records'
          description: >-
            {{ $value }} replicas on {{ $labels.instance }} have had damaged or missing records for ten minutes. They get them from other
            replicas within seconds: so there is none that has them, or none that can be reached.
          runbook_url: docs/runbook/Damaged.md

  - name: timberline-disks
    rules:
      - alert: TimberlineDiskFillsSoon
        expr: predict_linear(timberline_disk_free_bytes{job="timberline"}[1h], 4 * 3600) <= 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: 'The disk of {{ $labels.instance }} is full within four hours'
          description: >-
            If the last hour goes on, the file system with the data of {{ $labels.instance }} has no free space in four hours. Writes
            are refused then, with STORAGE_FULL.
          runbook_url: docs/runbook/DiskFillsSoon.md

      - alert: TimberlineSlowSync
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le)
          (rate(timberline_fsync_duration_seconds_bucket{kind="journal"}[5m]))) > 0.06
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The disk of {{ $labels.instance }} syncs slowly'
          description: >-
            One in a hundred syncs of the journal of {{ $labels.instance }} has taken more than 60 ms for ten minutes
            (now {{ $value | humanizeDuration }}). Every acknowledgement waits for such a sync on a majority.
          runbook_url: docs/runbook/SlowSync.md

      - alert: TimberlineCompactionStuck
        expr: timberline_compaction_pending_replicas > 0 unless increase(timberline_compaction_passes_total[5m]) > 0
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: 'Compaction on {{ $labels.instance }} has completed no pass for an hour'
          description: '{{ $value }} replicas wait for it. They grow, and their tombstones stay.'
          runbook_url: docs/runbook/CompactionStuck.md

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
          summary: 'Produce takes {{ $value | humanizeDuration }} (p99)'
          description: >-
            One in a hundred batches to cluster "{{ $labels.cluster }}" has waited more than 100 ms for its acknowledgement for five
            minutes.
          runbook_url: docs/runbook/ProduceP99.md

      - alert: TimberlineRequestErrors
        # What is the caller's own mistake (INVALID_ARGUMENT, NOT_FOUND, a fenced member …) is no error of the cluster.
        expr: >-
          sum by (cluster) (rate(timberline_request_duration_seconds_count{code=~"UNAVAILABLE|RESOURCE_EXHAUSTED|DEADLINE_EXCEEDED|INTERNAL|UNKNOWN|DATA_LOSS"}[5m]))
          / sum by (cluster) (rate(timberline_request_duration_seconds_count[5m])) > 0.01
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of requests fail'
          description: >-
            More than one in a hundred requests to cluster "{{ $labels.cluster }}" has failed for five minutes, by no fault of the
            caller. Clients of ours try again by themselves.
          runbook_url: docs/runbook/RequestErrors.md

      - alert: TimberlineCanaryFails
        # There are such series only where canary.enabled is set.
        expr: max by (cluster, broker) (increase(timberline_canary_unavailable_seconds_total[5m])) > 10
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: 'A canary could not use broker {{ $labels.broker }}''s partition'
          description: >-
            For {{ $value | humanizeDuration }} of the last five minutes a broker of cluster "{{ $labels.cluster }}" that behaves as a
            client could not write to, or read from, the canary partition of broker {{ $labels.broker }}. An election takes less than a
            second.
          runbook_url: docs/runbook/CanaryFails.md

  - name: timberline-groups
    rules:
      - alert: TimberlineLagSeconds
        expr: max by (cluster, group) (timberline_group_lag_seconds) > 300
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'Group {{ $labels.group }} is {{ $value | humanizeDuration }} behind'
          description: >-
            The oldest record that group "{{ $labels.group }}" has not committed has been older than five minutes for five minutes.
          runbook_url: docs/runbook/LagSeconds.md

      - alert: TimberlineLagGrowing
        # Who is seconds behind and swings there is well: only lag that also has an age counts.
        expr: >-
          delta(sum by (cluster, group) (timberline_group_lag_records)[5m:1m]) > 0
          and max by (cluster, group) (timberline_group_lag_seconds) > 30
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Group {{ $labels.group }} falls behind'
          description: >-
            Group "{{ $labels.group }}" has got further behind for fifteen minutes: by {{ $value | humanize }} records in the last
            five.
          runbook_url: docs/runbook/LagGrowing.md

      - alert: TimberlineGroupsDamaged
        expr: sum by (cluster) (timberline_groups_damaged) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} consumer groups stand still'
          description: >-
            The log of {{ $value }} consumer groups of cluster "{{ $labels.cluster }}" has had records that can't be read for two minutes.
            Their members get no partitions until somebody repairs them.
          runbook_url: docs/runbook/GroupsDamaged.md

      - alert: TimberlineLongTransaction
        expr: max by (cluster) (timberline_transaction_age_seconds) > 600
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'A transaction has been open for {{ $value | humanizeDuration }}'
          description: >-
            Readers of committed records in cluster "{{ $labels.cluster }}" wait for a transaction that has been open for more than ten
            minutes.
          runbook_url: docs/runbook/LongTransaction.md
