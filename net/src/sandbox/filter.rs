//! The system calls that a sandboxed process may make.
//!
//! All others fail with `ENOSYS`. A newer C library then falls back to an older call, whereas
//! killing the process would end every connection. `clone3` relies on this, because a filter cannot
//! read its flags.

use std::collections::BTreeMap;

use libc::{c_int, c_long};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, TargetArch,
};

/// Calls that are allowed with any arguments.
const UNRESTRICTED: &[c_long] = &[
    // Open descriptors
    libc::SYS_close,
    libc::SYS_getpeername,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    libc::SYS_pipe2,
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_recvfrom,
    libc::SYS_recvmmsg,
    libc::SYS_recvmsg,
    libc::SYS_shutdown,
    libc::SYS_splice,
    libc::SYS_write,
    libc::SYS_writev,
    // Events and time
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_epoll_create1,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    libc::SYS_eventfd2,
    libc::SYS_gettimeofday,
    libc::SYS_nanosleep,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_poll,
    libc::SYS_ppoll,
    // Memory
    libc::SYS_brk,
    libc::SYS_madvise,
    libc::SYS_mremap,
    libc::SYS_munmap,
    // Threads and signal handlers
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getpid,
    libc::SYS_getrandom,
    libc::SYS_gettid,
    libc::SYS_restart_syscall,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_yield,
    libc::SYS_set_robust_list,
    libc::SYS_sigaltstack,
];

/// The options that may be set, by level. Others could redirect a socket, or load a kernel module.
const SOCKET_OPTIONS: &[(c_int, c_int)] = &[
    (libc::SOL_SOCKET, libc::SO_KEEPALIVE),
    // Resets a connection, so that a truncated response does not look complete.
    (libc::SOL_SOCKET, libc::SO_LINGER),
    (libc::SOL_SOCKET, libc::SO_RCVBUF),
    (libc::IPPROTO_TCP, libc::TCP_KEEPIDLE),
    (libc::IPPROTO_TCP, libc::TCP_NODELAY),
    (libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT),
];

/// `F_SETOWN` is missing, because it would send signals to another process.
const FILE_COMMANDS: [c_int; 6] =
    [libc::F_DUPFD_CLOEXEC, libc::F_GETFD, libc::F_SETFD, libc::F_GETFL, libc::F_SETFL, libc::F_SETPIPE_SZ];

/// `MSG_FASTOPEN` would connect a disconnected TCP socket to any address.
const DENIED_SEND_FLAGS: c_int = libc::MSG_FASTOPEN | libc::MSG_OOB;

/// The memory limit does not count these mappings.
const DENIED_MAP_FLAGS: c_int = libc::MAP_SHARED | libc::MAP_GROWSDOWN;

type Condition = Result<SeccompCondition, BackendError>;

/// Applies the filter to all threads of this process.
pub(super) fn install() -> Result<(), seccompiler::Error> {
    let mut rules: BTreeMap<c_long, Vec<SeccompRule>> =
        UNRESTRICTED.iter().map(|call| (*call, Vec::new())).collect();
    for (call, conditions) in restricted() {
        let conditions = conditions.into_iter().collect::<Result<Vec<_>, _>>()?;
        rules.entry(call).or_default().push(SeccompRule::new(conditions)?);
    }

    let denied = SeccompAction::Errno(libc::ENOSYS as u32);
    let architecture = TargetArch::try_from(std::env::consts::ARCH)?;
    let filter = SeccompFilter::new(rules, denied, SeccompAction::Allow, architecture)?;
    seccompiler::apply_filter_all_threads(&BpfProgram::try_from(filter)?)
}

/// Returns the calls that are allowed if they meet all conditions of one of their entries.
fn restricted() -> Vec<(c_long, Vec<Condition>)> {
    let mut calls = vec![
        (libc::SYS_sendto, vec![lacks(3, DENIED_SEND_FLAGS)]),
        (libc::SYS_sendmsg, vec![lacks(2, DENIED_SEND_FLAGS)]),
        (libc::SYS_sendmmsg, vec![lacks(3, DENIED_SEND_FLAGS)]),
        (libc::SYS_ioctl, vec![equals(1, libc::FIONBIO as c_int)]),
        (libc::SYS_ioctl, vec![equals(1, libc::FIONREAD as c_int)]),
        (libc::SYS_ioctl, vec![equals(1, libc::TIOCOUTQ as c_int)]),
        (
            libc::SYS_mmap,
            vec![lacks(2, libc::PROT_EXEC), has(3, libc::MAP_ANONYMOUS), lacks(3, DENIED_MAP_FLAGS)],
        ),
        (libc::SYS_mprotect, vec![lacks(2, libc::PROT_EXEC)]),
        // The kernel gives a thread no user namespace, and other namespaces need a capability.
        (libc::SYS_clone, vec![has(0, libc::CLONE_THREAD)]),
        (libc::SYS_prctl, vec![equals(0, libc::PR_SET_NAME)]),
        (libc::SYS_prlimit64, vec![equals(0, 0), is_null(2)]),
        (libc::SYS_sched_setscheduler, vec![equals(0, 0), equals(1, libc::SCHED_BATCH)]),
        // For `abort`.
        (libc::SYS_tgkill, vec![equals(0, std::process::id() as c_int)]),
    ];

    calls.extend(FILE_COMMANDS.map(|command| (libc::SYS_fcntl, vec![equals(1, command)])));
    for (level, option) in SOCKET_OPTIONS {
        calls.push((libc::SYS_setsockopt, vec![equals(1, *level), equals(2, *option)]));
    }
    calls
}

fn equals(argument: u8, value: c_int) -> Condition {
    SeccompCondition::new(argument, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, value as u64)
}

fn has(argument: u8, flags: c_int) -> Condition {
    SeccompCondition::new(
        argument,
        SeccompCmpArgLen::Dword,
        SeccompCmpOp::MaskedEq(flags as u64),
        flags as u64,
    )
}

fn lacks(argument: u8, flags: c_int) -> Condition {
    SeccompCondition::new(argument, SeccompCmpArgLen::Dword, SeccompCmpOp::MaskedEq(flags as u64), 0)
}

fn is_null(argument: u8) -> Condition {
    SeccompCondition::new(argument, SeccompCmpArgLen::Qword, SeccompCmpOp::Eq, 0)
}
