"""Scheduled backups to a real S3 server, and a restore from one."""

import pytest

import services
from cluster import Cluster, Node, wait
from services import S3_KEY, S3_SECRET
from test_buckets import Bucket


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    with services.s3(tmp_path_factory.mktemp("s3")) as url:
        yield url


def configure(cluster, destination, endpoint, secret=S3_SECRET):
    path = cluster.root / "node.toml"
    settings = f'destination = "{destination}"\nendpoint = "{endpoint}"\ninterval = "2s"\nkeep = 2\n'
    keys = f'access_key_id = "{S3_KEY}"\nsecret_access_key = "{secret}"\n' if secret else ""
    path.write_text(f"[backup]\n{settings}{keys}")
    return ["--config", path]


def status(cluster):
    return cluster.json("cluster", "status")["backup"]


def test_backups_are_rotated_and_one_restores_the_cluster(endpoint):
    bucket = Bucket(endpoint)
    foreign = {"site/a/notes.txt", "site/a/deeper/file", "site/ab"}
    for key in foreign:
        bucket.put(key, b"not a backup")
    with Cluster() as cluster:
        node = cluster.add("--simulate", "1xh100", *configure(cluster, f"{bucket.url}/site/a", endpoint))
        cluster.ok("tenant", "set", "blue", "--devices", "7")
        seen = set()
        wait(lambda: seen.add(status(cluster)["last_file"]) or len(seen - {None}) >= 4, "four backups")
        newest = status(cluster)["last_file"]
        node.stop()
        ours = set(bucket.keys()) - foreign
        # The node may have stopped between writing one and deleting another.
        assert len(ours) in (2, 3)
        assert foreign <= set(bucket.keys())
        data = bucket.get(f"site/a/{newest}")
    with Cluster() as cluster:
        (cluster.root / "backup").write_bytes(data)
        cluster.nodes.append(Node(cluster, "restored", {}))
        cluster.nodes[0].start("cluster", "restore", "backup")
        assert "blue" in cluster.ok("tenant", "list")


def test_a_wrong_key_is_reported_without_being_shown_and_keys_may_come_from_the_environment(endpoint):
    bucket = Bucket(endpoint)
    with Cluster() as cluster:
        node = cluster.add("--simulate", "1xh100", *configure(cluster, bucket.url, endpoint, "wrong-secret"))
        assert "403" in wait(lambda: status(cluster)["error"], "a failure")
        shown = cluster.ok("cluster", "status")
        assert "none yet" in shown
        assert "wrong-secret" not in shown + node.daemon.output()
        code, body = cluster.http("GET", "/v1/cluster", token=cluster.token("read-only"))
        assert code == 200
        assert bucket.name not in body
        node.stop()
        node.serve_flags = configure(cluster, bucket.url, endpoint, secret=None)
        node.env |= {"AWS_ACCESS_KEY_ID": S3_KEY, "AWS_SECRET_ACCESS_KEY": S3_SECRET}
        node.start()
        assert bucket.get(wait(lambda: status(cluster)["last_file"], "a backup"))


def test_a_restored_lease_whose_upload_is_gone_ends_without_retrying(tmp_path):
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / "job.sh").write_text("exec sleep 600")
    with Cluster() as cluster:
        cluster.add("--simulate", "1xh100")
        run = ["run", "1xh100", "--for", "1h", "--yes", "--detach", "--", "sh", "job.sh"]
        lease = cluster.ok(*run, cwd=tmp_path / "project").strip()
        cluster.reaches(lease, "active")
        cluster.ok("cluster", "backup", tmp_path / "backup")
    with Cluster() as cluster:
        cluster.nodes.append(Node(cluster, "restored", {}))
        cluster.nodes[0].start("cluster", "restore", tmp_path / "backup", "--simulate", "1xh100")
        assert cluster.reaches(lease, "ended")["exit_code"] == 126
        assert "every replica of the upload is lost" in cluster.ok("why", lease)


def test_a_restored_service_says_what_it_lacks(tmp_path):
    (tmp_path / "index.html").write_text("hello")
    with Cluster() as cluster, Cluster() as restored:
        cluster.add("--simulate", "2xh100")
        cluster.ok("secret", "set", "KEY", "value")
        server = ["--yes", "--wait", "--", "sh", "-c", "exec python3 -m http.server --bind 127.0.0.1 $PORT"]
        cluster.ok("service", "create", "code", "1xh100", *server, cwd=tmp_path)
        cluster.ok("service", "create", "key", "1xh100", "--no-upload", "--secret", "KEY", *server)
        cluster.ok("cluster", "backup", "backup")
        restored.nodes.append(Node(restored, "restored", {}))
        restored.nodes[0].start("cluster", "restore", cluster.root / "backup", "--simulate", "2xh100")
        assert "--upload" in restored.json("service", "show", "code")["problem"]
        wait(lambda: "holdfast secret set" in str(restored.json("service", "show", "key")["problem"]), "the remedy")
