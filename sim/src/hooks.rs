//! Makes randomness and time deterministic by overriding libc's `getrandom`, `syscall` and
//! `clock_gettime`, which ring, chitchat, rand and the standard library use.
//!
//! Only threads started by [`pinned`] are affected. The overrides are safe to call at any time,
//! even before `main`.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use shoal_actors::clock::Clock;
use shoal_model::Timestamp;

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
    static INSIDE: Cell<bool> = const { Cell::new(false) };
    static STARTED_AT: Cell<Option<tokio::time::Instant>> = const { Cell::new(None) };
}

/// Initial value of the simulated monotonic clock, in seconds.
const MONOTONIC_START_S: i64 = 1_000;
const WALL_START_S: i64 = 1_800_000_000;

fn splitmix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Overrides libc's `getrandom` with a seeded generator on pinned threads.
///
/// # Safety
/// `buf` must be valid for writes of `len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buf: *mut u8, len: usize, flags: u32) -> isize {
    let Ok(Some(mut state)) = SEED.try_with(Cell::get) else {
        // SAFETY: forwards the caller's arguments to the real system call.
        return unsafe { raw(libc::SYS_getrandom, buf as i64, len as i64, i64::from(flags), 0, 0, 0) }
            as isize;
    };
    // SAFETY: the caller guarantees that `buf` is valid for `len` bytes.
    let out = unsafe { std::slice::from_raw_parts_mut(buf, len) };
    for chunk in out.chunks_mut(8) {
        chunk.copy_from_slice(&splitmix(&mut state).to_le_bytes()[..chunk.len()]);
    }
    SEED.with(|seed| seed.set(Some(state)));
    len as isize
}

/// Overrides libc's `syscall` to intercept `getrandom`. The libc function is variadic, but on
/// x86-64 a definition with six fixed arguments has the same calling convention.
///
/// # Safety
/// The arguments must be valid for system call `n`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn syscall(n: i64, a: i64, b: i64, c: i64, d: i64, e: i64, f: i64) -> i64 {
    if n == libc::SYS_getrandom && b > 0 && SEED.try_with(|seed| seed.get().is_some()).unwrap_or(false) {
        // SAFETY: `n` selects getrandom, so the caller guarantees valid arguments for getrandom.
        return unsafe { getrandom(a as *mut u8, b as usize, c as u32) } as i64;
    }
    // SAFETY: forwards the caller's arguments unchanged.
    unsafe { raw(n, a, b, c, d, e, f) }
}

unsafe fn raw(n: i64, a: i64, b: i64, c: i64, d: i64, e: i64, f: i64) -> i64 {
    let mut result: i64;
    // SAFETY: follows the x86-64 system call convention. The caller guarantees valid arguments.
    unsafe {
        std::arch::asm!("syscall", inlateout("rax") n => result, in("rdi") a, in("rsi") b, in("rdx") c,
            in("r10") d, in("r8") e, in("r9") f, lateout("rcx") _, lateout("r11") _, options(nostack));
    }
    if (-4095..0).contains(&result) {
        // SAFETY: `__errno_location` returns a valid pointer to this thread's errno.
        unsafe { *libc::__errno_location() = -result as i32 };
        result = -1;
    }
    result
}

/// Overrides libc's `clock_gettime` with virtual time on pinned threads.
///
/// # Safety
/// `ts` must be valid for writes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, ts: *mut libc::timespec) -> i32 {
    let wanted = clock == libc::CLOCK_MONOTONIC || clock == libc::CLOCK_REALTIME;
    let pinned = SEED.try_with(|seed| seed.get().is_some()).unwrap_or(false);
    if !(wanted && pinned) {
        // SAFETY: forwards the caller's arguments to the real system call.
        return unsafe { raw(libc::SYS_clock_gettime, i64::from(clock), ts as i64, 0, 0, 0, 0) } as i32;
    }
    // Guard against recursion, because tokio's paused clock may itself call `clock_gettime`.
    let elapsed = if INSIDE.with(|inside| inside.replace(true)) {
        Duration::ZERO
    } else {
        let now = STARTED_AT
            .with(Cell::get)
            .map(|started_at| tokio::time::Instant::now().saturating_duration_since(started_at));
        INSIDE.with(|inside| inside.set(false));
        now.unwrap_or_default()
    };
    let base = if clock == libc::CLOCK_REALTIME { WALL_START_S } else { MONOTONIC_START_S };
    // SAFETY: the caller guarantees that `ts` is valid.
    unsafe {
        (*ts).tv_sec = base + elapsed.as_secs() as i64;
        (*ts).tv_nsec = i64::from(elapsed.subsec_nanos());
    }
    0
}

/// Returns the virtual wall-clock time in milliseconds since the Unix epoch.
#[must_use]
pub fn wall_ms() -> u64 {
    let elapsed = STARTED_AT.with(Cell::get).map_or(Duration::ZERO, |started_at| started_at.elapsed());
    (WALL_START_S as u64) * 1000 + elapsed.as_millis() as u64
}

/// Returns a clock that reads the virtual wall-clock time.
#[must_use]
pub fn clock() -> Clock {
    Arc::new(|| Timestamp(wall_ms()))
}

/// Returns the real monotonic time, even on a pinned thread.
#[must_use]
pub fn real_elapsed() -> Duration {
    let mut ts = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `ts` is a valid local.
    unsafe { raw(libc::SYS_clock_gettime, i64::from(libc::CLOCK_MONOTONIC), &raw mut ts as i64, 0, 0, 0, 0) };
    Duration::new(ts.tv_sec as u64, ts.tv_nsec as u32)
}

/// Starts virtual time. Call this once the paused runtime is running.
pub fn start_clock() {
    INSIDE.with(|inside| inside.set(true));
    let now = tokio::time::Instant::now();
    INSIDE.with(|inside| inside.set(false));
    STARTED_AT.with(|started_at| started_at.set(Some(now)));
}

/// Runs `work` to completion on a new runtime with virtual time.
pub fn in_virtual_time<T>(work: impl Future<Output = T>) -> T {
    let system = actix_rt::System::with_tokio_rt(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        #[allow(
            clippy::expect_used,
            reason = "actix cannot propagate this error, and the simulation needs a runtime"
        )]
        runtime.expect("building the single-threaded runtime should succeed")
    });
    system.block_on(async {
        start_clock();
        work.await
    })
}

/// Runs `work` on a new thread with seeded randomness and virtual clocks. Hash keys and
/// thread-local RNGs are seeded only once per thread, so a reused thread would keep its earlier
/// random state.
pub fn pinned<T: Send + 'static>(
    seed: u64,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::thread::Result<T> {
    let body = move || {
        SEED.with(|cell| cell.set(Some(seed)));
        let result = work();
        SEED.with(|cell| cell.set(None));
        result
    };
    match std::thread::Builder::new().name(format!("seed-{seed}")).stack_size(64 << 20).spawn(body) {
        Ok(handle) => handle.join(),
        Err(error) => Err(Box::new(error)),
    }
}
