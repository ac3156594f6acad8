# shellcheck shell=bash
# Gangs, RDMA's filter, workers, proxies and failing registries on machines in network namespaces; a real Debian image; unusual hosts.
# Blocked ports, and a Ray cluster. Needs root.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static python3 openssl
need_apt dpkg-dev openmpi-bin libopenmpi-dev openssh-client
need_programs docker-registry
need_venv isolation pytest boto3 ray==2.61.0
need_debian ssh sudo,iputils-ping,openssh-server
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
