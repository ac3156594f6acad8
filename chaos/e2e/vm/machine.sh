#!/bin/bash
# A test machine under software emulation: Debian's stock kernel, systemd, cgroup v2, Soft-RoCE, netem, runc. It has no network card.
#
#   machine.sh build DIR               make DIR/{vmlinuz,initrd,root.img}; as root, once
#   machine.sh run DIR SHARE SCRIPT    boot, run `bash SCRIPT` in the directory SHARE (the guest's /share), print its output, exit with its code
#
# Code 125: the guest gave no result (see SHARE/.vm/console). Each run begins with the disk as it was built.
# A script may `systemctl reboot; sleep infinity`: it is then run again, on the disk as it left it.
# Needs: apt-get install --no-install-recommends qemu-system-x86 mmdebstrap e2fsprogs cpio (this removes a qemu-utils from backports)
# Settings: VM_PACKAGES (more packages, with commas), VM_CPUS (1), VM_MEMORY (2048 MiB), VM_TIMEOUT (900 s), VM_APPEND (kernel arguments).
set -euo pipefail

build() {
    mkdir -p "$1"
    local dir root kernel version module
    dir=$(realpath "$1")
    work=$(mktemp -d "$dir/build.XXXXXX")
    trap 'rm -rf --one-file-system "$work"' EXIT
    chmod 755 "$work"
    root=$work/root
    local packages=systemd,systemd-sysv,udev,dbus,dbus-user-session,libpam-systemd,kmod,procps,iproute2,iputils-ping,busybox-static,jq,e2fsprogs,xfsprogs
    packages+=,runc,crun,slirp4netns,nftables,skopeo,umoci,bpftool,ibverbs-providers,ibverbs-utils,rdmacm-utils,perftest,nfs-kernel-server${VM_PACKAGES:+,$VM_PACKAGES}

    # The host's own Debian sources, so that the host's programs run in the guest.
    # shellcheck disable=SC2016
    apt-get indextargets --format 'deb $(REPO_URI) $(RELEASE) main' 'Origin: Debian' 'Identifier: Packages' | sort -u >"$work/sources.list"
    [ -s "$work/sources.list" ] || { echo "apt knows no Debian source: run apt-get update" >&2; exit 2; }
    # In a mount namespace of its own, so that an interrupted build leaves nothing mounted.
    # shellcheck source=/dev/null
    unshare --mount mmdebstrap --variant=essential --include="$packages" --dpkgopt=force-unsafe-io \
        --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$root" "$work/sources.list"

    # The kernel is unpacked, not installed, and without drivers for hardware that the guest lacks.
    kernel=$(apt-cache depends linux-image-amd64 | awk '/Depends: linux-image-/ { print $2 }')
    version=${kernel#linux-image-}
    (cd "$work" && apt-get -qq download "$kernel")
    mkdir -p "$work/kernel" "$root/usr/lib/modules"
    dpkg-deb --fsys-tarfile "$work"/linux-image-*.deb | tar -x -C "$work/kernel" \
        --exclude=kernel/sound --exclude=drivers/{gpu,media,staging,usb,iio,scsi,net/wireless,net/ethernet,infiniband/hw}
    mv "$work/kernel/boot/vmlinuz-$version" "$dir/vmlinuz"
    mv "$work/kernel/lib/modules/$version" "$root/usr/lib/modules/"
    chroot "$root" depmod "$version"

    # The stock kernel has the disk and ext4 as modules: a small initrd loads them.
    mkdir -p "$work/initrd"/{dev,root}
    cp "$root/bin/busybox" "$work/initrd/"
    {
        echo '#!/busybox sh'
        for module in $(chroot "$root" modprobe -S "$version" --show-depends -a virtio_pci virtio_blk crc32c_generic ext4 9pnet_virtio 9p |
            awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
            cp "$root$module" "$work/initrd/"
            echo "/busybox insmod /${module##*/}"
        done
        echo '/busybox mount -t devtmpfs dev /dev && /busybox mount -t ext4 /dev/vda /root &&'
        echo '/busybox mount -t 9p -o trans=virtio,version=9p2000.L,msize=512000 share /root/share &&'
        echo 'exec /busybox switch_root /root /sbin/init'
    } >"$work/initrd/init"
    chmod +x "$work/initrd/init"
    (cd "$work/initrd" && find . | cpio --quiet -o -H newc) >"$dir/initrd"

    mkdir "$root/share"
    echo guest >"$root/etc/hostname"
    echo '127.0.0.1 localhost guest' >"$root/etc/hosts"
    : >"$root/etc/resolv.conf"
    cat >"$root/usr/local/sbin/job" <<'JOB'
#!/bin/sh
cd /share && bash .vm/script >>.vm/output 2>&1
echo $? >/share/.vm/code
sync
systemctl poweroff --force --force
JOB
    chmod +x "$root/usr/local/sbin/job"
    printf '%s\n' '[Service]' Environment=HOME=/root OOMPolicy=continue ExecStart=/usr/local/sbin/job \
        '[Install]' WantedBy=multi-user.target >"$root/etc/systemd/system/job.service"
    chroot "$root" systemctl --quiet enable job.service
    chroot "$root" systemctl --quiet mask getty.target systemd-udev-trigger.service systemd-logind.service timers.target ldconfig.service
    rm -f "$dir/root.img"
    mke2fs -q -t ext4 -d "$root" "$dir/root.img" 8G
}

run() {
    local dir=$1 share=$2 script=$3
    rm -rf "$share/.vm"
    mkdir -p "$share/.vm"
    cp "$script" "$share/.vm/script"
    : >"$share/.vm/output"
    # With -icount the guest's clock follows its instructions, so a busy host does not expire its node leases.
    # With norandmaps QEMU translates a program once, not at every start.
    timeout "${VM_TIMEOUT:-900}" qemu-system-x86_64 -accel tcg -icount 1 -cpu Westmere -smp "${VM_CPUS:-1}" -m "${VM_MEMORY:-2048}" \
        -nodefaults -display none -nic none -serial "file:$share/.vm/console" -device virtio-rng-pci \
        -kernel "$dir/vmlinuz" -initrd "$dir/initrd" \
        -append "console=ttyS0 quiet no_timer_check cryptomgr.notests norandmaps mitigations=off ${VM_APPEND:-}" \
        -drive "file=$dir/root.img,format=raw,if=virtio,snapshot=on" \
        -virtfs "local,path=$share,mount_tag=share,security_model=none" </dev/null &
    guest=$!
    trap 'kill "$guest" 2>/dev/null' EXIT
    tail -n +1 -s 0.2 -f --pid "$guest" "$share/.vm/output" &
    wait
    trap - EXIT
    [ -s "$share/.vm/code" ] || { echo "the guest gave no result: see $share/.vm/console" >&2; exit 125; }
    exit "$(cat "$share/.vm/code")"
}

case "${1:-} $#" in
"build 2") build "$2" ;;
"run 4") run "$2" "$3" "$4" ;;
*) sed -n '2,10s/^# \?//p' "$0" >&2; exit 2 ;;
esac
