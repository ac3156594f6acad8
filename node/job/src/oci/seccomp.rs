//! The system calls that a sandbox may make. Any other fails, so a call that a later kernel adds is denied until it
//! is listed.
//!
//! The list is that of a Docker container with default capabilities, for 64-bit programs, plus what GPU libraries need.
//! It serves x86-64 and arm64: arm64 lacks some of these calls, such as `open`, and has none of its own.

use holdfast_executor::supervisor::setup::IdMap;
use nix::libc::{self, ENOSYS, EPERM};
use serde_json::{Value, json};

const FILES: &str = "access cachestat chdir chmod chroot close close_range copy_file_range creat dup dup2 dup3 \
    faccessat faccessat2 fadvise64 fanotify_mark fchdir fchmod fchmodat fchmodat2 fcntl fdatasync \
    flock fstat fstatfs fsync ftruncate futimesat getcwd getdents getdents64 inotify_add_watch inotify_init inotify_init1 \
    inotify_rm_watch ioctl link linkat listmount lseek lstat mkdir mkdirat mknod mknodat name_to_handle_at newfstatat \
    open openat openat2 readahead readlink readlinkat rename renameat renameat2 rmdir stat statfs statmount statx symlink \
    symlinkat sync sync_file_range syncfs truncate umask unlink unlinkat utime utimensat utimes \
    fgetxattr flistxattr fremovexattr fsetxattr getxattr getxattrat lgetxattr listxattr listxattrat llistxattr lremovexattr \
    lsetxattr removexattr removexattrat setxattr setxattrat";
const IO: &str = "epoll_create epoll_create1 epoll_ctl epoll_pwait epoll_pwait2 epoll_wait eventfd eventfd2 io_cancel \
    io_destroy io_getevents io_pgetevents io_setup io_submit pipe pipe2 poll ppoll pread64 preadv preadv2 pselect6 pwrite64 \
    pwritev pwritev2 read readv select sendfile splice tee vmsplice write writev";
const SOCKETS: &str = "accept accept4 bind connect getpeername getsockname getsockopt listen recvfrom recvmmsg recvmsg \
    sendmmsg sendmsg sendto setsockopt shutdown socketpair";
const MEMORY: &str = "brk madvise map_shadow_stack membarrier memfd_create memfd_secret mincore mlock mlock2 mlockall mmap \
    mprotect mremap mseal msync munlock munlockall munmap pkey_alloc pkey_free pkey_mprotect remap_file_pages";
const PROCESSES: &str = "arch_prctl execve execveat exit exit_group fork get_robust_list get_thread_area getpgid getpgrp \
    getpid getppid getrlimit getrusage getsid gettid landlock_add_rule landlock_create_ruleset landlock_restrict_self \
    modify_ldt pidfd_open prctl prlimit64 process_mrelease process_vm_readv process_vm_writev ptrace restart_syscall rseq \
    seccomp set_robust_list set_thread_area set_tid_address setpgid setrlimit setsid uretprobe vfork wait4 waitid";
const SCHEDULING: &str = "futex futex_requeue futex_wait futex_waitv futex_wake getcpu getpriority ioprio_get ioprio_set \
    sched_get_priority_max sched_get_priority_min sched_getaffinity sched_getattr sched_getparam sched_getscheduler \
    sched_rr_get_interval sched_setaffinity sched_setattr sched_setparam sched_setscheduler sched_yield setpriority";
const USERS: &str = "capget capset getegid geteuid getgid getgroups getresgid getresuid getuid setfsgid setfsuid setgid \
    setgroups setregid setresgid setresuid setreuid setuid";
const SIGNALS: &str = "kill pause pidfd_send_signal rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn \
    rt_sigsuspend rt_sigtimedwait rt_tgsigqueueinfo sigaltstack signalfd signalfd4 tgkill tkill";
const IPC: &str = "mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedsend mq_unlink msgctl msgget msgrcv msgsnd semctl \
    semget semop semtimedop shmat shmctl shmdt shmget";
const SYSTEM: &str = "adjtimex alarm clock_adjtime clock_getres clock_gettime clock_nanosleep getitimer getrandom \
    gettimeofday nanosleep setitimer sysinfo time timer_create timer_delete timer_getoverrun timer_gettime timer_settime \
    timerfd_create timerfd_gettime timerfd_settime times uname";
/// CUDA, NCCL and MPI place memory near a GPU, and PyTorch passes GPU memory between processes as descriptors.
const GPU: &str = "get_mempolicy mbind migrate_pages move_pages set_mempolicy set_mempolicy_home_node pidfd_getfd kcmp";

/// Reported as absent, so that libraries fall back. The flags of `clone3` are in memory, where a filter cannot see them.
const ABSENT: [&str; 4] = ["clone3", "io_uring_enter", "io_uring_register", "io_uring_setup"];

/// Allowed socket families. The others are rarely used kernel code, or reach the hypervisor.
const FAMILIES: [i32; 6] = [
    libc::AF_UNIX,
    libc::AF_INET,
    libc::AF_INET6,
    libc::AF_NETLINK,
    libc::AF_PACKET,
    libc::AF_IB,
];
/// Allowed `personality` arguments: `PER_LINUX`, `PER_LINUX32`, `UNAME26`, the last two combined, `ADDR_NO_RANDOMIZE`
/// for debuggers, and the query.
const PERSONALITIES: [u32; 6] = [0, 0x8, 0x2_0000, 0x2_0008, 0x4_0000, u32::MAX];
const NAMESPACES: i32 = libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWNS
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWUTS;

