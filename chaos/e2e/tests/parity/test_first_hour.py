"""A new sandboxed tenant's first hour in a Debian image with Miniforge, and what stays of its home."""

import subprocess

from cluster import TIMEOUT, wait
from services import call
from tenancy import Tenant, run_args
from workspace import Workspace

# It saves only when it is stopped, and takes longer to do so than tmux takes to hang up.
TRAIN = """
import pathlib, signal, sys, time
state = pathlib.Path.home() / "state"
step = int(state.read_text()) if state.exists() else 0
print("resumed from", step, sys.prefix, flush=True)
def save(*_):
    time.sleep(2)
    state.write_text(str(step))
    print("saved", step, flush=True)
    sys.exit()
signal.signal(signal.SIGTERM, save)
while True:
    step += 1
    time.sleep(0.01)
"""
# A Git host on the workspace's loopback. It knows only the public half of the key.
FORGE = """
useradd --create-home --password '*' git
cat >/etc/ssh/forge_keys
su git -c 'cd; git init -q train; cd train; cp /tmp/train.py .; git add .
  git -c user.name=a -c user.email=a@b commit -qm a'
mkdir -p /run/sshd ~/.ssh
/usr/sbin/sshd -p 2222 -o AuthorizedKeysFile=/etc/ssh/forge_keys
printf 'Host forge\\nHostName 127.0.0.1\\nPort 2222\\nUser git\\nStrictHostKeyChecking no\\n' >~/.ssh/config
"""


def test_conda_an_agent_and_tmux_through_a_stop_and_a_move(cluster, miniforge):
    dev = Workspace(tenant := Tenant(cluster, "blue"))
    dev.do("create", "1xh100", "--image", miniforge, "--zone=a")
    (tenant.project / "config").write_text(tenant.ok("ssh-config", "dev"))
    call("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tenant.project / "key")

    def login(typed):
        argv = ["ssh-agent", "sh", "-c", "ssh-add -q key && ssh -A -tt -F config dev"]
        env = {"PATH": tenant.env["PATH"], "TERM": "xterm"}
        options = {"capture_output": True, "text": True, "timeout": TIMEOUT}
        done = subprocess.run(argv, input=f"{typed}; exit\n", cwd=tenant.project, env=env, check=False, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def train(log):
        login(f"tmux new -d && tmux send-keys 'python train/train.py >{log}' Enter")
        return wait(lambda: dev.sh(f"cat {log} || :"), "training").split()

    tenant.ok("exec", "dev", "--", "sh", "-c", "cat >/tmp/train.py", stdin=TRAIN.encode())
    tenant.ok("exec", "dev", "--", "sh", "-ec", FORGE, stdin=(tenant.project / "key.pub").read_bytes())
    login("/opt/conda/bin/conda init")
    assert "(base)" in login("git clone -q forge:train")
    assert train("first.log") == ["resumed", "from", "0", "/opt/conda"]
    first = dev.node()
    dev.do("stop")
    dev.do("start", "--zone=b")
    assert dev.node() != first
    word, step = dev.sh("tail -n 1 first.log").split()
    assert word == "saved" and int(step) > 0
    assert train("second.log") == ["resumed", "from", step, "/opt/conda"]
    assert "first.log" in dev.sh("cat ~/.bash_history")


def test_a_seeded_home_keeps_deletions_and_costs_no_storage(cluster, miniforge):
    dev = Workspace(Tenant(cluster, "green"))
    dev.do("create", "1xh100", "--image", miniforge, "--zone=a")
    dev.sh("rm ~/.profile; echo new >~/.cache/huggingface/hub/new; echo kept >/var/tmp/f")
    dev.sh("echo more >~/nltk_data/more; useradd -m guest")
    dev.do("stop")
    dev.tenant.ok("cp", "dev:/var/tmp/f", "f")
    assert (dev.tenant.project / "f").read_text() == "kept\n"
    dev.tenant.ok("cp", "dev:/workspace", "stored")
    assert {path.name for path in (dev.tenant.project / "stored").rglob("*") if path.is_file()} == {"new", "more"}
    dev.do("start", "--zone=b")
    found = dev.sh("test ! -e ~/.profile; cat ~/.cache/huggingface/hub/* ~/nltk_data/*; echo ~root ~guest")
    assert found.split() == ["weights", "new", "more", "words", "/workspace", "/home/guest"]


def test_a_jobs_files_do_not_mix_with_the_images_home(cluster, miniforge):
    tenant, image = Tenant(cluster, "red"), ("--image", miniforge, "--zone=a")
    (tenant.project / "nltk_data").mkdir()
    (tenant.project / "nltk_data/own").touch()
    assert tenant.run("ls nltk_data", *image) == "own\n"
    tenant.ok(
        *run_args("mkdir -p nltk_data; echo 1 >nltk_data/new", *image, "--no-upload", "--output=nltk_data", "--name=j")
    )
    tenant.ok("cp", "j:nltk_data", "result")
    assert [path.name for path in (tenant.project / "result").iterdir()] == ["new"]


def test_the_tenants_cache_shows_through_the_images_and_stays_free_of_it(cluster, miniforge):
    tenant, image = Tenant(cluster, "grey"), ("--image", miniforge, "--zone=a")
    hub = "$XDG_CACHE_HOME/huggingface/hub"
    tenant.run(f"mkdir -p {hub}; echo shared >{hub}/other", "--zone=a")
    assert tenant.run(f"cat {hub}/*; mkdir $XDG_CACHE_HOME/pip", *image).split() == ["weights", "shared"]
    assert tenant.run(f"ls {hub}; ls $XDG_CACHE_HOME", "--zone=a").split() == ["other", "huggingface", "pip"]
    tenant.run(f"mkdir {hub}/new; echo downloaded >{hub}/new/blob; rm {hub}/other", *image)
    read = f"cat {hub}/new/blob {hub}/other; true"
    wait(lambda: tenant.run(read, "--zone=a").split() == ["downloaded", "shared"], "the download is shared")


def test_a_job_clones_with_a_key_in_roots_directory(cluster, miniforge):
    script = """
        mkdir -p /run/sshd /root/.ssh /tmp/repo; git init -q /tmp/repo
        ssh-keygen -q -N '' -t ed25519 -f /root/.ssh/id_ed25519
        /usr/sbin/sshd -p 2222 -o AuthorizedKeysFile=/root/.ssh/id_ed25519.pub -o StrictModes=no
        until ssh-keyscan -p 2222 127.0.0.1 >/root/.ssh/known_hosts 2>/dev/null; do sleep 0.1; done
        printf 'Host forge\\nHostName 127.0.0.1\\nPort 2222\\n' >/root/.ssh/config
        git clone -q forge:/tmp/repo clone 2>/dev/null; ls -A clone
    """
    assert Tenant(cluster, "green").run(script, "--image", miniforge, "--zone=a") == ".git\n"
