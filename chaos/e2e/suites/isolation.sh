# shellcheck shell=bash
# Gangs, RDMA's filter, workers, proxies and failing registries on machines in network namespaces; a real Debian image; unusual hosts.
# Needs root.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static python3 openssl
need_apt dpkg-dev openmpi-bin libopenmpi-dev openssh-client
need_programs docker-registry
need_venv containers pytest boto3
need_debian ssh sudo,iputils-ping,openssh-server
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
