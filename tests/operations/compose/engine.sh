#!/usr/bin/env bash
# Starts a Docker engine in a network namespace and a directory of its own, and builds the image timberline:test. Source this file from
# the repository root, with the script's arguments. The script defines `compose`, with which its services are stopped at the end.

readonly BINARY=${1:-${TIMBERLINE:-${CARGO_TARGET_DIR:-$PWD/target}/debug/timberline}}
readonly IMAGE_BYTES_MAX=$((64 << 20))
# An address of the host that containers reach, too.
readonly HOST_ADDRESS=192.168.171.1

unable() {
    echo "SKIPPED: tests/operations/compose: $*" >&2
    exit 77
}
fail() {
    echo "FAILED: $*" >&2
    exit 1
}
# until_true WHAT COMMAND…: asks again for a minute.
until_true() {
    for _ in $(seq 240); do
        if "${@:2}" >/dev/null 2>&1; then return; fi
        sleep 0.25
    done
    fail "waited too long for $1: $("${@:2}" 2>&1 || true)"
}

for program in dockerd docker-compose ip nsenter strip readelf ldd; do
    command -v $program >/dev/null || unable "there is no $program"
done
# The distribution's own client fits its daemon.
docker=$([ -x /usr/bin/docker ] && echo /usr/bin/docker || command -v docker) || unable "there is no docker"
[ "$(id -u)" = 0 ] || unable "an engine of its own needs root"
[ "${1:-}" != prepare ] || exit 0
[ -x "$BINARY" ] || fail "there is no $BINARY; cargo build --bin timberline"

# ── An engine ──
work=$(mktemp -d)
readonly NETWORK=timberline-$$
export DOCKER_HOST=unix://$work/docker.sock DOCKER_CONFIG=$work/config COMPOSE_PROJECT_NAME=tl
engine=
end() {
    local status=$?
    [ "$status" = 0 ] || tail -n 5 "$work"/*.log 2>/dev/null || true
    jobs -p | xargs -r kill 2>/dev/null || true
    if [ -n "$engine" ]; then
        compose down -v -t 5 >/dev/null 2>&1 || true
        kill "$engine" 2>/dev/null || true
        wait "$engine" || true
    fi
    wait
    umount -R "$work/data" 2>/dev/null || true
    ip netns del "$NETWORK" 2>/dev/null || true
    rm -rf --one-file-system "$work"
}
trap end EXIT
ip netns add "$NETWORK" 2>/dev/null || unable "no network namespace can be made here"
inside() { nsenter --net=/run/netns/"$NETWORK" "$@"; }
inside ip link set lo up
inside ip link add host0 type bridge || unable "the kernel has no bridges"
inside ip addr add $HOST_ADDRESS/32 dev host0
inside ip link set host0 up
for driver in overlay2 vfs; do
    # Not by the function: $! must be the daemon.
    nsenter --net=/run/netns/"$NETWORK" dockerd --data-root "$work/data" --exec-root "$work/exec" --pidfile "$work/pid" --host "$DOCKER_HOST" \
        --storage-driver $driver >"$work/dockerd-$driver.log" 2>&1 &
    engine=$!
    for _ in $(seq 100); do
        if $docker version >/dev/null 2>&1; then break 2; fi
        kill -0 $engine 2>/dev/null || break
        sleep 0.1
    done
    kill $engine 2>/dev/null || true
    wait $engine || true
    engine=
done
[ -n "$engine" ] || unable "dockerd does not run here: $(sed -n 's/^failed to start daemon: //p' "$work"/dockerd-*.log | tail -n 1)"
echo "engine: $($docker version --format '{{.Server.Version}}'), storage $($docker info --format '{{.Driver}}'), cgroups $($docker info --format '{{.CgroupVersion}}')"

# ── Images ──
mkdir -p "$work/context/data"
build() { DOCKER_BUILDKIT=0 $docker build -q -t "$1" -f "$2" "$3" >/dev/null; }

cp /etc/ssl/certs/ca-certificates.crt "$work/context" || unable "there are no CA certificates"
strip -o "$work/context/timberline" "$BINARY"
if readelf -l "$BINARY" | grep -q INTERP; then
    bash tests/common/copy-libraries "$BINARY" "$work/context/libraries"
    sed 's,^COPY timberline .*,&\nCOPY libraries /,' deploy/docker/Dockerfile.binary >"$work/Dockerfile"
    build timberline:test "$work/Dockerfile" "$work/context"
    echo "image: made of a binary that is not static, so its size is not looked at"
else
    build timberline:test deploy/docker/Dockerfile.binary "$work/context"
    size=$($docker image inspect -f '{{.Size}}' timberline:test)
    [ "$size" -le $IMAGE_BYTES_MAX ] || fail "the image has $size bytes, more than $IMAGE_BYTES_MAX"
    echo "image: $((size >> 10)) KiB"
fi

# Builds timberline:kafka-test on a base of this host's Bash and BusyBox.
build_kafka_image() {
    local busybox program
    busybox=$(command -v busybox) || unable "there is no busybox"
    mkdir -p "$work/base/bin" "$work/base/usr/bin" "$work/base/usr/local/bin"
    cp "$busybox" "$work/base/bin"
    cp "$BASH" "$work/base/usr/local/bin/bash"
    for program in "$busybox" "$BASH"; do bash tests/common/copy-libraries "$program" "$work/base"; done
    [ ! -d "$work/context/libraries" ] || cp -R "$work/context/libraries/." "$work/base"
    for program in $("$busybox" --list); do ln -s busybox "$work/base/bin/$program" 2>/dev/null || true; done
    ln -s /bin/env "$work/base/usr/bin/env"
    printf 'FROM scratch\nCOPY . /\nENV PATH=/usr/local/bin:/usr/bin:/bin\n' >"$work/base.Dockerfile"
    build base:test "$work/base.Dockerfile" "$work/base"
    DOCKER_BUILDKIT=0 $docker build -q -t timberline:kafka-test --build-arg BASE_IMAGE=base:test --build-arg TIMBERLINE_IMAGE=timberline:test \
        deploy/docker/kafka >/dev/null
}
