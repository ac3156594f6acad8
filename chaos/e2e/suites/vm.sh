# shellcheck shell=bash
# Host checks on cgroup v2, systemd, NFS and Soft-RoCE, in a QEMU guest with Debian's kernel. Needs root on Debian 12.
# The guest installs the Debian package of $HOLDFAST and the holdfast-chaos beside it.
# VM_CHECKS="service reboot" runs only those checks of vm/checks.sh. The rdma check needs a build with `--features rdma`.

need_apt qemu-system-x86 mmdebstrap e2fsprogs cpio binutils dpkg-dev
# shellcheck source=chaos/e2e/lib/release.sh
source chaos/e2e/lib/release.sh
need_release 07fe530 # It does not limit its workloads' total memory.
machine=chaos/e2e/vm/machine.sh
image=$CACHE/vm-$(sha256sum "$machine" | cut -c1-12)
if [[ ! -d $image ]]; then
    apt-get -q update
    "$machine" build "$image.partial"
    mv "$image.partial" "$image"
fi

# Kept after a failure: it holds the guest's console.
share=$(mktemp -d "$CACHE/vm-run.XXXXXX")
cp "$(deploy/package.sh "$HOLDFAST" "$HOLDFAST-chaos")" "$share/holdfast.deb"
cp deploy/holdfast.service chaos/e2e/vm/{node,job,rdma,package,protection,nfs}.sh "$share"
strip -o "$share/holdfast-released" "$HOLDFAST_RELEASED"
echo "${VM_CHECKS-}" >"$share/selected"
VM_TIMEOUT=${VM_TIMEOUT:-3600} "$machine" run "$image" "$share" chaos/e2e/vm/checks.sh
rm -rf "$share"