/// The calls that change an owner, with the position of the uid. The gid follows it.
const CHOWN: [(&str, u32); 4] = [("chown", 1), ("fchown", 1), ("lchown", 1), ("fchownat", 2)];

fn masked(index: u32, (mask, value): (u32, u32)) -> Value {
    json!({ "index": index, "op": "SCMP_CMP_MASKED_EQ", "value": mask, "valueTwo": value })
}

/// The masks and values of the ids that a sandbox has, and of -1, which leaves an id unchanged.
const KNOWN_IDS: [(u32, u32); 2] = [(!(IdMap::COUNT - 1), 0), (u32::MAX, u32::MAX)];

/// The masks and values of larger ids. A rule cannot compare one argument twice, so this finds a 1 beside a 0 in the
/// upper half, which both kinds of known ids lack. -2 is `nobody` on macOS and NFS.
fn large_ids() -> impl Iterator<Item = (u32, u32)> {
    let pairs = (0..16).map(|bit| (0b11_u16.rotate_left(bit), 1_u16.rotate_left(bit)));
    let upper = pairs.map(|(mask, value)| (u32::from(mask) << 16, u32::from(value) << 16));
    upper.chain([(u32::MAX, u32::MAX - 1)])
}

/// As root, `tar x`, `rsync -a` and `cp -a` restore the owners of a directory login, and fail if they cannot. The kernel
/// rejects ids that the user namespace lacks, so such a call succeeds without effect.
fn chown_rules((name, uid): (&str, u32)) -> impl Iterator<Item = Value> {
    let known = KNOWN_IDS
        .into_iter()
        .flat_map(|user| KNOWN_IDS.map(|group| (user, group)));
    let allowed = known.map(move |(user, group)| {
        json!({ "names": [name], "action": "SCMP_ACT_ALLOW", "args": [masked(uid, user), masked(uid + 1, group)] })
    });
    let large = large_ids().flat_map(move |id| [masked(uid, id), masked(uid + 1, id)]);
    allowed
        .chain(large.map(move |id| json!({ "names": [name], "action": "SCMP_ACT_ERRNO", "errnoRet": 0, "args": [id] })))
}

/// Bounds what one call allocates. A limit on the size of files would also forbid sparse ones.
fn fallocate_rules(bytes_max: u64) -> [Value; 3] {
    let length = |op: &str| json!({ "index": 3, "op": op, "value": bytes_max });
    let punch = libc::FALLOC_FL_PUNCH_HOLE.cast_unsigned();
    let large = |mode: u32| [masked(1, (punch, mode)), length("SCMP_CMP_GT")];
    [
        json!({ "names": ["fallocate"], "action": "SCMP_ACT_ALLOW", "args": [length("SCMP_CMP_LE")] }),
        json!({ "names": ["fallocate"], "action": "SCMP_ACT_ALLOW", "args": large(punch) }),
        json!({ "names": ["fallocate"], "action": "SCMP_ACT_ERRNO", "errnoRet": libc::ENOSPC, "args": large(0) }),
    ]
}

/// Without an image, the workload is not root, and its own uid is a large one.
pub(super) fn profile(has_image: bool, allocation_bytes_max: Option<u64>) -> Value {
    let groups = [
        FILES, IO, SOCKETS, MEMORY, PROCESSES, SCHEDULING, USERS, SIGNALS, IPC, SYSTEM, GPU,
    ];
    let allowed: Vec<_> = groups.into_iter().flat_map(str::split_whitespace).collect();
    let allow_if = |name: &str, mask: u32, first: u32| json!({ "names": [name], "action": "SCMP_ACT_ALLOW", "args": [masked(0, (mask, first))] });
    let mut rules = vec![
        json!({ "names": allowed, "action": "SCMP_ACT_ALLOW" }),
        json!({ "names": ABSENT, "action": "SCMP_ACT_ERRNO", "errnoRet": ENOSYS }),
        allow_if("clone", NAMESPACES.cast_unsigned(), 0),
    ];
    rules.extend(FAMILIES.map(|family| allow_if("socket", u32::MAX, family.cast_unsigned())));
    rules.extend(PERSONALITIES.map(|persona| allow_if("personality", u32::MAX, persona)));
    rules.extend(fallocate_rules(
        allocation_bytes_max.unwrap_or(i64::MAX.cast_unsigned()),
    ));
    match has_image {
        true => rules.extend(CHOWN.into_iter().flat_map(chown_rules)),
        false => rules.push(json!({ "names": CHOWN.map(|(name, _)| name), "action": "SCMP_ACT_ALLOW" })),
    }
    // Only the native architecture is listed, so calls through another ABI kill the caller. runc skips names that it does not know,
    // and reports calls that are newer than all of these as absent. Before 1.2 it does that only for listed architectures.
    let native = format!("SCMP_ARCH_{}", std::env::consts::ARCH.to_uppercase());
    json!({ "defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": EPERM, "architectures": [native], "syscalls": rules })
}
