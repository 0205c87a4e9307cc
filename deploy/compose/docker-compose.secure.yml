# Adds TLS, authentication and ACLs to docker-compose.yml (docs/operating/security.md):
#
#   docker compose -f deploy/compose/docker-compose.yml -f deploy/compose/docker-compose.secure.yml up -d
#   docker compose … exec broker1 /timberline user create alice
#
# Separate services generate the certificates once. No broker mounts the CA key. Inside the containers, `timberline` authenticates as
# the administrator. Clients on the host need the CA: docker compose … cp broker1:/certificates/ca.pem .
# Probes use plain HTTP; Prometheus and the console use HTTPS on the same port. Prometheus authenticates with a certificate.

x-secure: &secure
  TIMBERLINE_TLS__CERTIFICATE_FILE: /certificates/broker.pem
  TIMBERLINE_TLS__KEY_FILE: /certificates/broker.key
  TIMBERLINE_TLS__CA_FILE: /certificates/ca.pem
  TIMBERLINE_TLS__CLIENT_CERTIFICATES: "false"
  TIMBERLINE_TLS__GRPC: required
  TIMBERLINE_TLS__KAFKA: required
  TIMBERLINE_TLS__PEER: required
  TIMBERLINE_TLS__HTTP: optional
  TIMBERLINE_ACCESS__MODE: enforce
  TIMBERLINE_ACCESS__SUPER_USERS: admin
  TIMBERLINE_ACCESS__METRICS_USERS: prometheus
  # For commands inside the container.
  TIMBERLINE_TLS_CA: /certificates/ca.pem
  TIMBERLINE_TLS_CERTIFICATE: /certificates/admin.pem
  TIMBERLINE_TLS_KEY: /certificates/admin.key

x-broker: &broker
  environment: *secure
  depends_on:
    certificates: {condition: service_completed_successfully}

x-certificates: &certificates
  image: ${TIMBERLINE_IMAGE:-timberline:local}
  user: "65532:65532"
  network_mode: none
  restart: "no"

services:
  certificates:
    <<: *certificates
    command:
      - generate
      - certificates
      - --missing
      - --ca=/data
      - --output=/certificates
      - --client=admin
      - --host=broker1,broker2,broker3,localhost,127.0.0.1,${TIMBERLINE_HOST:-localhost}
    # Both directories of the image belong to the brokers' user, and so do new volumes there.
    volumes: ["ca:/data", "certificates:/certificates"]

  prometheus-certificate:
    <<: *certificates
    command: [generate, certificates, --missing, --ca=/data, --output=/certificates, --client=prometheus]
    volumes: ["ca:/data", "prometheus-certificate:/certificates"]
    depends_on:
      certificates: {condition: service_completed_successfully}

  broker1:
    <<: *broker
    volumes: ["certificates:/certificates:ro"]
  broker2:
    <<: *broker
    volumes: ["certificates:/certificates:ro"]
  broker3:
    <<: *broker
    volumes: ["certificates:/certificates:ro"]

  prometheus:
    # Prometheus needs files of two owners: its private key belongs to the broker user, and its data to the image's user.
    user: "0:0"
    depends_on:
      prometheus-certificate: {condition: service_completed_successfully}
    volumes:
      - ./prometheus.secure.yml:/etc/prometheus/prometheus.yml:ro
      - prometheus-certificate:/certificates:ro

volumes:
  ca:
  certificates:
  prometheus-certificate:
