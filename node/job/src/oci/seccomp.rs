//! The system calls that a sandbox may not make.
//!
//! Most privileged calls already fail for lack of capabilities. These are the ones that an ordinary user could use to gain a
//! namespace, to reach state shared with the host, or to reach parts of the kernel with a record of privilege escalations.

use nix::libc::{AF_ALG, AF_VSOCK, CLONE_NEWUSER, ENOSYS, EPERM};
use serde_json::{Value, json};

const DENIED: &str = "acct add_key bpf delete_module finit_module fsconfig fsmount fsopen fspick init_module ioperm iopl \
    kexec_file_load kexec_load keyctl mount mount_setattr move_mount open_by_handle_at open_tree perf_event_open pivot_root \
    quotactl reboot request_key setns swapoff swapon syslog umount2 unshare userfaultfd";

/// Reported as absent, so that libraries fall back. The flags of `clone3` are in memory, where a filter cannot see them.
const ABSENT: [&str; 4] = ["clone3", "io_uring_enter", "io_uring_register", "io_uring_setup"];

pub(super) fn profile() -> Value {
    let deny = |names: &[&str], errno: i32, args: Value| json!({ "names": names, "action": "SCMP_ACT_ERRNO", "errnoRet": errno, "args": args });
    let first_argument =
        |mask: u32, value: i32| json!([{ "index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": mask, "valueTwo": value }]);
    // Only the native architecture is listed, so calls through another ABI kill the caller.
    json!({
        "defaultAction": "SCMP_ACT_ALLOW",
        "syscalls": [
            deny(&DENIED.split_whitespace().collect::<Vec<_>>(), EPERM, Value::Null),
            deny(&ABSENT, ENOSYS, Value::Null),
            deny(&["clone"], EPERM, first_argument(CLONE_NEWUSER.cast_unsigned(), CLONE_NEWUSER)),
            deny(&["socket"], EPERM, first_argument(u32::MAX, AF_ALG)),
            deny(&["socket"], EPERM, first_argument(u32::MAX, AF_VSOCK)),
        ],
    })
}
