rule_files: [../../../../deploy/prometheus/timberline.rules.yml]
evaluation_interval: 1m
tests:
  # ── DiskFillsSoon: what the last hour says of the next four ──
  - name: 60 GB are free and 20 GB an hour come in
    interval: 1m
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x120
      - series: timberline_disk_free_bytes{job="timberline", cluster="c", instance="b1"}
        values: 80000000000-333333333x120
      # Five hours are left: 100 GB free after an hour.
      - series: timberline_disk_free_bytes{job="timberline", cluster="c", instance="b2"}
        values: 120000000000-333333333x120
      # It was full long ago, and now somebody frees space.
      - series: timberline_disk_free_bytes{job="timberline", cluster="c", instance="b3"}
        values: 1000000000+10000000x120
      # Not ours.
      - series: timberline_disk_free_bytes{job="other", cluster="c", instance="b4"}
        values: 80000000000-333333333x120
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 60m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineDiskFillsSoon", alertstate="firing", severity="critical", job="timberline", cluster="c", instance="b1"}', value: 1}
    alert_rule_test:
      - alertname: TimberlineDiskFillsSoon
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: critical, job: timberline, cluster: c, instance: b1}
            exp_annotations:
              summary: 'The disk of b1 will be full within four hours'
              description: >-
                At the growth rate of the last hour, the data file system of b1 will be full within four hours. Writes will then
                fail with STORAGE_FULL.
              runbook_url: docs/runbook/DiskFillsSoon.md
  - name: a load of five minutes, and retention that gives back what comes
    interval: 1m
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x240
      - series: timberline_disk_free_bytes{job="timberline", cluster="c", instance="b1"}
        values: 80000000000x100 80000000000-2000000000x4 72000000000x120
      - series: timberline_disk_free_bytes{job="timberline", cluster="c", instance="b2"}
        values: 20000000000-300000000x15 20000000000-300000000x15 20000000000-300000000x15 20000000000-300000000x15 20000000000-300000000x15 20000000000-300000000x15
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 80m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 110m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 3h, exp_samples: []}
  - name: a load that begins, after nothing for an hour
    interval: 1m
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x240
      - series: timberline_disk_free_bytes{job="timberline", cluster="c", instance="b1"}
        values: 80000000000x90 80000000000-1000000000x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 121m, exp_samples: []} # below nothing since 112
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 123m
        exp_samples: [{labels: '{alertname="TimberlineDiskFillsSoon", instance="b1"}', value: 1}]

  # ── SlowSync: p99 above 60 ms for 10 m ──
  - name: two in a hundred syncs take a quarter of a second
    interval: 1m
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_fsync_duration_seconds_bucket{kind="journal", le="0.06", cluster="c", instance="b1"}
        values: 0+98x60
      - series: timberline_fsync_duration_seconds_bucket{kind="journal", le="0.25", cluster="c", instance="b1"}
        values: 0+100x60
      - series: timberline_fsync_duration_seconds_bucket{kind="journal", le="+Inf", cluster="c", instance="b1"}
        values: 0+100x60
      # One in two hundred: below the percentile.
      - series: timberline_fsync_duration_seconds_bucket{kind="journal", le="0.06", cluster="c", instance="b2"}
        values: 0+199x60
      - series: timberline_fsync_duration_seconds_bucket{kind="journal", le="0.25", cluster="c", instance="b2"}
        values: 0+200x60
      - series: timberline_fsync_duration_seconds_bucket{kind="journal", le="+Inf", cluster="c", instance="b2"}
        values: 0+200x60
      # A checkpoint may take its time: nobody waits for it.
      - series: timberline_fsync_duration_seconds_bucket{kind="checkpoint", le="0.06", cluster="c", instance="b3"}
        values: 0x60
      - series: timberline_fsync_duration_seconds_bucket{kind="checkpoint", le="0.25", cluster="c", instance="b3"}
        values: 0+10x60
      - series: timberline_fsync_duration_seconds_bucket{kind="checkpoint", le="+Inf", cluster="c", instance="b3"}
        values: 0+10x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: count by (alertname, instance, severity) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="TimberlineSlowSync", instance="b1", severity="warning"}', value: 1}]
  - name: nothing is written
    interval: 1m
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_fsync_duration_seconds_bucket{kind="journal", le="0.06", cluster="c", instance="b1"}
        values: 5x60
      - series: timberline_fsync_duration_seconds_bucket{kind="journal", le="+Inf", cluster="c", instance="b1"}
        values: 9x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: []}

  # ── CompactionStuck: pending, and no pass within 5 m, for 1 h ──
  - name: compaction gets no further
    interval: 1m
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x80
      - series: timberline_compaction_pending_replicas{instance="b1"}
        values: 1x80
      - series: timberline_compaction_passes_total{instance="b1"}
        values: 0 1x79
      # One is slow, and one has nothing to do.
      - series: timberline_compaction_pending_replicas{instance="b2"}
        values: 1x80
      - series: timberline_compaction_passes_total{instance="b2"}
        values: 0x30 1x49
      - series: timberline_compaction_pending_replicas{instance="b3"}
        values: 0x80
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 64m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 67m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineCompactionStuck", alertstate="firing", severity="warning", instance="b1"}', value: 1}
    alert_rule_test:
      - alertname: TimberlineCompactionStuck
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, instance: b1}
            exp_annotations:
              summary: 'Compaction on b1 has completed no pass for an hour'
              description: >-
                1 replicas are waiting for compaction. Their logs keep growing and tombstones are not removed.
              runbook_url: docs/runbook/CompactionStuck.md
