"""Images run as they do under Docker: their command, user and directory, root's files, and `/workspace`."""

import json
import os
import stat

import pytest

from cluster import Cluster, wait
from services import build_image, call
from tenancy import Tenant, await_sandboxes, configure, run_args

RUN = ["run", "1xh100", "--for", "1h", "--yes"]
REPORT = '#!/bin/sh\necho "$(id -u):$(id -g) $(id -G | wc -w) $PWD $HOME [$*]"\n[ "$1" != wait ] || exec sleep 3600\n'


@pytest.fixture(scope="module")
def application(public, tmp_path_factory):
    """An image with an entrypoint, a user of its own, private homes, files in /workspace and a device node."""
    directory = tmp_path_factory.mktemp("application")
    layout, root = build_image(directory, "application"), directory / "extra"
    files = {
        "etc/passwd": "root:x:0:0::/root:/bin/sh\napp:x:1000:100::/home/app:/bin/sh\n",
        "etc/group": "root:x:0:\nusers:x:100:\nvideo:x:44:app\n",
        "home/app/bin/report": REPORT,
        "root/bin/private": "#!/bin/sh\necho private\n",
        "workspace/code/kept": "image\n",
        "workspace/code/covered": "image\n",
        "srv/app/.keep": "",
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
        (root / name).chmod(0o755)
    (root / "srv/app/link").symlink_to("/home/app")
    os.mknod(root / "zero", stat.S_IFCHR | 0o666, os.makedev(1, 5))
    call("chown", "-R", "1000:100", root / "home/app", root / "srv/app")
    call("chmod", "700", root / "home/app", root / "root")
    call("umoci", "insert", "--image", layout, root, "/")
    config = ["entrypoint=report", "entrypoint=first", "cmd=default", "user=app", "workingdir=/srv/app"]
    config += ["env=PATH=/root/bin:/home/app/bin:/bin", "stopsignal=SIGUSR1"]
    call("umoci", "config", "--image", layout, *(f"--config.{entry}" for entry in config))
    return ["--image", public.push(layout, "team/application:1"), "--zone=a"]


@pytest.mark.parametrize("trusted", [False, True])
def test_the_entrypoint_runs_as_the_images_user_unless_a_command_replaces_it(tenant, rental, application, trusted):
    rental.ok("tenant", "set", tenant.name, f"--trusted={trusted}")
    docker = "1000:100 2 /srv/app /home/app"
    for words, expected in [
        ([], f"{docker} [first default]"),
        (["--args", "--", "a", "b"], f"{docker} [first a b]"),
        (["--", "--model", "y"], f"{docker} [first --model y]"),
        (["--entrypoint", "report", "--", "a"], f"{docker} [a]"),
        (["--", "report", "a"], "0:0 1 /workspace /workspace [a]"),
    ]:
        assert tenant.ok(*RUN, *application, *words) == f"{expected}\n"


def test_what_cannot_run_says_why_and_costs_nothing(tenant, image):
    assert "need --image" in tenant.fails(*RUN, "--args", "--", "a")[1]
    assert "a program" in tenant.fails(*RUN, "--image", image, "--entrypoint=")[1]
    code, error = tenant.fails(*RUN, "--image", image, "--name", "empty")
    assert code == 126 and "no ENTRYPOINT or CMD" in error
    assert '"total_micros":0' in tenant.ok("--json", "bill", "empty").replace(" ", "")


def test_the_images_user_keeps_outputs_and_checkpoints_through_a_move(tenant, rental, application):
    script = """
        echo cached >$XDG_CACHE_HOME/x; mkdir -p out; ls saved >out/found
        mkdir -p saved/step-1; echo 1 >>saved/step-1/w; [ $HOLDFAST_EPOCH = 2 ] || exec report wait
    """
    flags = [*application, "--zone=b", "--entrypoint=sh", "--checkpoint-dir=saved", "--output=out", "--detach"]
    lease = tenant.ok(*RUN, *flags, "--", "-ec", script).strip()
    rental.prints(lease, "[wait]")
    assert tenant.ok("exec", lease, "id", "-u") == "1000\n"
    wait(lambda: rental.checkpoints(lease), "the checkpoint")
    tenant.ok("migrate", lease)
    assert rental.reaches(lease, "ended")["exit_code"] == 0
    tenant.ok("cp", f"{lease}:out", ".")
    assert "step-1" in (tenant.project / "out/found").read_text()


def test_the_upload_lies_over_the_images_workspace(tenant, rental, application):
    (tenant.project / "code").mkdir()
    (tenant.project / "code/covered").write_text("upload\n")
    script = """
        echo new >code/new
        private; cat code/kept code/covered late 2>&1; head -c1 /zero 2>&1 || echo no-device; sleep 3600
    """
    lease = tenant.start(script, *application, "--output=code")
    rental.prints(lease, "private\nimage\nupload\n", "no-device")
    (tenant.project / "late").write_text("late\n")
    tenant.ok("cp", "late", f"{lease}:")
    assert tenant.ok("exec", lease, "cat", "late") == "late\n"
    tenant.ok("cp", f"{lease}:code", "got")
    assert sorted(path.name for path in (tenant.project / "got").iterdir()) == ["covered", "kept", "new"]
    tenant.ok("release", lease)
    rental.reaches(lease, "ended")
    assert "omits the image's unchanged files, such as /workspace/code/kept" in rental.ok("events")


def test_an_output_is_found_through_symlinks_and_none_leads_to_the_host(tenant, rental, application, tmp_path):
    (tmp_path / "marker").write_text("host")
    script = f"""
        mkdir run /tmp/run; ln -s run latest; ln -s /tmp/run far; ln -s loop loop; ln -s {tmp_path} host
        for name in link latest far; do echo $name >$name/result; done
    """
    outputs = [f"--output={name}" for name in ("link", "latest", "far", "loop", "host")]
    lease = tenant.ok(*RUN, *application, "--detach", "--entrypoint=sh", *outputs, "--", "-ec", script).strip()
    assert rental.reaches(lease, "ended")["exit_code"] == 0
    assert json.loads(tenant.ok("--json", "storage", "show"))["output_bytes"] == len("link latest far ")
    for name in ("link", "latest", "far"):
        tenant.ok("cp", f"{lease}:{name}", name)
        assert (tenant.project / name / "result").read_text() == f"{name}\n"


def test_the_images_own_command_gets_its_stop_signal(tenant, rental, application):
    script = "trap 'echo got-usr1; exit' USR1; trap 'echo got-term; exit' TERM; echo ready; sleep 3600 & wait"
    own = tenant.ok(*RUN, *application, "--detach", "--entrypoint=sh", "--", "-c", script).strip()
    for lease, expected in [(own, "got-usr1"), (tenant.start(script, *application), "got-term")]:
        rental.prints(lease, "ready")
        tenant.ok("release", lease)
        rental.prints(lease, expected)


def test_the_writable_layer_counts_as_scratch(tenant, image):
    code, error = tenant.fails(*run_args("head -c 300m /dev/zero >/bin/big; sleep 100", "--image", image))
    assert code == 137 and "scratch limit" in error


def test_without_idmapped_mounts_each_tenant_gets_a_copy(application):
    with Cluster() as cluster:
        node = cluster.add(*configure(cluster, workloads="idmapped_mounts = false"))
        await_sandboxes(cluster)
        for name in ("blue", "red", "blue"):
            script = "private; stat -c %u:%g /home/app; echo more >>/etc/passwd; wc -l </etc/passwd"
            assert Tenant(cluster, name).run(script, *application) == "private\n1000:100\n3\n"
        assert len(list(node.data.glob("executor/images/*/rootfs-*"))) == 2
