#!/usr/bin/env bash
# Checks the Rust, console and Python dependencies for known vulnerabilities. Runs all three audits, and fails if any does.
# usage: deploy/audit.sh [CARGO_AUDIT_ARGUMENT...]   (.cargo/audit.toml lists the ignored advisories)
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=chaos/e2e/lib/step.sh
source chaos/e2e/lib/step.sh
# shellcheck source=chaos/e2e/lib/install.sh
source chaos/e2e/lib/install.sh
need_cargo cargo-audit 0.22.1
need_venv audit pip-audit==2.10.1

status=0
step cargo audit --deny unmaintained --deny unsound "$@" || status=1
# The development dependencies are linters and test tools, and are not shipped.
step npm audit --omit=dev --prefix node/console || status=1
step pip-audit --strict --progress-spinner off node/client/python || status=1
exit "$status"
