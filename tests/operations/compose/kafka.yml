# Services as people configure them for Kafka's images. Only the image is Timberline's.
version: "2.4"
x-check: &check {interval: 1s, timeout: 10s, retries: 60}
services:
  confluent:
    image: timberline:kafka-test
    ports: ["127.0.0.1:9092:9092"]
    environment:
      KAFKA_BROKER_ID: 1
      KAFKA_ZOOKEEPER_CONNECT: zookeeper:2181
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://confluent:19092,EXTERNAL://127.0.0.1:9092,DOCKER://host.docker.internal:29092,NET://confluent:39092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: INTERNAL:PLAINTEXT,EXTERNAL:PLAINTEXT,DOCKER:PLAINTEXT,NET:PLAINTEXT
      KAFKA_INTER_BROKER_LISTENER_NAME: INTERNAL
      KAFKA_AUTHORIZER_CLASS_NAME: kafka.security.authorizer.AclAuthorizer
      KAFKA_ALLOW_EVERYONE_IF_NO_ACL_FOUND: "true"
    volumes: ["confluent:/var/lib/kafka/data"]
    healthcheck: {<<: *check, test: "kafka-topics --bootstrap-server localhost:39092 --list"}
  setup:
    image: timberline:kafka-test
    depends_on: {confluent: {condition: service_healthy}}
    command: >
      bash -c 'cub kafka-ready -b confluent:39092 1 20 &&
      kafka-topics --create --if-not-exists --bootstrap-server confluent:39092 --topic orders --partitions 2 --replication-factor 1'
  bitnami:
    image: timberline:kafka-test
    user: "1001"
    environment:
      KAFKA_CFG_NODE_ID: 0
      KAFKA_CFG_PROCESS_ROLES: controller,broker
      KAFKA_CFG_CONTROLLER_QUORUM_VOTERS: 0@bitnami:9093
      KAFKA_CFG_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
      KAFKA_CFG_CONTROLLER_LISTENER_NAMES: CONTROLLER
    volumes: ["bitnami:/bitnami"]
    healthcheck: {<<: *check, test: [CMD, kafka-broker-api-versions.sh, --bootstrap-server, "bitnami:9092"]}
  apache:
    image: timberline:kafka-test
    environment:
      KAFKA_LOG_DIRS: /tmp/kraft-combined-logs
    volumes: ["apache:/tmp/kraft-combined-logs"]
    command: sh -c 'echo starting && exec /etc/kafka/docker/run'
    healthcheck: {<<: *check, test: "/opt/kafka/bin/kafka-cluster.sh cluster-id --bootstrap-server localhost:9092"}
  wurstmeister:
    image: timberline:kafka-test
    environment:
      HOSTNAME_COMMAND: echo wurstmeister
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://_{HOSTNAME_COMMAND}:9092
      KAFKA_ZOOKEEPER_CONNECT: zookeeper:2181
      KAFKA_CREATE_TOPICS: "orders:2:1, prices:1:1:compact"
    volumes: ["wurstmeister:/kafka"]
    healthcheck: {<<: *check, test: "bash -c 'echo >/dev/tcp/localhost/9092' && kafka-topics.sh --describe --topic prices --bootstrap-server localhost:9092"}
volumes: {confluent: {}, bitnami: {}, apache: {}, wurstmeister: {}}
