rule_files: [../../../../deploy/prometheus/timberline.rules.yml]
evaluation_interval: 30s
tests:
  # ── BackupOld: older than 3 intervals + 60 s, for 5 m ──
  - name: no restore point is taken for twelve minutes
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x40
      - series: timberline_backup_age_seconds{cluster="c", instance="b1"}
        values: 0+30x24 10x15
      - series: timberline_backup_interval_seconds{cluster="c", instance="b1"}
        values: 60x40
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 13m, exp_samples: []}
    alert_rule_test:
      - alertname: TimberlineBackupOld
        eval_time: 570s
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: 'Restore points are overdue'
              description: >-
                The newest restore point has been older than three times backup.interval plus one minute for five minutes.
                A restore would lose everything written since that point.
              runbook_url: docs/runbook/BackupOld.md

  - name: a long interval and a broker with outdated metadata do not fire
    interval: 1m
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x20
      - series: timberline_backup_age_seconds{cluster="hourly", instance="b1"}
        values: 2400+60x20
      - series: timberline_backup_interval_seconds{cluster="hourly", instance="b1"}
        values: 3600x20
      - series: timberline_backup_age_seconds{cluster="c", instance="b2"}
        values: 30x20
      - series: timberline_backup_interval_seconds{cluster="c", instance="b2"}
        values: 60x20
      - series: timberline_backup_age_seconds{cluster="c", instance="b3"}
        values: 0+60x20
      - series: timberline_backup_interval_seconds{cluster="c", instance="b3"}
        values: 60x20
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 20m, exp_samples: []}

  # ── StandbyBehind: a loss above 300 s, for 5 m ──
  - name: a standby verifies no point for twelve minutes
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x40
      - series: timberline_standby_loss_seconds{cluster="c", instance="b1"}
        values: 0+30x24 10x15
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 13m, exp_samples: []}
    alert_rule_test:
      - alertname: TimberlineStandbyBehind
        eval_time: 630s
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: 'The standby is behind'
              description: >-
                For five minutes, a failover to this standby would have lost more than five minutes of writes.
              runbook_url: docs/runbook/StandbyBehind.md
