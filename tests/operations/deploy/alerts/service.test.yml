rule_files: [../../../../deploy/prometheus/timberline.rules.yml]
evaluation_interval: 30s
tests:
  # ── ProduceP99: above 100 ms for 5 m ──
  - name: two in a hundred batches take a quarter of a second, on all brokers together
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_request_duration_seconds_bucket{api="Produce", code="OK", le="0.06", cluster="slow", instance="b1"}
        values: 0+99x60
      - series: timberline_request_duration_seconds_bucket{api="Produce", code="OK", le="0.25", cluster="slow", instance="b1"}
        values: 0+100x60
      - series: timberline_request_duration_seconds_bucket{api="Produce", code="OK", le="+Inf", cluster="slow", instance="b1"}
        values: 0+100x60
      - series: timberline_request_duration_seconds_bucket{api="Produce", code="OK", le="0.06", cluster="slow", instance="b2"}
        values: 0+95x60
      - series: timberline_request_duration_seconds_bucket{api="Produce", code="OK", le="0.25", cluster="slow", instance="b2"}
        values: 0+100x60
      - series: timberline_request_duration_seconds_bucket{api="Produce", code="OK", le="+Inf", cluster="slow", instance="b2"}
        values: 0+100x60
      # 99.5 of a hundred are quick.
      - series: timberline_request_duration_seconds_bucket{api="Produce", code="OK", le="0.06", cluster="quick", instance="b3"}
        values: 0+199x60
      - series: timberline_request_duration_seconds_bucket{api="Produce", code="OK", le="0.25", cluster="quick", instance="b3"}
        values: 0+200x60
      - series: timberline_request_duration_seconds_bucket{api="Produce", code="OK", le="+Inf", cluster="quick", instance="b3"}
        values: 0+200x60
      # A fetch waits for records: that is what it is for.
      - series: timberline_request_duration_seconds_bucket{api="FetchOnce", code="OK", le="0.25", cluster="quick", instance="b3"}
        values: 0x60
      - series: timberline_request_duration_seconds_bucket{api="FetchOnce", code="OK", le="+Inf", cluster="quick", instance="b3"}
        values: 0+200x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineProduceP99", alertstate="firing", severity="warning", cluster="slow"}', value: 1}
  - name: a minute of slow batches in an hour of quick ones
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x120
      - series: timberline_request_duration_seconds_bucket{api="Produce", code="OK", le="0.06", cluster="c", instance="b1"}
        values: 0+1000x20 20990+1000x100
      - series: timberline_request_duration_seconds_bucket{api="Produce", code="OK", le="0.25", cluster="c", instance="b1"}
        values: 0+1000x120
      - series: timberline_request_duration_seconds_bucket{api="Produce", code="OK", le="+Inf", cluster="c", instance="b1"}
        values: 0+1000x120
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 12m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 16m, exp_samples: []}

  # ── RequestErrors: above 1 % for 5 m ──
  - name: one request in fifty fails
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_request_duration_seconds_count{api="Produce", code="OK", cluster="bad", instance="b1"}
        values: 0+98x60
      - series: timberline_request_duration_seconds_count{api="Produce", code="UNAVAILABLE", cluster="bad", instance="b1"}
        values: 0+1x60
      - series: timberline_request_duration_seconds_count{api="FetchOnce", code="RESOURCE_EXHAUSTED", cluster="bad", instance="b1"}
        values: 0+1x60
      # Less than one in a hundred, and callers' own mistakes.
      - series: timberline_request_duration_seconds_count{api="Produce", code="OK", cluster="good", instance="b2"}
        values: 0+95x60
      - series: timberline_request_duration_seconds_count{api="Produce", code="UNAVAILABLE", cluster="good", instance="b2"}
        values: 0+0.8x60
      - series: timberline_request_duration_seconds_count{api="Produce", code="INVALID_ARGUMENT", cluster="good", instance="b2"}
        values: 0+1x60
      - series: timberline_request_duration_seconds_count{api="Join", code="FAILED_PRECONDITION", cluster="good", instance="b2"}
        values: 0+1x60
      - series: timberline_request_duration_seconds_count{api="FetchOnce", code="OUT_OF_RANGE", cluster="good", instance="b2"}
        values: 0+1x60
      - series: timberline_request_duration_seconds_count{api="Fetch", code="CANCELLED", cluster="good", instance="b2"}
        values: 0+1x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineRequestErrors", alertstate="firing", severity="warning", cluster="bad"}', value: 1}
    alert_rule_test:
      - alertname: TimberlineRequestErrors
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: bad}
            exp_annotations:
              summary: '2% of requests are failing'
              description: >-
                More than 1% of requests to cluster "bad" have failed with server errors for five minutes.
              runbook_url: docs/runbook/RequestErrors.md
  - name: a leader dies, and one request in ten fails for half a minute
    interval: 30s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x60
      - series: timberline_request_duration_seconds_count{api="Produce", code="OK", cluster="c", instance="b1"}
        values: 0+100x60
      - series: timberline_request_duration_seconds_count{api="Produce", code="UNAVAILABLE", cluster="c", instance="b1"}
        values: 0x10 10x50
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 8m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 11m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: []}

  # ── CanaryFails: more than 10 s of five minutes, for 1 m ──
  - name: one of three canaries can't use a partition for two seconds of ten
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x90
      - series: timberline_canary_unavailable_seconds_total{broker="3", cluster="c", instance="b1"}
        values: 0x6 0+2x80
      - series: timberline_canary_unavailable_seconds_total{broker="3", cluster="c", instance="b2"}
        values: 0x90
      - series: timberline_canary_unavailable_seconds_total{broker="1", cluster="c", instance="b1"}
        values: 0x90
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 200s, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples:
          - {labels: 'ALERTS{alertname="TimberlineCanaryFails", alertstate="firing", severity="critical", cluster="c", broker="3"}', value: 1}
  - name: three elections in five minutes, three seconds each, seen by three canaries
    interval: 10s
    input_series:
      - series: up{job="timberline", instance="b1"}
        values: 1x90
      - series: timberline_canary_unavailable_seconds_total{broker="3", cluster="c", instance="b1"}
        values: 0x6 3x8 6x8 9x60
      - series: timberline_canary_unavailable_seconds_total{broker="3", cluster="c", instance="b2"}
        values: 0x6 3x8 6x8 9x60
      - series: timberline_canary_unavailable_seconds_total{broker="3", cluster="c", instance="b3"}
        values: 0x6 3x8 6x8 9x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 7m, exp_samples: []}
