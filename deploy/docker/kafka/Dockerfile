# An image for Compose files that were written for Kafka; see docs/migrating/kafka-image.md. Build Timberline's own image first, and then:
#
#   docker build -t timberline:kafka deploy/docker/kafka
ARG TIMBERLINE_IMAGE=timberline:local
# Any image with Bash and the usual commands, including nc.
ARG BASE_IMAGE=bash:5
FROM ${TIMBERLINE_IMAGE} AS timberline
FROM ${BASE_IMAGE}
COPY --from=timberline /timberline /timberline
COPY --from=timberline /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY install start /opt/timberline/
RUN ["bash", "/opt/timberline/install"]
# The user of Apache's and Confluent's images.
USER 1000:1000
ENV PATH=$PATH:/opt/kafka/bin
ENV TIMBERLINE_KAFKA_ENVIRONMENT=true
# Compose keeps this volume when it recreates the container. At one of Kafka's paths, it would hide a service's own volume.
VOLUME /var/lib/timberline-default
EXPOSE 9092
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s CMD ["/timberline", "probe", "readyz"]
# As in Kafka's images, a service's `command` replaces the broker.
ENTRYPOINT []
CMD ["/opt/timberline/start"]
