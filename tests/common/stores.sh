#!/usr/bin/env bash
# Runs an S3 store (MinIO) and a small HDFS on loopback. Source packages.sh first. Requires the function `within`, the directory WORK and
# free ports starting at BASE.

need_s3() {
    local home=$TARGET/common/minio said
    command -v curl >/dev/null || missing "no curl"
    MINIO=$(command -v minio || echo "$home/bin/minio")
    [ -x "$MINIO" ] || said=$(micromamba create -q -y -p "$home" -c conda-forge minio-server 2>&1) ||
        missing "no minio, and micromamba does not install it: $(tail -n 1 <<<"$said")"
}
need_hdfs() { need_jars common hdfs; }

# These replace the shell with the store, which keeps its data below DIRECTORY across restarts. stores.py uses them too.
serve_s3() { # DIRECTORY PORT
    MINIO_ROOT_USER=test MINIO_ROOT_PASSWORD=testtest MINIO_UPDATE=off MINIO_BROWSER=off \
        exec "$MINIO" server --address "127.0.0.1:$2" --certs-dir "$1/certs" "$1/s3"
}
serve_hdfs() { # DIRECTORY PORT
    exec java -Xmx600m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp "$TARGET/common/hdfs/*" \
        tests/common/Hdfs.java "$1/hdfs" "$2"
}

# Sets STORE_PID. It has the bucket `snapshots`. With credentials and an endpoint its clients ask nobody else.
start_s3() {
    unset "${!AWS_@}"
    export AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=testtest AWS_REGION=us-east-1 AWS_ALLOW_HTTP=true AWS_EC2_METADATA_DISABLED=true
    export AWS_ENDPOINT=http://127.0.0.1:$((BASE + 7))
    serve_s3 "$WORK" $((BASE + 7)) >"$WORK/s3.log" 2>&1 &
    export STORE_PID=$!
    within 60 s3 snapshots -X PUT
}
s3() { # PATH [OPTION…]
    curl -sf --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 --user test:testtest -H x-amz-content-sha256:UNSIGNED-PAYLOAD \
        "${@:2}" "$AWS_ENDPOINT/$1"
}

# Sets STORE_PID. The name node listens on BASE + 8.
start_hdfs() {
    unset HADOOP_CONF_DIR HADOOP_HOME
    serve_hdfs "$WORK" $((BASE + 8)) >"$WORK/hdfs.log" 2>&1 &
    export STORE_PID=$!
    within 180 grep -qsx serving "$WORK/hdfs.log"
}
hdfs_shell() { # DIRECTORY PORT ARGUMENT…: `hdfs dfs`, which requires a core-site.xml on its class path
    echo '<configuration/>' >"$1/core-site.xml"
    java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Dorg.slf4j.simpleLogger.defaultLogLevel=error -cp "$1:$TARGET/common/hdfs/*" \
        org.apache.hadoop.fs.FsShell -fs "hdfs://127.0.0.1:$2" "${@:3}"
}
