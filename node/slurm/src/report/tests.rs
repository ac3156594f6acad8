use super::*;
use crate::options::parse;

fn viewer() -> Viewer {
    Viewer {
        login: "ann".to_owned(),
        uid: 1000,
        zone: TimeZone::UTC,
        now_ms: 86_400_000,
    }
}

/// A failed job, a colleague's running one, and the pending tasks of an array.
fn jobs() -> Vec<SlurmJobView> {
    let jobs = serde_json::json!([
        {"id": 7, "state": "FAILED", "exit_code": 3, "started_ms": 1000, "peak_memory_mib": 2, "hosts": ["n1"], "job": {"name": "a-long-job-name"}},
        {"id": 8, "state": "RUNNING", "other_owner": "bob@lab.example", "elapsed_ms": 61_000, "hosts": ["n1", "n2"], "job": {"name": "x\ny"}},
        {"id": 9, "array": 9, "indexes": "2-5%2", "state": "PENDING", "reason": "Resources", "job": {"name": "lr"}},
    ]);
    serde_json::from_value(jobs).unwrap()
}

fn squeue(line: &str) -> String {
    let ((options, _), mut jobs) = (parse("squeue", line).unwrap(), jobs());
    Filter::read(&options, &[], &viewer())
        .unwrap()
        .apply(&mut jobs, &viewer());
    squeue::table(jobs, &options, None, &viewer()).unwrap()
}

#[test]
fn squeue_selects_sorts_and_formats() {
    for (line, text) in [
        (
            "-ho %i|%t|%M|%R",
            "9_[2-5%2]|PD|0:00|(Resources)\n8|R|1:01|n[1-2]\n7|F|0:00|n1\n",
        ),
        ("-u bob -o [%.4j][%4u]", "[NAME][USER]\n[ x?y][bob@]\n"),
        ("-h --me -S -i -O JobID:3,State:", "9  PENDING\n7  FAILED\n"),
        ("-hr -j 9_[1,3-4],7 -t pd -o %i", "9_3\n9_4\n"),
    ] {
        assert_eq!(squeue(line), text, "{line}");
    }
}

#[test]
fn sacct_shows_own_jobs_with_their_batch_step() {
    let sacct = |line| {
        sacct::Query::read(&parse("sacct", line).unwrap().0, None, &viewer())
            .unwrap()
            .table(jobs(), &viewer())
    };
    assert_eq!(
        sacct("-nP -o jobid,state,exit,maxrss"),
        "7|FAILED|3:0|\n7.batch|FAILED|3:0|2048K\n9_[2-5%2]|PENDING|0:0|\n"
    );
    assert_eq!(
        sacct("-X -j 7 -o JobName,State%-7"),
        "   JobName State   \n---------- ------- \na-long-jo+ FAILED  \n"
    );
}

#[test]
fn an_empty_value_selects_nothing() {
    for line in [
        "--name=",
        "--user=,",
        "--me --partition=",
        "--account=",
        "--nodelist=",
        "--state=",
        "--state=sleepy",
    ] {
        assert!(
            Filter::read(&parse("scancel", line).unwrap().0, &[], &viewer()).is_err(),
            "{line}"
        );
    }
}

#[test]
fn an_empty_id_is_rejected_and_scattered_tasks_are_all_counted() {
    assert!(Filter::read(&crate::options::Options::default(), &[String::new()], &viewer()).is_err());
    let (mut job, odd) = (jobs().remove(2), Vec::from_iter((1..20_000).step_by(2)));
    job.indexes = holdfast_proto::array::format_indexes(odd.clone()) + "%1";
    assert_eq!(indexes(&job), odd);
}
