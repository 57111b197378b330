# shellcheck shell=bash
# stage NAME COMMAND...: run a command, print how long it took, and return its status.
stage() {
    local name=$1 began=$SECONDS status=0
    shift
    printf '== %s: %s\n' "$name" "$*"
    "$@" || status=$?
    printf '== %s: %d s\n' "$name" "$((SECONDS - began))"
    return "$status"
}
