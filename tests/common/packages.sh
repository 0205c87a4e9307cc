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
    said=$(mvn -q -B -f "$pom" -P "$2" dependency:copy-dependencies "-DoutputDirectory=$home" 2>&1) ||
        missing "no jars of $2: $(grep -m 1 ERROR <<<"$said" | cut -c 1-300)"
    cp "$pom" "$home/installed"
}
