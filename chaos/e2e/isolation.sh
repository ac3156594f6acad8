# shellcheck shell=bash
# Gangs, RDMA's filter, workers, proxies and failing registries on machines in network namespaces; a real Debian image; unusual hosts.
# Needs root.

need_apt iproute2 nftables runc slirp4netns skopeo umoci busybox-static python3 openssl
need_apt mmdebstrap dpkg-dev openmpi-bin libopenmpi-dev openssh-client
need_programs docker-registry
need_venv containers pytest boto3
debian=$CACHE/debian-ssh.tar
if [[ ! -f $debian ]]; then
    # shellcheck disable=SC2016
    apt-get indextargets --format 'deb $(REPO_URI) $(RELEASE) main' 'Origin: Debian' 'Identifier: Packages' | sort -u >"$debian.list"
    # shellcheck source=/dev/null
    unshare --mount mmdebstrap --variant=apt --include=sudo,iputils-ping,openssh-server --format=tar \
        "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$debian.partial" "$debian.list"
    mv "$debian.partial" "$debian"
fi
tools_ready
DEBIAN_ROOT=$debian pytest -rs --durations=5 chaos/e2e/test_{networks,egress,debian,hosts}.py
