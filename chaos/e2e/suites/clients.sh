# shellcheck shell=bash
# The API, events, webhooks and metrics under the tools that integrators use, on loopback.

command -v npm >/dev/null || { echo "install Node.js 26 or newer" >&2; exit 1; }
# Installing it would start its service, on every address.
need_programs prometheus
need_venv clients pytest==9.2.0 schemathesis==4.32.5 hypothesis==6.179.0 standardwebhooks==1.4.2
mkdir -p "$CACHE/cloudevents"
cp chaos/e2e/cloudevents/package*.json "$CACHE/cloudevents"
npm ci --silent --ignore-scripts --prefix "$CACHE/cloudevents"
tools_ready
env -C chaos/e2e/cloudevents "$CACHE/cloudevents/node_modules/.bin/biome" lint --error-on-warnings
NODE_PATH=$CACHE/cloudevents/node_modules pytest -rs --durations=5 "${TESTS[@]}"
