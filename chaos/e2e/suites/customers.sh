# shellcheck shell=bash
# Self-service: sign-up through a real OpenID Connect provider, payments, email, members, and their pages in Chromium.

need_apt chromium fonts-wqy-microhei curl iproute2 nftables runc slirp4netns openssh-client openssl libfaketime poppler-utils poppler-data
need_venv customers pytest==9.2.0 playwright==1.66.1 stripe==17.2.0 aiosmtpd==1.4.6 jupyterlab
need_console_packages
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
