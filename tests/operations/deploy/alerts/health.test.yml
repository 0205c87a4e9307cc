rule_files: [../../../../deploy/prometheus/timberline.rules.yml]
evaluation_interval: 1m
tests:
  # ── TaskFails: failing for more than 600 s, for 5 m ──
  - name: a task fails for twenty minutes
    interval: 1m
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x30
      - series: timberline_task_failing_seconds{cluster="c", instance="b1", task="retention"}
        values: 0+60x20 0x9
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 15m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 22m, exp_samples: []}
    alert_rule_test:
      - alertname: TimberlineTaskFails
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: b1, task: retention}
            exp_annotations:
              summary: 'The task retention fails on b1'
              description: 'The task has been failing for 15 minutes. timberline cluster health --tasks shows the cause.'
              runbook_url: docs/runbook/TaskFails.md

  # ── BrokerWarning: any warning, for 60 m ──
  - name: one broker has a warning for seventy minutes
    interval: 1m
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x80
      - series: timberline_warnings{cluster="c", instance="b1"}
        values: 1x70 0x9
      - series: timberline_warnings{cluster="c", instance="b2"}
        values: 0x80
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 59m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 72m, exp_samples: []}
    alert_rule_test:
      - alertname: TimberlineBrokerWarning
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: b1}
            exp_annotations:
              summary: 'b1 has a warning'
              description: 'The broker has had a warning for an hour. timberline cluster health shows it.'
              runbook_url: docs/runbook/BrokerWarning.md
