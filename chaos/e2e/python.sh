#!/usr/bin/env bash
# Runs a script that imports the suites' shared modules, such as a benchmark. Tests get them from .pytest.ini.
# usage: chaos/e2e/python.sh SCRIPT [ARGUMENT...]
set -euo pipefail
e2e=$(cd "$(dirname "$0")" && pwd)
PYTHONPATH=$e2e/harness:$e2e/mocks:$e2e/oracles${PYTHONPATH:+:$PYTHONPATH} exec python3 "$@"
