"""A new sandboxed tenant sets up a Debian machine, whose node is then destroyed."""

import subprocess

import links
from cluster import TIMEOUT, Cluster
from services import call
from tenancy import Tenant, await_sandboxes, configure
from test_debian import SCRIPT, publish_package
from workspace import Workspace

SET_UP = r"""
    python3 -m venv env; env/bin/pip install --quiet six
    git init --quiet project; echo 'print(1)' >project/main.py; git -C project add .
    git -C project -c user.name=test -c user.email=test@example.com commit --quiet --message first
    git clone --quiet project clone
    rm /usr/bin/tac; rm -r /usr/share/doc; mkdir /usr/share/doc; mv /usr/share/pixmaps /opt/moved
    ln /usr/bin/yes /opt/yes; chown ada:greeter /opt/yes; chmod 6750 /opt/yes; setcap cap_net_raw+p /opt/yes
    mkdir odd; cd odd; echo kept >/tmp/note
    echo latin >"$(printf 'caf\351\nline')"; mkfifo pipe; ln -s /nowhere dangling; chown -h ada dangling
    touch --date=1960-01-01 old; chmod 0 old; setfattr -n user.origin -v test old
    mkdir shared; touch shared/before; setfacl -m u:ada:rwx,d:g:greeter:rx shared; touch shared/after
    truncate -s 5G sparse; echo middle >>sparse; truncate -s 9G sparse
    python3 -c 'import os; [(os.mkdir("x" * 200), os.chdir("x" * 200)) for _ in range(30)]; os.symlink("..", "up")'
"""
# Jupyter rewrites its own state at each start. As under Docker, each start gets its own three files in /etc.
INVENTORY = r"""
    all() { find / /workspace /tmp -xdev -mindepth 1 \( -path '/workspace/.*' -o -name __pycache__ \) -prune -o "$@"; }
    all -type d ! -path /proc ! -path /sys -printf '%p %m %U:%G\n' | sort
    own='! -path /etc/hosts ! -path /etc/hostname'
    all ! -type d $own ! -path /etc/resolv.conf -printf '%p %y %m %U:%G %s %l\n' | sort
    all -type f -size -100M $own -exec sha1sum {} + | sort
    find env project clone odd /opt /home -printf '%p %n %T@\n' | sort
    getfacl odd/shared odd/shared/*; getfattr -d odd/old; getcap /opt/yes; du odd/sparse
    dd if=odd/sparse bs=1 skip=5G count=7
"""


def test_a_machine_survives_the_destruction_of_its_node(tmp_path, debian):
    with Cluster() as cluster:
        cluster.add_voters(*configure(cluster, settings=links.settings(cluster)))
        await_sandboxes(cluster)
        dev = Workspace(tenant := Tenant(cluster, "stranger"))
        dev.do("create", "1xh100", "--zone=a", "--image", debian, "--template=jupyter", *links.offline_pip(cluster))
        (config := tmp_path / "config").write_text(tenant.ok("ssh-config", "dev"))
        ssh = ["ssh", "-F", str(config), "-oStrictHostKeyChecking=yes"]

        def run(*argv):
            done = subprocess.run(argv, env=tenant.env, input=b"", capture_output=True, timeout=TIMEOUT, check=False)
            assert done.returncode == 0, done.stderr
            return done.stdout.decode("latin-1").splitlines()

        run("rsync", "-r", "-e", " ".join(ssh), publish_package(tmp_path, tmp_path), "dev:")
        assert run(*ssh, "dev", f"set -e; {SCRIPT} {SET_UP}")[0] == "hello"
        with links.browser(cluster.nodes[1]) as browser:
            page = links.visit(browser, url := links.ticket(tenant, "dev"))
            assert links.run_cell(page, "open('answer', 'w').write('forty-two')") == "9"
            page.close()
            before = run(*ssh, "dev", INVENTORY)

            dev.do("stop")
            cluster.nodes[0].power_off()
            call("rm", "-rf", cluster.nodes[0].data)
            dev.do("start", "2xh100", "--zone=c")

            changed = sorted(set(before) ^ set(run(*ssh, "dev", INVENTORY)))
            assert len(before) > 10_000 and not changed, "\n".join(changed)
            uses = "greeter; su ada -c 'sudo id -un'; env/bin/pip freeze; git -C clone fsck; ls /usr/share/doc"
            assert [line.split("=")[0] for line in run(*ssh, "dev", f"set -e; {uses}")] == ["hello", "root", "six"]
            assert links.origin(links.ticket(tenant, "dev")) == links.origin(url)
            assert links.run_cell(links.visit(browser, links.origin(url)), "!cat answer") == "forty-two"
