"""What a driver's hooks write into a container is gone at the next start of a workspace, a fork or a saved image."""

import json

from cluster import Cluster
from tenancy import Tenant, await_sandboxes, configure, run_args
from workspace import Workspace

# Each kind of write that NVIDIA's hooks make: a file with a random name, a symlink, a replacement and an addition.
HOOK = r"""
cd "$(sed 's/.*"bundle":"\([^"]*\)".*/\1/')/rootfs"
mkdir -p etc/driver.d lib
echo compat >"$(mktemp -p etc/driver.d)"
ln -sf libcuda.so.550 lib/libcuda.so
echo driver >etc/cache.new && mv etc/cache.new etc/cache
echo driver >>etc/search-path
"""
LOOK = "cat /etc/cache /etc/search-path; ls /lib /etc/driver.d 2>/dev/null | grep -c -e libcuda -e tmp || :"


def test_hooks_leave_nothing_behind_and_the_owners_files_stay(image_archive):
    with Cluster() as cluster:
        flags, spec = configure(cluster), cluster.root / "cdi/gpus.json"
        edited = json.loads(spec.read_text())
        edited["containerEdits"]["hooks"][0]["args"] = ["sh", "-ec", HOOK]
        spec.write_text(json.dumps(edited))
        cluster.add(*flags)
        cluster.add(*flags)
        await_sandboxes(cluster)
        dev = Workspace(tenant := Tenant(cluster, "stranger"))
        dev.do("create", "1xh100", "--image", image_archive, "--zone=a")
        dev.sh("echo own | tee /etc/cache >/etc/search-path")
        dev.do("stop")
        dev.do("start", "--zone=b")
        with_driver, without = ["driver", "own", "driver", "2"], ["own", "own", "0"]
        assert dev.sh(LOOK).split() == with_driver

        dev.do("fork", "copy")
        tenant.ok("image", "create", "dev", "saved")
        assert tenant.ok(*run_args(LOOK, "--image=saved")).split() == with_driver
        (copy := Workspace(tenant, "copy")).do("start", "--no-gpu")
        assert copy.sh(LOOK).split() == without
        dev.do("stop")
        dev.do("start", "--no-gpu")
        assert dev.sh(LOOK).split() == without
