#!/bin/sh
# Stops a Holdfast workspace. It is installed as shutdown, poweroff, halt and reboot.
pipe=@PIPE@ name=${0##*/} request=0 has_time=

fail() {
    printf '%s: %s\n' "$name" "$1" >&2
    exit 1
}
# shellcheck disable=SC2016 # The backticks are text.
no_reboot() { fail 'a workspace cannot restart itself; run `holdfast workspace stop`, then `holdfast workspace start`'; }

for word; do
    case $name:$word in
    *:--help)
        echo "Usage: shutdown [-h] [now | +MINUTES], shutdown -c, poweroff, halt"
        echo "Stops this workspace and its GPU billing. Processes get their grace period, and files are kept."
        exit 0
        ;;
    *:-r | *:--reboot) no_reboot ;;
    shutdown:-c) request=cancel has_time=1 ;;
    *:-- | *:--halt | *:--poweroff | *:--force | *:--no-wall) ;;
    *:-*[!hHPpf]*) fail "$word is not supported in a workspace; see $name --help" ;;
    *:-?*) ;;
    *)
        # The words after the time are a message.
        [ -z "$has_time" ] || continue
        has_time=1 request=${word#+}
        case $request in
        now) request=0 ;;
        '' | *[!0-9]* | ???????*) fail "expected now or +MINUTES, not $word" ;;
        esac
        ;;
    esac
done
[ -p "$pipe" ] || fail 'only a workspace can be shut down; a job ends when its command exits'
[ "$name" != reboot ] || no_reboot

# The stop may signal this script before it has exited.
trap '' TERM
case $request in
cancel) message='Any scheduled shutdown is cancelled.' ;;
*[1-9]*) message="The workspace stops in $request min; shutdown -c cancels that." ;;
*) message='The workspace is stopping.' ;;
esac
# Only a container has terminals of its own. One that is paused must not delay the request.
[ "$pipe" != /holdfast/shutdown ] || for terminal in /dev/pts/[0-9]*; do
    [ ! -w "$terminal" ] || printf '\r\nholdfast: %s was run. %s\r\n' "$name" "$message" 2>/dev/null >"$terminal" &
done
echo "$request" >"$pipe" || exit
echo "$message"
