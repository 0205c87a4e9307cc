# Scrapes the three Compose brokers every two seconds.
global:
  scrape_interval: 2s
  evaluation_interval: 2s
rule_files: [/etc/prometheus/timberline.rules.yml]
scrape_configs:
  - job_name: timberline
    static_configs:
      - {targets: ["broker1:7073"], labels: {cluster: compose, rack: a}}
      - {targets: ["broker2:7073"], labels: {cluster: compose, rack: b}}
      - {targets: ["broker3:7073"], labels: {cluster: compose, rack: c}}
  - job_name: timberline-detailed
    metrics_path: /metrics/detailed
    static_configs:
      - {targets: ["broker1:7073"], labels: {cluster: compose, rack: a}}
      - {targets: ["broker2:7073"], labels: {cluster: compose, rack: b}}
      - {targets: ["broker3:7073"], labels: {cluster: compose, rack: c}}
