"""Commands report the parts of a user's table that they do not use, and `lease -q` reports nothing."""

import pytest

from cluster import Cluster


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.add_voters("--simulate", "1xh100")
        yield cluster


def test_finetune_reports_skipped_rows_and_ignored_fields(cluster):
    (cluster.root / "kto.csv").write_text("id,prompt,completion,label\n1,a,b,TRUE\n2,a,c,FALSE\n3,d,e,TRUE\n")
    (cluster.root / "model").mkdir()
    stderr = cluster.cli("finetune", "./model", "kto.csv", "--dry-run").stderr
    assert "kto.csv: 2 examples" in stderr
    assert "warning: kto.csv: skipped 1 of 3 examples" in stderr
    assert "warning: kto.csv: ignored fields: `id`" in stderr


def test_replay_reports_misspelled_and_repeated_columns(cluster):
    (cluster.root / "nodes.csv").write_text("sn,cpu_milli,memory_mib,gpu,model,GPU,\nn1,32000,65536,2,A,8,\n")
    (cluster.root / "pods.csv").write_text("name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_type\na,1,1,1,1000,B\n")
    result = cluster.cli("replay", "--nodes", "nodes.csv", "--pods", "pods.csv")
    assert result.returncode == 0
    assert "nodes.csv: ignored columns: `GPU`\n" in result.stderr
    assert "pods.csv: ignored columns: `gpu_type`\n" in result.stderr


@pytest.mark.parametrize("command", [["lease"], ["run", "--no-upload"]])
def test_quiet_prints_only_the_workloads_output(cluster, command):
    result = cluster.cli(*command, "1xh100", "--for", "1m", "-y", "-q", "--", "echo", "hello")
    assert (result.returncode, result.stdout, result.stderr) == (0, "hello\n", "")
