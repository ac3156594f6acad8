# shellcheck shell=sh
# Sets up a template's program, runs it and restarts it when it exits.
_name=$HOLDFAST_TEMPLATE _setup=$HOLDFAST_SETUP _command=$HOLDFAST_COMMAND _failed=$HOLDFAST_FAILED _pause=1
unset HOLDFAST_SUPERVISOR HOLDFAST_TEMPLATE HOLDFAST_SETUP HOLDFAST_COMMAND HOLDFAST_FAILED
# Outside a container, an ordinary lease has the home of the node's user, where nothing may be installed.
[ -d /holdfast/bin ] || export HOME="$PWD"
export PATH="$PATH:$HOME/.local/bin"
if [ -n "$SOCKET" ]; then
    # The directory's own path may exceed the 107 bytes of a socket's address.
    exec 9<"$SOCKET"
    read -r _pid _ </proc/self/stat
    SOCKET=/proc/$_pid/fd/9/$PORT
else
    unset SOCKET
fi

# need_apt PACKAGE...: installs Debian packages into a container.
need_apt() {
    if [ -d /holdfast/bin ] && [ -w /var/lib/dpkg ]; then
        apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends "$@"
    else
        echo "holdfast: $_name needs $*"
        return 1
    fi
}

# need_pip PACKAGE [REQUIREMENT...]: installs all of them if the first is missing.
need_pip() {
    ! python3 -c 'import importlib.metadata as m, sys; m.version(sys.argv[1])' "$1" 2>/dev/null || return 0
    echo "holdfast: installing $1"
    # Debian's python3-venv has pip only as a wheel. It is installed too, for a notebook's %pip.
    _wheel=$(find /usr/share/python-wheels -name 'pip-*.whl' 2>/dev/null | head -n 1)
    if python3 -c 'import pip' 2>/dev/null; then
        _wheel=
    elif [ -z "$_wheel" ]; then
        need_apt python3-pip
    fi
    # An image's virtual environment does not see the user's packages.
    if [ ! -d /holdfast/bin ] || python3 -c 'import site, sys; sys.exit(not site.ENABLE_USER_SITE)'; then
        set -- --user "$@"
    fi
    PYTHONPATH=${_wheel:-$PYTHONPATH} PIP_BREAK_SYSTEM_PACKAGES=1 PIP_ROOT_USER_ACTION=ignore \
        python3 -m pip install --quiet --no-compile "$@" ${_wheel:+"$_wheel"}
}

while :; do
    _began=$(date +%s) _step=setup
    (
        # Two installers would overwrite each other's files.
        flock 8 2>/dev/null
        set -e
        (eval "$_setup") 8<&-
    ) 8<.
    _status=$?
    if [ $_status = 0 ]; then
        [ -z "$SOCKET" ] || rm -f "$SOCKET"
        (eval "$_command")
        _status=$? _step=command
        [ $(($(date +%s) - _began)) -lt 60 ] || _pause=1
    fi
    echo "holdfast: the $_step of template $_name exited with $_status; restarting in ${_pause}s"
    # While its port is closed, its link now reports a failure instead of a slow start.
    true >"$_failed"
    sleep $_pause || exit
    _pause=$((_pause < 128 ? _pause * 2 : 300))
done
