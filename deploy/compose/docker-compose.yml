# Three brokers in three racks, with Prometheus. Add `--profile grafana` for Grafana.
#
#   docker build -t timberline:local -f deploy/docker/Dockerfile .
#   docker compose -f deploy/compose/docker-compose.yml up -d        (docker-compose 1.29 takes it, too)
#   docker compose -f deploy/compose/docker-compose.yml exec broker1 /timberline cluster racks
#
# Brokers advertise the names broker1 to broker3. For gRPC clients on the host, add `127.0.0.1 broker1 broker2 broker3` to
# /etc/hosts, or set TIMBERLINE_HOST to a host address that containers can also reach. Kafka clients need neither step: they use
# broker1:9092 inside the network and localhost:9092 to 9094 on the host. The schema registry is at broker1:8081, and at localhost:7075, 7085
# and 7095. The HTTP API is at broker1:8082, and at localhost:7076, 7086 and 7096.
# TLS and authentication are disabled, so any client that reaches the ports has full access.

x-broker: &broker
  image: ${TIMBERLINE_IMAGE:-timberline:local}
  command: [server]
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  networks: [timberline]
  restart: unless-stopped
  # Allow time to transfer leadership before exiting.
  stop_grace_period: 90s
  healthcheck:
    test: ["CMD", "/timberline", "probe", "readyz", "--http", "127.0.0.1:7073"]
    interval: 1s
    timeout: 3s
    retries: 10
    start_period: 30s

x-environment: &environment
  TIMBERLINE_CLUSTER__SEEDS: broker1:7072,broker2:7072,broker3:7072
  TIMBERLINE_LISTEN__PEER: 0.0.0.0:7072
  TIMBERLINE_LISTEN__HTTP: 0.0.0.0:7073
  TIMBERLINE_LISTEN__KAFKA: 0.0.0.0:9092
  TIMBERLINE_KAFKA__REGISTRY_LISTEN: 0.0.0.0:8081
  TIMBERLINE_KAFKA__REST_LISTEN: 0.0.0.0:8082
  TIMBERLINE_LISTEN__KAFKA_EXTERNAL: 0.0.0.0:19092
  TIMBERLINE_LISTEN__INSECURE: "true"
  TIMBERLINE_BOOTSTRAP: broker1:7071,broker2:7081,broker3:7091

services:
  broker1:
    <<: *broker
    hostname: broker1
    environment:
      <<: *environment
      TIMBERLINE_BROKER__ID: "1"
      TIMBERLINE_BROKER__RACK: a
      TIMBERLINE_LISTEN__GRPC: 0.0.0.0:7071
      TIMBERLINE_LISTEN__GRPC_ADVERTISE: ${TIMBERLINE_HOST:-broker1}:7071
      TIMBERLINE_LISTEN__PEER_ADVERTISE: broker1:7072
      TIMBERLINE_LISTEN__KAFKA_ADVERTISE: broker1:9092
      TIMBERLINE_LISTEN__KAFKA_EXTERNAL_ADVERTISE: ${TIMBERLINE_HOST:-localhost}:9092
    ports:
      - ${TIMBERLINE_HOST:-127.0.0.1}:7071:7071
      - ${TIMBERLINE_HOST:-127.0.0.1}:7073:7073
      - ${TIMBERLINE_HOST:-127.0.0.1}:9092:19092
      - ${TIMBERLINE_HOST:-127.0.0.1}:7075:8081
      - ${TIMBERLINE_HOST:-127.0.0.1}:7076:8082
    volumes: ["data1:/data"]

  broker2:
    <<: *broker
    hostname: broker2
    environment:
      <<: *environment
      TIMBERLINE_BROKER__ID: "2"
      TIMBERLINE_BROKER__RACK: b
      TIMBERLINE_LISTEN__GRPC: 0.0.0.0:7081
      TIMBERLINE_LISTEN__GRPC_ADVERTISE: ${TIMBERLINE_HOST:-broker2}:7081
      TIMBERLINE_LISTEN__PEER_ADVERTISE: broker2:7072
      TIMBERLINE_LISTEN__KAFKA_ADVERTISE: broker2:9092
      TIMBERLINE_LISTEN__KAFKA_EXTERNAL_ADVERTISE: ${TIMBERLINE_HOST:-localhost}:9093
    ports:
      - ${TIMBERLINE_HOST:-127.0.0.1}:7081:7081
      - ${TIMBERLINE_HOST:-127.0.0.1}:7083:7073
      - ${TIMBERLINE_HOST:-127.0.0.1}:9093:19092
      - ${TIMBERLINE_HOST:-127.0.0.1}:7085:8081
      - ${TIMBERLINE_HOST:-127.0.0.1}:7086:8082
    volumes: ["data2:/data"]

  broker3:
    <<: *broker
    hostname: broker3
    environment:
      <<: *environment
      TIMBERLINE_BROKER__ID: "3"
      TIMBERLINE_BROKER__RACK: c
      TIMBERLINE_LISTEN__GRPC: 0.0.0.0:7091
      TIMBERLINE_LISTEN__GRPC_ADVERTISE: ${TIMBERLINE_HOST:-broker3}:7091
      TIMBERLINE_LISTEN__PEER_ADVERTISE: broker3:7072
      TIMBERLINE_LISTEN__KAFKA_ADVERTISE: broker3:9092
      TIMBERLINE_LISTEN__KAFKA_EXTERNAL_ADVERTISE: ${TIMBERLINE_HOST:-localhost}:9094
    ports:
      - ${TIMBERLINE_HOST:-127.0.0.1}:7091:7091
      - ${TIMBERLINE_HOST:-127.0.0.1}:7093:7073
      - ${TIMBERLINE_HOST:-127.0.0.1}:9094:19092
      - ${TIMBERLINE_HOST:-127.0.0.1}:7095:8081
      - ${TIMBERLINE_HOST:-127.0.0.1}:7096:8082
    volumes: ["data3:/data"]

  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.17.0}
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --web.enable-lifecycle
    networks: [timberline]
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/timberline.rules.yml:/etc/prometheus/timberline.rules.yml:ro
      - prometheus:/prometheus

  grafana:
    image: ${GRAFANA_IMAGE:-grafana/grafana:13.2.3}
    profiles: [grafana]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/timberline/dashboards/overview.json
    networks: [timberline]
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ../grafana/provisioning:/etc/grafana/provisioning:ro
      - ../grafana/dashboards:/var/lib/timberline/dashboards:ro

networks:
  timberline: {}

volumes:
  data1: {}
  data2: {}
  data3: {}
  prometheus: {}
