rule_files: [../../../../deploy/prometheus/timberline.rules.yml]
evaluation_interval: 30s
tests:
  # ── UnderReplicated: 5 m ──
  - name: a replica that stays behind
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      # A partition counts where it is led: the sum over brokers is the cluster's.
      - series: timberline_partitions{state="under_replicated", cluster="c", instance="b1"}
        values: 0x1 2x30
      - series: timberline_partitions{state="under_replicated", cluster="c", instance="b2"}
        values: 0x1 3x30
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 330s, exp_samples: []} # it began at 60 s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineUnderReplicated", alertstate="firing", severity="warning", cluster="c"}', value: 1}
    alert_rule_test:
      - alertname: TimberlineUnderReplicated
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: '5 partitions are under-replicated'
              description: >-
                5 partitions in cluster "c" have had an out-of-sync replica for five minutes. They remain readable and writable.
              runbook_url: docs/runbook/UnderReplicated.md
  - name: a broker restarts and catches up within five minutes
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_partitions{state="led", cluster="c", instance="b1"}
        values: 9x60
      - series: timberline_partitions{state="under_replicated", cluster="c", instance="b1"}
        values: 9x9 0x30
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}

  # ── RackNotSurvivable: 5 m ──
  - name: a rack has a majority of something
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      # Each broker says what it sees; the most worried one counts.
      - series: timberline_rack_loss_survivable{cluster="c", instance="b1"}
        values: 1x60
      - series: timberline_rack_loss_survivable{cluster="c", instance="b2"}
        values: 1x1 0x30
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 330s, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="TimberlineRackNotSurvivable", severity="warning"}', value: 1}]
  - name: a roll, in which no rack may be lost for four minutes at a time
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x90
      - series: timberline_rack_loss_survivable{cluster="c", instance="b1"}
        values: 0x8 1 0x8 1 0x8 1x30
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 14m, exp_samples: []}

  # ── NoRoomToRepair: 15 m ──
  - name: one of two clusters lacks the room for a repair
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_repair_space_missing_bytes{cluster="c", instance="b1"}
        values: 0x1 1x60
      - series: timberline_repair_space_missing_bytes{cluster="d", instance="b2"}
        values: 0x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 930s, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: [{labels: '{alertname="TimberlineNoRoomToRepair", severity="warning"}', value: 1}]

  # ── ClockOff: 5 s for 2 m ──
  - name: one clock is behind, another hardly ahead
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_clock_offset_seconds{cluster="c", instance="b1"}
        values: 0x1 -6x30
      - series: timberline_clock_offset_seconds{cluster="c", instance="b2"}
        values: 4x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 150s, exp_samples: []} # it began at 60 s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineClockOff", alertstate="firing", severity="warning", cluster="c", instance="b1"}', value: 1}

  # ── CertificateExpires: 14 d and a fifth of its lifetime, for 5 m ──
  - name: a certificate of two years has 13 days left, one of a day has eight hours, and a broker has none
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_certificate_remaining_seconds{cluster="c", instance="b1"}
        values: 1296000x1 1123200x30
      - series: timberline_certificate_lifetime_seconds{cluster="c", instance="b1"}
        values: 63072000x60
      - series: timberline_certificate_remaining_seconds{cluster="c", instance="b2"}
        values: 28800x60
      - series: timberline_certificate_lifetime_seconds{cluster="c", instance="b2"}
        values: 86400x60
      - series: timberline_certificate_remaining_seconds{cluster="c", instance="b3"}
        values: 0x60
      - series: timberline_certificate_lifetime_seconds{cluster="c", instance="b3"}
        values: 0x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 330s, exp_samples: []} # it began at 60 s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineCertificateExpires", alertstate="firing", severity="warning", cluster="c", instance="b1"}', value: 1}

  # ── CertificateRefused: 5 m ──
  - name: one broker refuses its files for good, another only while they are being replaced
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_certificate_refused{cluster="c", instance="b1"}
        values: 0x1 1x30
      - series: timberline_certificate_refused{cluster="c", instance="b2"}
        values: 0x1 1 0x30
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 330s, exp_samples: []} # it began at 60 s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineCertificateRefused", alertstate="firing", severity="warning", cluster="c", instance="b1"}', value: 1}

  # ── Damaged: 10 m ──
  - name: one broker mends itself, another finds nobody who has the records
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_partitions{state="damaged", cluster="c", instance="b1"}
        values: 0x1 3x4 0x50
      - series: timberline_partitions{state="damaged", cluster="c", instance="b2"}
        values: 0x1 1x50
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []} # it began at 60 s
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineDamaged", alertstate="firing", severity="warning", cluster="c", instance="b2", state="damaged"}', value: 1}
