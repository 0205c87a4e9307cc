# shellcheck shell=bash
# Creates an isolated root file system with the packages, in the mount namespace of `run`. Sourced by scripts that take: KIND WORK
readonly KIND=$1 WORK=$2
readonly ROOT=$WORK/$KIND/root
fail() {
    echo "FAILED: $KIND: $*" >&2
    exit 1
}

mount --make-rprivate /
mount -t tmpfs tmpfs "$WORK/$KIND" && mkdir "$WORK/$KIND"/{layer,work,root}
mount -t overlay overlay -o "lowerdir=/,upperdir=$WORK/$KIND/layer,workdir=$WORK/$KIND/work" "$ROOT" 2>/dev/null || exit 77
mkdir -p "$ROOT/packages"
cp "$WORK"/1.0.*/*."$KIND" "$ROOT/packages"

# These use `inside COMMAND…`, which the script defines.
install_it() {
    case $KIND in
        deb) inside sh -c "dpkg -i /packages/*$1*.deb" ;;
        # A Debian host's libraries are not in rpm's books.
        rpm) inside sh -c "rpm -U --nodeps /packages/*$1*.rpm" ;;
    esac >"$WORK/log" 2>&1 || fail "installing $1: $(tail -3 "$WORK/log")"
}
remove_it() {
    case $KIND in
        deb) inside dpkg -r timberline ;;
        rpm) inside rpm -e timberline ;;
    esac >"$WORK/log" 2>&1 || fail "removing: $(tail -3 "$WORK/log")"
}
