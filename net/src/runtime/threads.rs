//! Dedicated threads, separate from the actor thread, each with its own event loop.

use std::cell::Cell;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;

use crate::runtime::timer_slots::TimerSlots;

/// A thread with its own tokio runtime. Dropping the handle stops the thread and cancels its tasks.
#[derive(Debug)]
pub struct EventThread {
    runtime: Handle,
    slots: TimerSlots,
    stop: watch::Sender<bool>,
    thread: JoinHandle<()>,
}

impl EventThread {
    /// Starts a thread with the given name.
    ///
    /// # Errors
    /// Returns an error if the runtime or the thread cannot be created.
    pub fn start(name: &str) -> io::Result<Self> {
        Self::run(name.to_owned(), Builder::new_current_thread().enable_all().build()?, || ())
    }

    fn run(name: String, runtime: Runtime, prepare: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let (handle, slots) = (runtime.handle().clone(), TimerSlots::for_new_runtime());
        let (stop, mut stopped) = watch::channel(false);
        let run = move || {
            prepare();
            let _ = runtime.block_on(stopped.wait_for(|stop| *stop));
        };
        let thread = std::thread::Builder::new().name(name).spawn(run)?;
        Ok(Self { runtime: handle, slots, stop, thread })
    }

    /// Returns the handle for spawning tasks on this thread.
    #[must_use]
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Stops the thread and waits for it to exit.
    pub(crate) fn join(self) -> std::thread::Result<()> {
        drop(self.stop);
        self.thread.join()
    }
}

/// A small pool of threads that carry network traffic.
#[derive(Debug)]
pub struct Threads {
    threads: Vec<EventThread>,
    next: AtomicUsize,
}

impl Threads {
    /// Starts `count` threads, and always at least one.
    pub(crate) fn start(name: &str, count: usize) -> io::Result<Self> {
        Self::start_with(name, count, &mut Builder::new_current_thread())
    }

    /// Starts one thread that notices new packets quickly while it is busy.
    pub(crate) fn start_for_packets(name: &str) -> io::Result<Self> {
        Self::start_with(name, 1, Builder::new_current_thread().event_interval(PACKET_EVENT_INTERVAL))
    }

    fn start_with(name: &str, count: usize, builder: &mut Builder) -> io::Result<Self> {
        let start = |number| {
            let runtime = builder.enable_all().on_thread_park(gather).build()?;
            EventThread::run(format!("{name}-{number}"), runtime, use_batch_scheduling)
        };
        let threads = (0..count.max(1)).map(start).collect::<io::Result<_>>()?;
        Ok(Self { threads, next: AtomicUsize::new(0) })
    }

    /// Returns the timer slots of the only thread, or `None` if there are several threads.
    pub(crate) fn timer_slots(&self) -> Option<TimerSlots> {
        if let [thread] = &self.threads[..] { Some(thread.slots) } else { None }
    }

    /// Returns the next thread in round-robin order.
    pub(crate) fn next(&self) -> &Handle {
        &self.threads[self.next.fetch_add(1, Ordering::Relaxed) % self.threads.len()].runtime
    }

    /// Resolves when every thread has polled the tasks that were spawned so far.
    pub(crate) async fn catch_up(&self) {
        for thread in &self.threads {
            let _ = thread.runtime.spawn(async {}).await;
        }
    }

    /// Signals all threads to stop, without waiting for them.
    pub(crate) fn stop(&self) {
        for thread in &self.threads {
            thread.stop.send_replace(true);
        }
    }
}

/// The number of tasks that run between checks for I/O. With tokio's default of 61, a packet would wait
/// for milliseconds of encryption.
const PACKET_EVENT_INTERVAL: u32 = 2;
/// A thread counts as busy if it last parked less than this long ago.
const BUSY: Duration = Duration::from_millis(1);

thread_local! {
    static WAITED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Yields the CPU before a busy thread parks, so that more packets arrive and are handled in one
/// batch.
fn gather() {
    let now = Instant::now();
    if WAITED.replace(Some(now)).is_some_and(|before| now.duration_since(before) < BUSY) {
        std::thread::yield_now();
    }
}

/// Switches this thread to `SCHED_BATCH`, so that its wakeups do not preempt other threads and it
/// handles more packets per run. Its CPU share is unchanged. Waking for each packet costs a busy
/// host a third of its throughput.
fn use_batch_scheduling() {
    let none = libc::sched_param { sched_priority: 0 };
    // SAFETY: the call only reads `none`, which is a valid `sched_param`. PID 0 means the calling
    // thread.
    if unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &raw const none) } != 0 {
        let error = io::Error::last_os_error();
        tracing::debug!(%error, "failed to set SCHED_BATCH scheduling policy");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn event_thread_runs_independently_and_cancels_on_drop() {
        let thread = EventThread::start("test").unwrap();
        let (begin, started) = std::sync::mpsc::channel::<()>();
        let long = thread.runtime().spawn(async move { started.recv().unwrap() });
        // This line would never run if the blocked task shared this thread.
        begin.send(()).unwrap();
        long.await.unwrap();
        let endless = thread.runtime().spawn(std::future::pending::<()>());
        drop(thread);
        assert!(endless.await.unwrap_err().is_cancelled());
    }
}
