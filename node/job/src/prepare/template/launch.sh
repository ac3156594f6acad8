# shellcheck shell=sh
# Usage: SUPERVISOR NAME PORT SOCKETS SETUP COMMAND FAILED WORKLOAD...
# Starts a template in the background, and becomes the workload.
(
    # Not as arguments, or `pkill -f` for the program would end its supervisor too.
    export HOLDFAST_SUPERVISOR="$1" HOLDFAST_TEMPLATE="$2" PORT="$3" SOCKET="$4" HOLDFAST_SETUP="$5" HOLDFAST_COMMAND="$6"
    export HOLDFAST_FAILED="$7"
    set -- /bin/sh -c "eval \"\$HOLDFAST_SUPERVISOR\""
    # After `&`, the program's terminals would ignore Ctrl-C.
    if setsid -f true 2>/dev/null; then setsid -f "$@"; else "$@" & fi
) </dev/null >&2
shift 7
exec "$@"
