# shellcheck shell=bash
# A rolling upgrade from the last release, and each version's CLI against the other's cluster.

# shellcheck source=chaos/e2e/lib/release.sh
source chaos/e2e/lib/release.sh
need_release
need_venv upgrade pytest
pytest chaos/e2e/test_upgrade.py
