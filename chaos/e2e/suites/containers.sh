# shellcheck shell=bash
# Sandboxes, images, uploads, secrets, buckets and backups, against runc, a registry, an S3 server and OpenSSH on loopback. Needs root.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static apache2-utils openssh-client libwrap0 python3
# Installing these would start their services, on every address.
need_programs docker-registry openssh-server
need_conda weed seaweedfs
need_venv containers pytest boto3
tools_ready
pytest -rs --durations=5 "${TESTS[@]}"
