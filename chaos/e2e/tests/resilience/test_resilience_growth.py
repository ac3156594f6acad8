"""Telemetry expires on a real node. Rollups and retention each run once a minute."""

import json

from cluster import Cluster, wait


def test_telemetry_expires_and_other_events_are_kept():
    with Cluster() as cluster:
        (config := cluster.root / "holdfast.toml").write_text(
            "storage = { segment_mib = 8, reserve_mib = 0 }\nevents.telemetry_mib = 0"
        )
        node, token = cluster.add("--config", config, "--simulate", "1xh100"), cluster.token("operator")
        node.serve_flags = ["--config", config]
        cluster.reaches(lease := cluster.lease("true"), "ended")
        history = cluster.ok("--json", "events", "--lease", lease)
        rollup = wait(lambda: cluster.ok("events", "--type=rollup-reported"), "a rollup").splitlines()[0]
        # Leases that never start fill the first segment.
        cluster.ok("cordon", "n0")
        body = {"devices": 1, "duration_ms": 60_000, "command": ["true", "x" * 60_000]}
        for _ in range(150):
            status, text = cluster.http("POST", "/v1/leases", body, token=token)
            assert status == 201, text
            cluster.http("DELETE", f"/v1/leases/{json.loads(text)['lease']}", token=token)
        wait(lambda: (node.data / "events/0000000001.seg").stat().st_size < 8 << 20, "the compaction")
        node.power_off()
        node.start()

        telemetry = cluster.cli("events", "--type=rollup-reported")
        assert rollup not in telemetry.stdout and "telemetry up to" in telemetry.stderr
        others = cluster.cli("events", "--type=lease-ended")
        assert (len(others.stdout.splitlines()), others.stderr) == (151, "")
        assert cluster.ok("--json", "events", "--lease", lease) == history
        stream = cluster.spawn("events", "-f", "--after=0", "--type=lease-ended,rollup-reported")
        stream.expect(others.stdout.splitlines()[-1])
        assert set(others.stdout.splitlines()) < set(stream.output().splitlines())
        assert stream.output().count("no longer retained") == 1
        assert cluster.json("bill", lease)["is_final"]
        cluster.ok("utilization")
