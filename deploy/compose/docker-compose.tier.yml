# Adds tiered storage on MinIO to docker-compose.yml (docs/operating/tiered-storage.md):
#
#   docker compose -f deploy/compose/docker-compose.yml -f deploy/compose/docker-compose.tier.yml up -d
#   docker compose … exec broker1 /timberline topic create events --config remote.storage.enable=true
#
# The default credentials are for local development. Override them with MINIO_ROOT_USER and MINIO_ROOT_PASSWORD.
# MinIO serves plain HTTP, even if docker-compose.secure.yml is added. Its console is on http://127.0.0.1:9001.

x-broker: &broker
  environment:
    TIMBERLINE_TIER__URL: s3://timberline/compose
    TIMBERLINE_TIER__ENDPOINT: http://minio:9000
    TIMBERLINE_TIER__CREDENTIALS: environment
    TIMBERLINE_TIER__CACHE: 1GiB
    AWS_ACCESS_KEY_ID: &user ${MINIO_ROOT_USER:-local-development}
    AWS_SECRET_ACCESS_KEY: &password ${MINIO_ROOT_PASSWORD:-local-development-only}
  # Brokers retry until the store is available, so they need not wait for a health check.
  depends_on:
    minio: {condition: service_started}

services:
  minio:
    image: ${MINIO_IMAGE:-quay.io/minio/minio:RELEASE.2025-01-20T14-49-07Z}
    # With a single drive, every top-level directory is a bucket.
    entrypoint: [sh, -c]
    command: ["mkdir -p /data/timberline && exec minio server /data --address :9000 --console-address :9001"]
    environment:
      MINIO_ROOT_USER: *user
      MINIO_ROOT_PASSWORD: *password
      MINIO_UPDATE: "off"
    security_opt: ["no-new-privileges:true"]
    networks: [timberline]
    restart: unless-stopped
    ports: ["127.0.0.1:9000:9000", "127.0.0.1:9001:9001"]
    volumes: ["minio:/data"]

  broker1: *broker
  broker2: *broker
  broker3: *broker

volumes:
  minio: {}
