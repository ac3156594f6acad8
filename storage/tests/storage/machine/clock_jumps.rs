//! A commitment pays for real time, however clock jumps and rewinds fall between restarts and their reports.

use super::script::{Coverage, play};

/// The price of one committed GPU.
const MICROS_PER_SECOND: u64 = 7_000;
const START: u64 = 10_000;
const NODES: [&str; 2] = ["n2", "n3"];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Step {
    /// Restarts the daemon of a rank's node.
    Restart(usize),
    /// The job exits during a restart of the first node, and reports that only at the end.
    ExitInRestart,
    RewindInRestart,
    QuorumLoss,
    Jump,
    Rewind,
    Report,
}

/// Writes the script of a job with one GPU per node, and tracks what its commitment owes. Times are real seconds.
#[derive(Default)]
struct Job {
    script: String,
    ranks: usize,
    now: u64,
    /// How far cluster time is ahead.
    ahead: u64,
    frozen: u64,
    exited: Option<u64>,
    restarts: [u64; 2],
    is_imported: bool,
    owed_gpu_seconds: u64,
}

impl Job {
    fn start(ranks: usize, after_jump: bool) -> Self {
        let mut job = Self {
            ranks,
            now: START,
            ..Self::default()
        };
        let gpus = ["n2:0", "n3:0"][..ranks].join("/");
        job.add(&format!(
            "t={START} cluster a/n1:8xh100 b/n2:8xh100 c/n3:8xh100 prices=h100:36 level=24\n\
             reserve-devices devices={ranks} on={gpus} for=2628000 fields={{'months':1}}"
        ));
        if after_jump {
            job.apply(Step::Jump);
        }
        job.add(&format!(
            "create-lease devices={ranks} plan=reserved\nboot lease=L1 on={gpus}"
        ));
        job
    }

    fn add(&mut self, line: &str) {
        self.script.extend([line, "\n"]);
    }

    /// A GPU on a restarting node is owed only while the job runs.
    fn wait(&mut self, seconds: u64, is_restarting: bool) {
        self.now += seconds;
        self.owed_gpu_seconds += seconds * (self.ranks as u64 - u64::from(is_restarting && self.exited.is_some()));
        self.add(&format!("wait until={}", self.now + self.ahead));
    }

    fn restart(&mut self, rank: usize, midway: impl FnOnce(&mut Self)) {
        self.restarts[rank] += 1;
        let (node, old) = (NODES[rank], self.restarts[rank]);
        self.add(&format!("quiet-node node={node} incarnation={old} span=120"));
        self.wait(12, true);
        midway(self);
        self.wait(18, true);
        let new = old + 1;
        self.add(&format!("register-node node={node} incarnation={new} replaces={old}"));
    }

    fn rewind(&mut self) {
        if !std::mem::replace(&mut self.is_imported, true) {
            self.add("import");
        }
        self.ahead = 0;
        self.add(&format!("rewind to={0}\nt={0} keep-time", self.now));
    }

    fn report(&mut self, command: &str) {
        let alive = (self.exited.unwrap_or(self.now) - START) * 1000;
        let ago = self
            .exited
            .map(|at| format!(",'exited_ago':{}", (self.now - at) * 1000));
        let (frozen, ago) = (self.frozen * 1000, ago.unwrap_or_default());
        for node in &NODES[..self.ranks] {
            self.add(&format!(
                "{command} lease=L1 node={node} fields={{'run_time':{{'alive':{alive},'frozen':{frozen}{ago}}}}}"
            ));
        }
    }

    fn allows(&self, step: Step) -> bool {
        match step {
            Step::Restart(rank) => rank < self.ranks,
            Step::ExitInRestart | Step::Report => self.exited.is_none(),
            Step::Rewind | Step::RewindInRestart => self.ahead > 0,
            Step::QuorumLoss | Step::Jump => true,
        }
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Restart(rank) => self.restart(rank, |_| ()),
            Step::ExitInRestart => self.restart(0, |job| job.exited = Some(job.now)),
            Step::RewindInRestart => self.restart(0, Self::rewind),
            Step::QuorumLoss => {
                self.now += 20;
                if self.exited.is_none() {
                    // The node lease lasts for the first 4 s.
                    self.frozen += 16;
                    self.owed_gpu_seconds += 4 * self.ranks as u64;
                }
                self.add(&format!("t={} keep-time", self.now + self.ahead));
            }
            Step::Jump => {
                self.ahead += 1000;
                self.add(&format!("t={} keep-time", self.now + self.ahead));
            }
            Step::Rewind => self.rewind(),
            Step::Report => self.report("report-started"),
        }
    }
}

/// Plays the steps 7 s apart, and returns the amounts spent and owed. `None` if a step is impossible.
fn spent_and_owed(ranks: usize, after_jump: bool, steps: &[Step]) -> Option<(u64, u64)> {
    let mut job = Job::start(ranks, after_jump);
    for step in steps {
        job.allows(*step).then_some(())?;
        job.wait(7, false);
        job.apply(*step);
    }
    job.wait(7, false);
    job.report("report-exited exit=code:0");
    job.add("funds tenant=blue");
    let (output, _) = play(&job.script, &mut Coverage::default()).unwrap();
    assert!(!output.contains("rejected"), "{output}");
    let spent = output.trim_end().rsplit_once("spent=").unwrap().1.parse().unwrap();
    Some((spent, job.owed_gpu_seconds * MICROS_PER_SECOND))
}

/// Checks every sequence of up to three steps, with and without a further report before the exit.
fn check_all(ranks: usize, after_jump: bool) {
    use Step::{ExitInRestart, Jump, QuorumLoss, Report, Restart, Rewind, RewindInRestart};
    let choices = [
        Restart(0),
        Restart(1),
        ExitInRestart,
        RewindInRestart,
        QuorumLoss,
        Jump,
        Rewind,
        Report,
    ];
    let (mut sequences, mut wrong) = (vec![Vec::new()], Vec::new());
    for _ in 0..3 {
        let longer = sequences
            .iter()
            .flat_map(|steps| choices.map(|step| [&steps[..], &[step]].concat()));
        sequences = longer.collect();
        let reported = sequences.iter().map(|steps| [&steps[..], &[Report]].concat());
        // Shorter sequences with a report are among those of the next round.
        for steps in sequences
            .iter()
            .cloned()
            .chain(reported.filter(|steps| steps.len() > 3))
        {
            let Some((spent, owed)) = spent_and_owed(ranks, after_jump, &steps) else {
                continue;
            };
            // A jump between an exit and its report hides when the exit happened. Time that cannot be proven is free.
            let is_provable = !steps
                .iter()
                .skip_while(|step| **step != ExitInRestart)
                .any(|step| *step == Jump);
            if spent > owed || (spent < owed && is_provable) {
                wrong.push(format!("{steps:?}: spent {spent}, owed {owed}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_job_pays_for_real_time_across_jumps_and_rewinds() {
    check_all(1, false);
}

#[test]
fn a_gang_that_starts_after_a_jump_pays_for_real_time() {
    check_all(2, true);
}
