#cloud-config
# Joins every machine that boots with this file. Fill in the three values; `holdfast token create --uses N` prints the last two.
# The image needs the NVIDIA driver, and each machine its own hostname.
package_update: true
runcmd:
  - |
    set -e
    package=https://files.example/holdfast_0.4.0-1_amd64.deb
    address=HOST:7400
    export HOLDFAST_JOIN_TOKEN=hf1.TOKEN
    export HOME=/root
    curl --fail --location --retry 5 --output /tmp/holdfast.deb "$package"
    # At first boot, unattended-upgrades may hold dpkg's lock.
    apt-get install --yes --no-remove -o DPkg::Lock::Timeout=600 /tmp/holdfast.deb
    # Exit code 69 means that the cluster is unreachable or busy.
    until holdfast join "$address" --zone a --service; do [ $? = 69 ]; sleep 5; done
