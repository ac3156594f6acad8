#!/usr/bin/env bash
# Runs one suite for `chaos/e2e.sh --lanes`, and prints its output in one piece when it ends.
# usage: chaos/e2e/lib/lane.sh DIRECTORY SUITE   (the run's directory, which keeps SUITE.log unless the suite passes)
set -euo pipefail
directory=$1 suite=$2
log=$directory/$suite.log

# Suites share what they install, so only one installs at a time. `tools_ready` releases the lock.
exec {install_lock}>"$directory/install.lock"
flock "$install_lock"
echo "== $suite started; see $log"
status=0
INSTALL_LOCK=$install_lock chaos/e2e.sh "$suite" >"$log" 2>&1 || status=$?
flock --unlock "$install_lock"

((status == 0)) || echo "== $suite FAILED with status $status" >>"$log"
flock "$directory/print.lock" cat "$log"
# Not the suite's own status: 255 would make xargs abandon the running suites.
((status == 0)) || exit 1
rm "$log"
