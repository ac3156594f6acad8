//! The daemon stalls at each point of a scan while the job continues. Every plan must be a state that the job has finished.

use std::io;
use std::path::Path;
use std::sync::Mutex;

use holdfast_proto::placement::Exit;

use super::*;
use crate::lock;
use crate::platform::{Access, Stat};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Style {
    /// Each save ends by updating a symlink.
    Linked,
    /// Each save ends by updating a pointer file.
    Pointed,
    /// Each save ends by deleting an old step.
    Rotated,
}

/// Each file, and what it refers to.
type Tree = BTreeMap<String, Option<String>>;

/// How many actions make one save.
const ACTIONS_PER_SAVE: usize = 3;

struct Saver {
    root: PathBuf,
    style: Style,
    done: usize,
    /// Every state of the directory that is a valid checkpoint.
    journal: Vec<Tree>,
    /// How many actions happen at each of the daemon's next calls.
    stalls: std::vec::IntoIter<usize>,
}

fn tree(entries: Vec<Entry>) -> Tree {
    let files = entries.into_iter().filter(|entry| entry.stat.kind != Kind::Directory);
    files.map(|entry| (entry.stat.path, entry.refers_to)).collect()
}

impl Saver {
    fn act(&mut self) -> io::Result<()> {
        let (step, action) = (self.done / ACTIONS_PER_SAVE + 2, self.done % ACTIONS_PER_SAVE);
        let (name, at) = (format!("checkpoint-{step}"), |path: &str| self.root.join(path));
        match (action, self.style) {
            (0, _) => {
                fs::create_dir_all(at(&name))?;
                fs::write(at(&name).join("training_args.bin"), "a")?;
            }
            (1, _) => fs::write(at(&name).join("trainer_state.json"), "{}")?,
            (_, Style::Linked) => {
                std::os::unix::fs::symlink(&name, at("new"))?;
                fs::rename(at("new"), at("latest.pt"))?;
            }
            (_, Style::Pointed) => {
                fs::write(at("new"), &name)?;
                fs::rename(at("new"), at("latest.txt"))?;
            }
            _ if step >= 4 => fs::remove_dir_all(at(&format!("checkpoint-{}", step - 2)))?,
            _ => {}
        }
        if action > 0 {
            let files = Linux
                .list(&self.root)?
                .into_iter()
                .filter(|stat| stat.kind != Kind::Directory);
            let latest = format!("checkpoint-{}", step + action - 2);
            let describe = |stat: Stat| {
                (
                    stat.path.clone(),
                    stat.path.starts_with("latest").then(|| latest.clone()),
                )
            };
            self.journal.push(files.map(describe).collect());
        }
        self.done += 1;
        Ok(())
    }
}

struct Stalling(Mutex<Saver>);

impl Stalling {
    fn new(job: &Job, style: Style) -> Self {
        Self(Mutex::new(Saver {
            root: job.path("0"),
            style,
            done: 0,
            journal: Vec::new(),
            stalls: Vec::new().into_iter(),
        }))
    }

    fn act(&self, actions: usize) {
        (0..actions).for_each(|_| lock(&self.0).act().unwrap());
    }

    fn stall(&self) -> Linux {
        let actions = lock(&self.0).stalls.next();
        self.act(actions.unwrap_or(0));
        Linux
    }

    fn round(&self, job: &mut Job) -> Option<Tree> {
        job.now_ms += 200;
        let root = job.path("0");
        let listing = job.scanners[0].scan(&RealDisk, self, &root, job.now_ms, None).unwrap();
        let files = job.planner.plan(&[listing], job.now_ms).0?.files.remove(&0)?;
        job.scanners[0].commit(
            files
                .iter()
                .map(|file| (file.stat.path.clone(), file.stat.stamp))
                .collect(),
        );
        Some(tree(files))
    }
}

impl Platform for Stalling {
    fn list(&self, root: &Path) -> io::Result<Vec<Stat>> {
        let names: BTreeSet<_> = self.stall().list(root)?.into_iter().map(|stat| stat.path).collect();
        let found = names.iter().filter_map(|path| self.stat(root, path).ok()).collect();
        self.stall();
        Ok(found)
    }

    fn stat(&self, root: &Path, path: &str) -> io::Result<Stat> {
        self.stall().stat(root, path)
    }

    fn is_open(&self, root: &Path, path: &str) -> bool {
        self.stall().is_open(root, path)
    }

    fn access(&self, root: &Path, path: &str) -> Option<(Access, u64)> {
        self.stall().access(root, path)
    }

    fn read_link(&self, root: &Path, path: &str) -> Option<String> {
        self.stall().read_link(root, path)
    }

    fn is_native(&self) -> bool {
        true
    }

    fn set_modified(&self, _: &Path, _: u64) -> io::Result<()> {
        unreachable!("a scan writes nothing")
    }

    fn room(&self, _: &Path) -> u64 {
        u64::MAX
    }

    fn end(&self, _: &Path, _: &Exit) -> End {
        End::Clean
    }
}

fn stall_everywhere(style: Style) {
    for (before, during) in [0, ACTIONS_PER_SAVE]
        .into_iter()
        .flat_map(|before| (1..=2 * ACTIONS_PER_SAVE).map(move |n| (before, n)))
    {
        for point in 0.. {
            let mut job = whole_tree::whole(1);
            let saver = Stalling::new(&job, style);
            saver.act(ACTIONS_PER_SAVE);
            let mut plans: Vec<_> = (0..2).filter_map(|_| saver.round(&mut job)).collect();
            saver.act(ACTIONS_PER_SAVE);
            plans.extend(saver.round(&mut job));
            saver.act(before);
            lock(&saver.0).stalls = [vec![0; point], vec![during]].concat().into_iter();
            plans.extend(saver.round(&mut job));
            if lock(&saver.0).stalls.len() > 0 {
                break;
            }
            plans.extend((0..3).filter_map(|_| saver.round(&mut job)));
            let (journal, case) = (lock(&saver.0).journal.clone(), (before, during, point));
            for plan in &plans {
                assert!(journal.contains(plan), "{case:?}: {plan:?}");
            }
            assert_eq!(plans.last(), journal.last(), "{case:?}");
        }
    }
}

#[test]
fn a_link_is_planned_with_its_step() {
    stall_everywhere(Style::Linked);
}

#[test]
fn a_pointer_is_planned_with_its_step() {
    stall_everywhere(Style::Pointed);
}

#[test]
fn a_deletion_is_planned_with_the_step_that_caused_it() {
    stall_everywhere(Style::Rotated);
}

#[test]
fn a_job_that_rotates_between_all_scans_is_still_protected() {
    let mut job = whole_tree::whole(1);
    let saver = Stalling::new(&job, Style::Rotated);
    for round in 0..40 {
        saver.act(ACTIONS_PER_SAVE);
        assert!(saver.round(&mut job).is_some() || round < 25, "{round}");
    }
}

#[test]
fn a_directory_that_changes_during_every_listing_is_still_protected() {
    let mut job = whole_tree::whole(1);
    job.write("0/other/checkpoint-1/trainer_state.json<{}");
    let saver = Stalling::new(&job, Style::Rotated);
    lock(&saver.0).stalls = vec![1; 10_000].into_iter();
    assert!((0..25).any(|_| saver.round(&mut job).is_some()));
}
