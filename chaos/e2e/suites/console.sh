# shellcheck shell=bash
# The web console in headless Chromium, sign-in through a real OpenID Connect provider, and the console's type check and linter.
# The customer's journey runs JupyterLab in a sandbox, which needs root.

need_apt chromium fonts-wqy-microhei curl iproute2 nftables runc slirp4netns openssl python3
need_venv console pytest==9.2.0 playwright==1.66.1 stripe==17.2.0 aiosmtpd==1.4.6
need_console_packages
# For the system's Python, because a sandbox hides one in a home directory.
export JUPYTER=$CACHE/jupyter-system
if [[ ! -f $JUPYTER/installed ]]; then
    /usr/bin/python3 -m venv --without-pip "$JUPYTER"
    pip --python "$JUPYTER/bin/python" install --quiet --no-compile --disable-pip-version-check jupyterlab==4.7.1
    # Compiles only what it uses; the sandbox cannot.
    PYTHONDONTWRITEBYTECODE='' "$JUPYTER/bin/python" -c 'import jupyterlab.labapp, ipykernel.kernelapp'
    touch "$JUPYTER/installed"
fi
tools_ready
env -C chaos/e2e/oidc "$PWD/node/console/node_modules/.bin/biome" ci --error-on-warnings
quick="not test_console_journey or (stranger and zh)"
pytest -rs --durations=5 -k "${HOLDFAST_QUICK:+$quick}" "${TESTS[@]}"
