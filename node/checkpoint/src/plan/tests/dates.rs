//! Checks the timestamps of checkpoints. The nth write has an mtime of n seconds.

use super::*;

#[test]
fn a_save_before_the_first_scan_is_dated_by_its_weights() {
    let mut job = Job::new(1);
    job.write("0/step-1/model.pt 0/step-1/optim.pt 0/step-1/eval.json<{} 0/train.log<1");
    job.now_ms = 60_000;
    job.after(5);
    assert_eq!(job.saved, Some(Timestamp(2_000)));
    job.write("0/step-1/test.json<{}");
    assert!(job.after(5).contains("test.json"));
    assert_eq!(job.saved, None);
}

#[test]
fn scans_bound_a_wrong_mtime() {
    for (mtime_s, saved_ms) in [(1, 10_000), (9_999, 10_200)] {
        let mut job = Job::new(1);
        job.after(10);
        job.writes = mtime_s - 1;
        job.write("0/state.json<{}");
        job.after(5);
        assert_eq!(job.saved, Some(Timestamp(saved_ms)));
    }
}
