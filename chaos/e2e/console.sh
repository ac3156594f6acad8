# shellcheck shell=bash
# The web console in headless Chromium, sign-in through a real OpenID Connect provider, and the console's type check and linter.

need_apt chromium fonts-wqy-microhei curl
need_venv console pytest==9.2.0 playwright==1.66.1
npm ci --silent --ignore-scripts --prefix node/console
tools_ready
env -C chaos/e2e/oidc "$PWD/node/console/node_modules/.bin/biome" ci --error-on-warnings
pytest -rs --durations=5 chaos/e2e/test_console*.py
