#!/usr/bin/env bash
# Installs third-party test dependencies in TARGET, or skips the test. Source this file from the repository root, with HERE set.

readonly TARGET=${CARGO_TARGET_DIR:-$PWD/target}

missing() { # WHY
    echo "SKIPPED: ${HERE#"$PWD/"}: $*" >&2
    exit 77
}

# need_jars [GROUP/]TEST PROFILE: installs the jars of a profile of the test's pom.xml in TARGET/TEST/PROFILE.
need_jars() {
    local pom=tests/$1/pom.xml home=$TARGET/${1##*/}/$2 said
    command -v javac >/dev/null || missing "no JDK"
    ! cmp -s "$pom" "$home/installed" || return 0
    command -v mvn >/dev/null || missing "no Maven"
    rm -rf "$home"
    said=$(mvn -q -B -f "$pom" -P "$2" validate dependency:copy-dependencies "-DoutputDirectory=$home" 2>&1) ||
        missing "no jars of $2: $(grep -m 1 ERROR <<<"$said" | cut -c 1-300)"
    cp "$pom" "$home/installed"
}

# need_wheels [--older] DIRECTORY PIP_ARGUMENT…: see tests/common/venv.
need_wheels() {
    local output
    output=$(bash tests/common/venv "$@" 2>&1) || missing "no Python packages: $(tail -n 1 <<<"$output")"
}

# Sets PYTHON to an interpreter that has a Kafka client.
need_python_client() {
    export PYTHON=$TARGET/tier/python/bin/python
    need_wheels "$TARGET/tier/python" confluent-kafka==2.17.0
}

# need_requirements DIRECTORY: installs the test's requirements.txt in a virtual environment.
need_requirements() { need_wheels "$1" -r "$HERE/requirements.txt"; }

# need_conda DIRECTORY PACKAGE…: installs programs from conda-forge in DIRECTORY/bin.
need_conda() {
    local output
    ! grep -qsxF "${*:2}" "$1/installed" || return 0
    command -v micromamba >/dev/null || missing "no micromamba"
    output=$(micromamba create -q -y -p "$1" -c conda-forge "${@:2}" 2>&1) || missing "cannot install ${*:2}: $(tail -n 1 <<<"$output")"
    echo "${*:2}" >"$1/installed"
}

# Exports TIMBERLINE, by default the debug build, and lets Python programs import tests.common.
need_timberline() {
    export TIMBERLINE=${TIMBERLINE:-$TARGET/debug/timberline} PYTHONPATH=$PWD
    [ -x "$TIMBERLINE" ] || { echo "there is no $TIMBERLINE; cargo build --bin timberline" >&2; exit 1; }
}
