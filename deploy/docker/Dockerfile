# The image from the source:
#
#   docker build -t timberline:local --build-arg SOURCE_COMMIT="$(git rev-parse --short=8 HEAD)" -f deploy/docker/Dockerfile .
#
# It holds one static binary, CA certificates and an empty directory for the data. Dockerfile.binary builds the same image
# from an existing binary.
ARG RUST_IMAGE=rust:1.100
FROM ${RUST_IMAGE} AS build
WORKDIR /source
COPY . .
# For `timberline --version`: the build context has no repository.
ARG SOURCE_COMMIT
# Static: there is no libc in the image.
RUN binary=$(bash deploy/package/static) && mkdir -p /image/data && cp "$binary" /image/timberline

FROM scratch
COPY --from=build /image/timberline /timberline
# For HTTPS to S3.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
# A new volume takes its owner from here. Nobody in the image is root.
COPY --from=build --chown=65532:65532 /image/data /data
COPY --from=build --chown=65532:65532 /image/data /certificates
USER 65532:65532
ENV TIMBERLINE_STORAGE__DATA_DIR=/data
ENV TIMBERLINE_KAFKA_ENVIRONMENT=true
# For `server --ephemeral`: there is no /tmp.
ENV TMPDIR=/data
# For HDFS: there is no /etc/passwd.
ENV HADOOP_USER_NAME=timberline
VOLUME /data
EXPOSE 7071 7072 7073 9092
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s CMD ["/timberline", "probe", "readyz"]
ENTRYPOINT ["/timberline"]
CMD ["server"]
