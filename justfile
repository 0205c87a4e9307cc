# Common commands. `just` lists them. Each command also works without `just`.

_default:
    @just --list

# Builds all targets in debug mode.
build:
    cargo build --workspace --all-targets

# Runs the workspace's tests.
test:
    cargo test --workspace --tests --locked

# Runs the drills and simulations that `test` omits.
slow *PART:
    bash tests/slow {{PART}}

# Tests one crate, for example `just test-one storage`.
test-one CRATE *ARGS:
    cargo test -p timberline-{{CRATE}} {{ARGS}}

lint:
    cargo clippy --workspace --all-targets --locked -- -D warnings
    cargo clippy --workspace --test replicas --test crash --locked -- -D warnings

fmt:
    cargo fmt --all

# Checks licences, sources, bans and advisories; needs cargo-deny.
deny:
    cargo deny check

# Builds the API documentation and fails on warnings.
doc:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked

# Sends a file through three brokers, kills a broker twice, and verifies the data.
demo:
    cargo run --bin timberline -- demo

# Runs a broker on loopback.
server *ARGS:
    cargo run --release --bin timberline -- server {{ARGS}}

# Injects a failure under load, for example `just drill leader-kill --times 20`.
drill KIND *ARGS:
    cargo run --release --bin timberline -- drill {{KIND}} {{ARGS}}

# Runs a drill of tests/drills, for example `just test-drill damage --times 20`.
test-drill *ARGS:
    cargo build --release --workspace --bin timberline --bin drills
    target/release/drills {{ARGS}}

# Runs long failure tests: 1 GiB during kills, pauses and drains; cluster resizing; two 2 GiB rebuilds.
chaos:
    CHAOS_BYTES=1073741824 cargo test --release --locked -p timberline-cli --test product -- --nocapture --ignored a_file_comes_back
    cargo run --release --bin timberline -- drill resize --times 6 --partitions 12 --rate 1500
    just test-drill rebuild --size 2GiB --trimmed 256MiB --rate 10MB
    just test-drill rebuild --size 2GiB --trimmed 0 --rate 10MB --new-broker

# Runs long drills with topic changes and file corruption (about 40 minutes).
strikes:
    just test-drill metadata --times 200
    just test-drill damage --times 300 --size 1GiB
    just test-drill damage --times 100 --brokers 1

# Kills one rack at a time in a cluster of 30 brokers.
thirty:
    cargo run --release --bin timberline -- drill rack-loss --times 3 --brokers 30 --racks a,b,c --partitions 60 --rate 1000

# Runs the soak test, which checks for leaks over a simulated year of use (about an hour).
soak DAYS="365":
    just test-drill soak --days {{DAYS}}

# Checks exactly-once delivery to a database while consumers and brokers are killed.
churn MIB="1024":
    cargo build --release --bin timberline
    cargo build --release -p timberline-client --example sink_sqlite
    bash tests/operations/churn/run {{MIB}}

# Tests Flink, Kafka Streams, Spark and Connect while brokers and workers are killed, for example `just engines flink s3`.
engines *ARGS:
    cargo build --profile test --bin timberline
    bash tests/integrations/engines/run {{ARGS}}

# Runs a benchmark binary, for example `just bench disk_sync`.
bench NAME *ARGS:
    cargo run --release -p timberline-benches --bin {{NAME}} -- {{ARGS}}

# Runs the crash tests on a simulated disk with SEEDS seeds. Every injected bug must be detected.
crash SEEDS="2000":
    CRASH_SEEDS={{SEEDS}} cargo test --release --locked -p timberline-tests --test crash -- --nocapture

# Simulates whole brokers under the random workload, with SEEDS seeds.
sim SEEDS="200":
    SIM_SEEDS={{SEEDS}} cargo test --profile simulation --locked -p timberline-test-cluster --test simulation -- workload/

# Simulates replicas without their brokers, with SEEDS seeds.
replicas SEEDS="2000":
    SIM_SEEDS={{SEEDS}} cargo test --release --locked -p timberline-tests --test replicas -- --nocapture seeds

# Simulates replicas with one seed and prints its trace.
replicas-seed SEED:
    SIM_SEED={{SEED}} cargo test --release --locked -p timberline-tests --test replicas -- --nocapture seeds

# Checks that the replica simulator detects injected bugs. Rarely triggered bugs run only when named, or with `rare`.
replicas-bugs BUG="":
    SIM_BUG={{BUG}} cargo test --release --locked -p timberline-tests --test replicas -- --nocapture injected::

# Regenerates the on-disk format fixtures. Update docs/storage-format.md in the same change.
fixtures:
    UPDATE_FIXTURES=1 cargo test -p timberline-storage --test format

# Rewrites the generated reference pages.
docs:
    UPDATE_DOCS=1 cargo test -p timberline-tests --test docs

# Runs the checks that a change must pass before merging.
ci:
    bash .ci/run

# Runs everything that CI omits, or the steps whose names contain a given word.
long *WORDS:
    bash .ci/long {{WORDS}}

# Generates Rust code from the .proto files.
proto:
    cargo run --manifest-path crates/proto/generate/Cargo.toml

