rule_files: [../../../../deploy/prometheus/timberline.rules.yml]
evaluation_interval: 30s
tests:
  # ── QueueOld: above 900 for 5 m ──
  - name: a record stays unfinished while the coordinator moves
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x30
      - series: timberline_share_group_oldest_seconds{group="emails", cluster="c", instance="b1"}
        values: 10x1 960x4 stale
      - series: timberline_share_group_oldest_seconds{group="emails", cluster="c", instance="b2"}
        values: _x7 960x23
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 330s, exp_samples: []} # The condition holds from 60 s.
    alert_rule_test:
      - alertname: TimberlineQueueOld
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, group: emails, cluster: c}
            exp_annotations:
              summary: 'The oldest record of queue emails is 16m 0s old'
              description: 'The oldest unfinished record of queue "emails" has been older than 15 minutes for five minutes.'
              runbook_url: docs/runbook/QueueOld.md

  - name: an age at the threshold and a queue that catches up do not fire
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x30
      - series: timberline_share_group_oldest_seconds{group="emails", cluster="c", instance="b1"}
        values: 900x30
      - series: timberline_share_group_oldest_seconds{group="nightly", cluster="c", instance="b1"}
        values: 3000x7 0 3000x7 0 3000x7
    alert_rule_test:
      - {alertname: TimberlineQueueOld, eval_time: 8m, exp_alerts: []}

  # ── QueueFailing: 2 m ──
  - name: the dead-letter topic is missing
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x20
      - series: timberline_share_group_failing_partitions{group="emails", cluster="c", instance="b1"}
        values: 0x1 2x18
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 150s, exp_samples: []} # The condition holds from 60 s.
    alert_rule_test:
      - alertname: TimberlineQueueFailing
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, group: emails, cluster: c}
            exp_annotations:
              summary: '2 partitions of queue emails are failing'
              description: >-
                For two minutes, 2 partitions of queue "emails" have been unable to copy dead letters or to read the next record.
                The affected records stay unfinished.
              runbook_url: docs/runbook/QueueFailing.md

  - name: brief failures during elections do not fire
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x20
      - series: timberline_share_group_failing_partitions{group="emails", cluster="c", instance="b1"}
        values: 0 1 0 1 1 0 1 0x13
    alert_rule_test:
      - {alertname: TimberlineQueueFailing, eval_time: 3m, exp_alerts: []}

  # ── QueueLosesRecords: any increase within 15 m, for 1 m ──
  - name: the first increase from zero fires for 15 minutes
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x40
      - series: timberline_share_group_finished_total{group="emails", outcome="lost", cluster="c", instance="b1"}
        values: 0x1 3x38
      - series: timberline_share_group_finished_total{group="emails", outcome="dropped", cluster="c", instance="b1"}
        values: 0x40
      - series: timberline_share_group_finished_total{group="emails", outcome="accepted", cluster="c", instance="b1"}
        values: 0+100x40
      - series: timberline_share_group_finished_total{group="emails", outcome="dead_lettered", cluster="c", instance="b1"}
        values: 0+1x40
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 90s, exp_samples: []} # The condition holds from 60 s.
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 15m, exp_samples: [{labels: '{}', value: 1}]}
      - {expr: 'ALERTS', eval_time: 16m, exp_samples: []}
    alert_rule_test:
      - alertname: TimberlineQueueLosesRecords
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, group: emails, outcome: lost, cluster: c}
            exp_annotations:
              summary: 'Queue emails has lost 3 records'
              description: >-
                Queue "emails" has lost 3 records in the last 15 minutes. Lost records were deleted by retention or a trim before
                they were finished. Dropped records failed in a queue without a dead-letter topic.
              runbook_url: docs/runbook/QueueLosesRecords.md

  - name: records that are dropped during a failover or before a new queue's first scrape fire
    interval: 1m
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x30
      - series: timberline_build_info{cluster="c", instance="b1"}
        values: 1x30
      - series: timberline_share_group_finished_total{group="moved", outcome="dropped", cluster="c", instance="b1"}
        values: 7x18 stale
      - series: timberline_share_group_workers{group="moved", cluster="c", instance="b1"}
        values: 1x18 stale
      - series: timberline_share_group_finished_total{group="moved", outcome="dropped", cluster="c", instance="b2"}
        values: _x20 8x10
      - series: timberline_share_group_finished_total{group="new", outcome="dropped", cluster="c", instance="b1"}
        values: _x20 2x10
      - series: timberline_share_group_finished_total{group="new", outcome="lost", cluster="c", instance="b1"}
        values: _x20 0x10
      - series: timberline_share_group_finished_total{group="new", outcome="accepted", cluster="c", instance="b1"}
        values: _x20 50x10
      - series: timberline_share_group_workers{group="new", cluster="c", instance="b1"}
        values: _x20 1x10
      - series: timberline_share_groups{cluster="c", instance="b1"}
        values: 1x18 0 1x10
    promql_expr_test:
      - expr: count by (group, outcome) (ALERTS{alertname="TimberlineQueueLosesRecords", alertstate="firing"})
        eval_time: 22m
        exp_samples:
          - {labels: '{group="moved", outcome="dropped"}', value: 1}
          - {labels: '{group="new", outcome="dropped"}', value: 1}

  - name: earlier losses do not fire again
    interval: 1m
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x50
      - series: timberline_build_info{cluster="c", instance="b1"}
        values: 1x50
      # The coordinator moves to another broker, and returns.
      - series: timberline_share_group_finished_total{group="moved", outcome="lost", cluster="c", instance="b1"}
        values: 7x18 stale _x18 7x12
      - series: timberline_share_group_workers{group="moved", cluster="c", instance="b1"}
        values: 1x18 stale _x18 1x12
      - series: timberline_share_group_finished_total{group="moved", outcome="lost", cluster="c", instance="b2"}
        values: _x20 7x18 stale
      - series: timberline_share_group_workers{group="moved", cluster="c", instance="b2"}
        values: _x20 1x18 stale
      # There is no coordinator for half an hour.
      - series: timberline_share_group_finished_total{group="outage", outcome="lost", cluster="c", instance="b1"}
        values: 7x6 stale
      - series: timberline_share_group_workers{group="outage", cluster="c", instance="b1"}
        values: 1x6 stale
      - series: timberline_share_group_finished_total{group="outage", outcome="lost", cluster="c", instance="b2"}
        values: _x37 7x13
      # Deleting one of the queue's topics lowers the total.
      - series: timberline_share_group_finished_total{group="shrunk", outcome="dropped", cluster="c", instance="b1"}
        values: 9x19 4x30
      - series: timberline_share_group_workers{group="shrunk", cluster="c", instance="b1"}
        values: 1x50
      # A broker with more than metrics.groups_max queues begins to report another one.
      - series: timberline_build_info{cluster="large", instance="b3"}
        values: 1x50
      - series: timberline_share_groups{cluster="large", instance="b3"}
        values: 2x50
      - series: timberline_share_group_finished_total{group="omitted", outcome="lost", cluster="large", instance="b3"}
        values: _x20 7x30
      - series: timberline_share_group_workers{group="omitted", cluster="large", instance="b3"}
        values: _x20 1x30
    promql_expr_test:
      # The range includes the first minutes, in which Prometheus has no history.
      - {expr: 'count_over_time(ALERTS{alertname="TimberlineQueueLosesRecords"}[1h])', eval_time: 50m, exp_samples: []}
