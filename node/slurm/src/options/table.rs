//! The options of each command: those that are used, those that cannot change a result, and those that Holdfast lacks.
//!
//! An option is written as its names, separated by `|`. A name of one letter is a short one. `=` follows if it needs a value,
//! and `?` if it may have one.

use crate::Error;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    Used,
    Ignored,
    Lacking,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Value {
    None,
    Optional,
    Required,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub(super) name: &'static str,
    names: &'static str,
    pub(super) value: Value,
    pub(super) class: Class,
}

type Group = (Class, &'static str);

const COMMON: &[Group] = &[
    (Class::Used, "help usage version|V"),
    // There is one cluster.
    (Class::Ignored, "verbose|v clusters|cluster|M="),
];

/// For `sbatch`, `srun` and `salloc`.
const ALLOCATION: &[Group] = &[
    (
        Class::Used,
        "help|h account|A= begin|b= chdir|workdir|D= comment= constraint|C= container-image|image= container-mounts= \
         container-workdir= cpus-per-gpu= cpus-per-task|c= deadline= dependency|d= distribution|m= exclude|x= exclusive? \
         gpu-bind= gpus|G= gpus-per-node= gpus-per-task= gres= job-name|J= mem= mem-per-cpu= mem-per-gpu= mincpus= \
         nodelist|w= nodes|N= ntasks|n= ntasks-per-gpu= ntasks-per-node|tasks-per-node= overcommit|O partition|p= quiet|Q \
         reservation= signal= time|t=",
    ),
    (
        Class::Ignored,
        "acctg-freq= container-env= container-mount-home container-name= container-remap-root container-writable \
         no-container-entrypoint no-container-mount-home no-container-remap-root contiguous core-spec|S= cores-per-socket= \
         cpu-freq= delay-boot= extra-node-info|B= get-user-env? gpu-freq= gres-flags= hint= licenses|L= mail-type= \
         mail-user= mcs-label= mem-bind= network= nice? no-kill|k? ntasks-per-core= ntasks-per-socket= \
         oversubscribe|share|s power= prefer= priority= profile= propagate? qos|q= sockets-per-node= spread-job switches= \
         thread-spec= threads-per-core= time-min= tmp= use-min-nodes wait-all-nodes= wckey=",
    ),
    (
        Class::Lacking,
        "bb= bbf= cluster-constraint= container= container-entrypoint container-save= gid= gpus-per-socket= hold|H \
         nodefile|F= reboot uid=",
    ),
];

const SBATCH: &[Group] = &[
    (
        Class::Used,
        "array|a= error|e= export= input|i= no-requeue open-mode= output|o= parsable requeue test-only wait|W wrap=",
    ),
    // A job whose dependency has failed always ends.
    (Class::Ignored, "ignore-pbs kill-on-invalid-dep="),
    (Class::Lacking, "batch= export-file="),
];

const SRUN: &[Group] = &[
    (
        Class::Used,
        "error|e= exact export= input|i= jobid= kill-on-bad-exit|K? label|l mpi= open-mode= output|o= overlap pty \
         relative|r= test-only unbuffered|u wait|W=",
    ),
    (
        Class::Ignored,
        "accel-bind= auto-resume? cpu-bind= disable-status|X msg-timeout= preserve-env|E quit-on-interrupt resv-ports? \
         slurmd-debug= threads|T= whole",
    ),
    (
        Class::Lacking,
        "bcast? compress? epilog= het-group= immediate|I? multi-prog no-allocate|Z prolog= task-epilog= task-prolog=",
    ),
];

const SALLOC: &[Group] = &[
    (Class::Ignored, "bell no-bell"),
    (Class::Lacking, "immediate|I? kill-command|K? no-shell x11?"),
];

const SQUEUE: &[Group] = &[
    (
        Class::Used,
        "account|A= array|r format|o= Format|O= jobs|job|j= long|l me name|n= nodelist|w= noheader|h partition|p= sort|S= \
         start states|t= user|users|u=",
    ),
    (Class::Ignored, "all|a local noconvert"),
    (Class::Lacking, "iterate|i= json qos|q= reservation|R= steps|s? yaml"),
];

const SACCT: &[Group] = &[
    (
        Class::Used,
        "help|h accounts|account|A= allocations|X allusers|a brief|b delimiter= endtime|E= format|fields|o= helpformat|e \
         jobs|job|j= name= nodelist|N= noheader|n parsable|p parsable2|P partition|r= starttime|S= state|s= units= \
         user|uid|u=",
    ),
    (Class::Ignored, "allclusters|L duplicates|D local noconvert"),
    (Class::Lacking, "batch-script|B json long|l qos|q= truncate|T yaml"),
];

const SCANCEL: &[Group] = &[
    (
        Class::Used,
        "account|A= batch|b full|f me name|jobname|n= nodelist|w= partition|p= quiet|Q signal|s= state|t= user|u=",
    ),
    (Class::Ignored, "ctld hurry|H"),
    (Class::Lacking, "interactive|i qos|q= reservation|R="),
];

const SINFO: &[Group] = &[
    (
        Class::Used,
        "format|o= Format|O= long|l Node|N nodes|n= noheader|h partition|p= states|t= summarize|s",
    ),
    (Class::Ignored, "all|a exact|e local noconvert"),
    (
        Class::Lacking,
        "dead|d iterate|i= json list-reasons|R reservation|T sort|S= yaml",
    ),
];

const SCONTROL: &[Group] = &[
    (Class::Used, "help|h oneliner|o quiet|Q"),
    (Class::Ignored, "all|a details|d local"),
    (Class::Lacking, "json yaml"),
];

/// The options of one command.
pub struct Table {
    groups: [&'static [Group]; 3],
    /// Its first argument is a program or a script, which has options of its own.
    pub(super) runs_program: bool,
}

impl Table {
    pub fn of(command: &str) -> Self {
        let (own, runs_program) = match command {
            "sbatch" => (SBATCH, true),
            "srun" => (SRUN, true),
            "salloc" => (SALLOC, true),
            "squeue" => (SQUEUE, false),
            "sacct" => (SACCT, false),
            "scancel" => (SCANCEL, false),
            "sinfo" => (SINFO, false),
            _ => (SCONTROL, false),
        };
        let groups = [own, if runs_program { ALLOCATION } else { &[] }, COMMON];
        Self { groups, runs_program }
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> {
        let groups = self.groups.into_iter().flatten();
        groups.flat_map(|&(class, words)| {
            words.split_whitespace().map(move |word| {
                let (names, value) = match word.split_at(word.len() - 1) {
                    (names, "=") => (names, Value::Required),
                    (names, "?") => (names, Value::Optional),
                    _ => (word, Value::None),
                };
                let name = names.split('|').next().unwrap_or(names);
                Entry {
                    name,
                    names,
                    value,
                    class,
                }
            })
        })
    }

    /// Finds a long option by its name, or by the start of only one.
    pub(super) fn long(&self, typed: &str) -> Result<Entry, Error> {
        let wanted = typed.replace('_', "-");
        let has =
            |entry: &Entry, is: &dyn Fn(&str) -> bool| entry.names.split('|').any(|name| name.len() > 1 && is(name));
        if let Some(exact) = self.entries().find(|entry| has(entry, &|name| name == wanted)) {
            return Ok(exact);
        }
        let mut longer = self
            .entries()
            .filter(|entry| has(entry, &|name| name.starts_with(&wanted)));
        match longer.next() {
            Some(first) if longer.all(|other| other.name == first.name) => Ok(first),
            Some(_) => Err(Error::usage(format!("option '--{typed}' is ambiguous"))),
            None => Err(Error::usage(format!("unrecognized option '--{typed}'"))),
        }
    }

    pub(super) fn short(&self, letter: char) -> Result<Entry, Error> {
        let found = self
            .entries()
            .find(|entry| entry.names.split('|').any(|name| name.chars().eq([letter])));
        found.ok_or_else(|| Error::usage(format!("invalid option -- '{letter}'")))
    }

    /// Lists the options for `--help`.
    pub fn help(&self) -> String {
        let list = |class| {
            let mut names = Vec::from_iter(
                self.entries()
                    .filter(|entry| entry.class == class)
                    .map(|entry| entry.name),
            );
            names.sort_unstable();
            names.dedup();
            let lines = names.chunks(5).map(|names| format!("  --{}\n", names.join(" --")));
            String::from_iter(lines)
        };
        format!(
            "Options, as in Slurm:\n{}\nAccepted, but ignored:\n{}\nRejected:\n{}",
            list(Class::Used),
            list(Class::Ignored),
            list(Class::Lacking)
        )
    }
}
