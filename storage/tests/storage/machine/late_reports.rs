//! A commitment pays for the time that its job ran, whatever happens before a node's report arrives.

use super::script::{Coverage, play};

/// The price of the committed GPU.
const MICROS_PER_SECOND: u64 = 7_000;
const START: u64 = 100;

#[derive(Debug, Clone, Copy)]
enum Step {
    Restart,
    /// A restart that outlasts its announced downtime, after which the job is frozen.
    SlowRestart,
    Partition,
    QuorumLoss,
    Report,
    Release,
    Exit,
}

/// Writes the script of a one-GPU job, and tracks its true run time. Times are in seconds.
struct Job {
    script: String,
    now: u64,
    frozen: u64,
    incarnation: u64,
    generation: u64,
}

impl Job {
    fn start() -> Self {
        let script = format!(
            "t={START} cluster a/n1:8xh100 b/n2:8xh100 c/n3:8xh100 prices=h100:36 level=24\n\
             reserve-devices devices=1 on=n2:0 for=2628000 fields={{'months':1}}\n\
             create-lease devices=1 plan=reserved grace=600\n\
             boot lease=L1 on=n2:0\n"
        );
        Self {
            script,
            now: START,
            frozen: 0,
            incarnation: 1,
            generation: 1,
        }
    }

    fn add(&mut self, line: &str) {
        self.script.extend([line, "\n"]);
    }

    fn wait(&mut self, seconds: u64) {
        self.now += seconds;
        self.add(&format!("wait until={}", self.now));
    }

    fn restart(&mut self, seconds: u64) {
        let (old, new) = (self.incarnation, self.incarnation + 1);
        self.add(&format!("quiet-node node=n2 incarnation={old} span=120"));
        self.wait(seconds);
        self.add(&format!("register-node node=n2 incarnation={new} replaces={old}"));
        self.incarnation = new;
        self.frozen += seconds.saturating_sub(120);
    }

    fn partition(&mut self) {
        let (node, failed) = (format!("node=n2 generation={}", self.generation), self.now);
        self.wait(2);
        self.add(&format!(
            "mark-node-unreachable {node} fields={{'last_heard':{failed}000}}"
        ));
        self.wait(8);
        self.add(&format!(
            "return-node {node} incarnation={} work=L1:1:1:6",
            self.incarnation
        ));
        self.generation += 1;
        self.frozen += 6;
    }

    fn report(&mut self, command: &str) {
        let time = format!(
            "{{'alive':{},'frozen':{}}}",
            (self.now - START) * 1000,
            self.frozen * 1000
        );
        self.add(&format!("{command} lease=L1 node=n2 fields={{'run_time':{time}}}"));
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Restart => self.restart(10),
            Step::SlowRestart => self.restart(150),
            Step::Partition => self.partition(),
            Step::QuorumLoss => {
                self.now += 20;
                self.frozen += 16;
                self.add(&format!("t={} keep-time", self.now));
            }
            Step::Report => self.report("report-started"),
            Step::Release => self.add("release-lease lease=L1"),
            Step::Exit => self.report("report-exited exit=code:0"),
        }
    }
}

/// Plays the steps `seconds` apart, and describes a wrong bill.
fn wrong_bill(steps: &[Step], seconds: u64) -> Option<String> {
    let mut job = Job::start();
    for step in steps {
        job.wait(seconds);
        job.apply(*step);
    }
    job.add("funds tenant=blue");
    let (output, _) = play(&job.script, &mut Coverage::default()).unwrap();
    let spent: u64 = output.trim_end().rsplit_once("spent=").unwrap().1.parse().unwrap();
    let owed = (job.now - START - job.frozen) * MICROS_PER_SECOND;
    (spent != owed).then(|| format!("{steps:?}, {seconds} s apart: spent {spent}, owed {owed}"))
}

#[test]
fn a_fault_or_release_before_a_report_leaves_the_bill_exact() {
    use Step::{Exit, Partition, QuorumLoss, Release, Report, Restart, SlowRestart};
    let faults = [Restart, SlowRestart, Partition, QuorumLoss];
    let endings: [&[Step]; 5] = [
        &[Exit],
        &[Report, Exit],
        &[Release, Exit],
        &[Release, Report, Exit],
        &[Report, Release, Exit],
    ];
    let mut wrong = Vec::new();
    for first in faults {
        let pairs = faults.map(|second| [vec![first, second], vec![first, Report, second]]);
        for steps in pairs.into_iter().flatten().chain([vec![first]]) {
            let while_stopping = [&[Release][..], &steps, &[Exit]].concat();
            for steps in endings
                .iter()
                .map(|ending| [&steps, *ending].concat())
                .chain([while_stopping])
            {
                // Faults count as separate outages from 5 s on.
                wrong.extend([2, 7].into_iter().filter_map(|seconds| wrong_bill(&steps, seconds)));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
