//! Gives a resumed job the checkpoint directory of the lease that it continues.

use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::id::TenantId;
use holdfast_storage::machine::state::State as Machine;

/// Returns the `checkpoint_dir` of the lease that `order` resumes from, if both run the same program.
///
/// That program would otherwise start from scratch and save to an unprotected directory. Another program, such as an
/// evaluation, may keep its own files at that path, which the mount would hide.
pub(crate) fn inherited_dir(state: &Machine, tenant: &TenantId, order: &LeaseOrder) -> Option<String> {
    let source = state.leases.get(&order.resume_from?)?;
    let is_same =
        source.requested.tenant == *tenant && program(&source.requested.workload.command).eq(program(&order.command));
    state
        .lease_fields(source.id())
        .checkpoint_dir
        .clone()
        .filter(|_| is_same)
}

/// The words that identify a command's program: all up to its script or module, or else up to its first argument.
/// Launchers' verbs are skipped, and so are flags and numbers, which a resumed job often changes.
fn program(command: &[String]) -> impl Iterator<Item = &String> {
    let module = command.iter().skip_while(|word| *word != "-m").nth(1);
    let words = command.iter().filter(|word| {
        !word.starts_with('-') && word.parse::<f64>().is_err() && !matches!(word.as_str(), "run" | "launch" | "exec")
    });
    let script = words
        .clone()
        .position(|word| matches!(word.rsplit_once('.'), Some((_, "py" | "sh"))));
    let last = script.or_else(|| words.clone().position(|word| Some(word) == module));
    words.take(last.unwrap_or(1) + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_do_not_change_the_program() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        for (first, second, is_same) in [
            ("python3 train.py 3", "python3 -u train.py 14 --resume last", true),
            ("torchrun --nnodes 2 train.py", "torchrun --nnodes=4 train.py", true),
            ("./train.sh small", "./train.sh large", true),
            ("python -m train a", "python -m train b", true),
            ("python -m train", "python -m eval", false),
            ("uv run train", "uv run eval", false),
            ("uv run python -m train", "uv run python -m eval", false),
            ("accelerate launch train.py", "accelerate launch eval.py", false),
        ] {
            assert_eq!(program(&words(first)).eq(program(&words(second))), is_same, "{second}");
        }
    }
}
