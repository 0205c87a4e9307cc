rule_files: [../../../../deploy/prometheus/timberline.rules.yml]
evaluation_interval: 30s
tests:
  # ── LagSeconds: above 300 for 5 m ──
  - name: records wait for six minutes
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_group_lag_seconds{group="billing", cluster="c", instance="b1"}
        values: 10x1 360x60
      - series: timberline_group_lag_records{group="billing", cluster="c", instance="b1"}
        values: 7x60
      # Just not late.
      - series: timberline_group_lag_seconds{group="mail", cluster="c", instance="b2"}
        values: 300x60
      # It catches up after four minutes each time.
      - series: timberline_group_lag_seconds{group="nightly", cluster="c", instance="b2"}
        values: 900x7 5 900x7 5 900x7 5 900x7 5
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 330s, exp_samples: []} # it began at 60 s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineLagSeconds", alertstate="firing", severity="warning", group="billing", cluster="c"}', value: 1}
    alert_rule_test:
      - alertname: TimberlineLagSeconds
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, group: billing, cluster: c}
            exp_annotations:
              summary: 'Group billing is lagging by 6m 0s'
              description: >-
                The lag of group "billing", measured as the age of its oldest uncommitted record, has stayed above 300 s for five
                minutes.
              runbook_url: docs/runbook/LagSeconds.md
  - name: the coordinator moves and the group goes on being late
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_group_lag_seconds{group="billing", cluster="c", instance="b1"}
        values: 400x6 stale
      - series: timberline_group_lag_seconds{group="billing", cluster="c", instance="b2"}
        values: _x6 600x60
    promql_expr_test:
      - expr: count by (alertname, group) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="TimberlineLagSeconds", group="billing"}', value: 1}]

  # ── LagGrowing: 15 m ──
  - name: more comes than is read
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x90
      - series: timberline_group_lag_records{group="billing", cluster="c", instance="b1"}
        values: 1000+10x90
      - series: timberline_group_lag_seconds{group="billing", cluster="c", instance="b1"}
        values: 40+1x90
      # The same growth, of a group that is nearly up to date.
      - series: timberline_group_lag_records{group="quick", cluster="c", instance="b1"}
        values: 1000+10x90
      - series: timberline_group_lag_seconds{group="quick", cluster="c", instance="b1"}
        values: 20x90
      # Behind by much, and it catches up.
      - series: timberline_group_lag_records{group="returns", cluster="c", instance="b1"}
        values: 100000-10x90
      - series: timberline_group_lag_seconds{group="returns", cluster="c", instance="b1"}
        values: 200x90
      # It works in lots, every six minutes.
      - series: timberline_group_lag_records{group="lots", cluster="c", instance="b1"}
        values: 0+10x11 0+10x11 0+10x11 0+10x11 0+10x11 0+10x11
      - series: timberline_group_lag_seconds{group="lots", cluster="c", instance="b1"}
        values: 0+30x11 0+30x11 0+30x11 0+30x11 0+30x11 0+30x11
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 15m, exp_samples: []}
      - expr: ALERTS{alertstate="firing", alertname!="TimberlineLagSeconds"}
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineLagGrowing", alertstate="firing", severity="warning", group="billing", cluster="c"}', value: 1}
      - expr: count by (group) (ALERTS{alertname="TimberlineLagGrowing", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{group="billing"}', value: 1}]

  # ── GroupsDamaged: 2 m ──
  - name: two groups of one coordinator wait for a repair
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x30
      - series: timberline_groups_damaged{cluster="c", instance="b1"}
        values: 0x1 2x28
      - series: timberline_groups_damaged{cluster="c", instance="b2"}
        values: 0x30
      - series: timberline_groups_damaged{cluster="well", instance="b3"}
        values: 0x30
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 150s, exp_samples: []} # it began at 60 s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineGroupsDamaged", alertstate="firing", severity="critical", cluster="c"}', value: 1}
    alert_rule_test:
      - alertname: TimberlineGroupsDamaged
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: '2 consumer groups need repair'
              description: >-
                2 consumer groups in cluster "c" have had unreadable records in the group log for two minutes. Their members
                receive no partitions until the groups are repaired.
              runbook_url: docs/runbook/GroupsDamaged.md

  # ── LongTransaction: above 600 for 1 m ──
  - name: a producer leaves its transaction open
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_transaction_age_seconds{cluster="c", instance="b1"}
        values: 0 30+30x59
      - series: timberline_transaction_age_seconds{cluster="c", instance="b2"}
        values: 0x60
      # One after the other.
      - series: timberline_transaction_age_seconds{cluster="well", instance="b3"}
        values: 600x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 11m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineLongTransaction", alertstate="firing", severity="warning", cluster="c"}', value: 1}
    alert_rule_test:
      - alertname: TimberlineLongTransaction
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: 'A transaction has been open for 15m 0s'
              description: >-
                A transaction in cluster "c" has been open for more than ten minutes and is blocking read_committed consumers.
              runbook_url: docs/runbook/LongTransaction.md
