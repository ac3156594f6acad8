//! Examples and flag headings for the commands that start workloads.

use clap::Command;

/// Long flags by heading. The everyday ones are in no group, so they come first, under "Options".
const HEADINGS: [(&str, &str); 10] = [
    (
        "Serving",
        "health start-timeout drain-timeout probation access allow-origin served-model-name",
    ),
    (
        "Environment",
        "image entrypoint args env env-file secret allow-submit folder kind mpi bitstream",
    ),
    (
        "Files",
        "no-upload from upload volume mirror input output sync-interval",
    ),
    (
        "Resources",
        "no-gpu cpu memory gpu-memory compute-capability fp64 kind-of-device work",
    ),
    (
        "Placement",
        "nodes single-node spread same-model same-island rdma within zone label device prefer",
    ),
    ("Cost", "cap plan spot max-price reservation tenant"),
    (
        "Scheduling and arrays",
        "priority no-borrow begin start-by wait-for-quota after after-any array matrix",
    ),
    (
        "Checkpoints",
        "checkpoints checkpoint-dir keep-checkpoints resume-from checkpoint-mirror",
    ),
    (
        "Failure handling",
        "retries stall failover-after isolation grace signal",
    ),
    ("Ports", "port public-port template"),
];

/// Example command lines, by the command's path in the parser.
pub(super) const EXAMPLES: [(&str, &[&str]); 7] = [
    (
        "run",
        &[
            "run 1xh100 --for 2h -- python train.py",
            "run 16xh100 --nodes 2 --for 1d --checkpoints -- torchrun train.py",
            "run 1xa100 --for 1h --spot --matrix LR=1e-3,3e-4 -- python train.py",
        ],
    ),
    (
        "lease",
        &[
            "lease create 1xh100 --for 10min -- nvidia-smi",
            "lease create 2xa100 --for 4h --kind session --name dev --detach",
        ],
    ),
    (
        "service create",
        &[
            "service create chat --model Qwen/Qwen3-32B",
            "service create api 1xh100 --instances 1-8 --health /health -- python server.py",
        ],
    ),
    ("service update", &["service update chat --env LOG_LEVEL=debug"]),
    ("finetune", &["finetune Qwen/Qwen3-8B chats.jsonl --method qlora"]),
    ("workspace create", &["workspace create dev 1xh100 --image pytorch"]),
    ("workspace start", &["workspace start dev 8xh100 --for 4h"]),
];

/// Puts the examples before a command's usage line, and its flags under headings.
pub(super) fn arrange(mut command: Command, examples: &[&str]) -> Command {
    let flags = HEADINGS
        .iter()
        .flat_map(|(heading, flags)| flags.split(' ').map(move |flag| (*heading, flag)));
    for (order, (heading, flag)) in flags.enumerate() {
        let found = command.get_arguments().find(|arg| arg.get_long() == Some(flag));
        if let Some(id) = found.map(|arg| arg.get_id().clone()) {
            // `mut_arg` moves the flag to the end, and clap prints headings in the order of their first flags.
            command = command.mut_arg(id, |arg| arg.help_heading(heading).display_order(order));
        }
    }
    let examples = examples.join("\n  holdfast ");
    command.help_template(format!(
        "{{about}}\n\nExamples:\n  holdfast {examples}\n\nUsage: {{usage}}\n\n{{all-args}}{{after-help}}"
    ))
}
