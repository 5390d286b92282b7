//! Groups of async tasks that can be paused and aborted together. Each node has its own group, so
//! that it can be stopped without affecting other nodes in the same process.

use parking_lot::Mutex;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime};
use tokio::task::{AbortHandle, JoinHandle};

use crate::runtime::threads::Threads;
use crate::runtime::timer_slots::TimerSlots;

const PRUNE_AT: usize = 64;

#[derive(Debug, Default)]
struct ScopeState {
    handles: Vec<AbortHandle>,
    children: Vec<Weak<Mutex<ScopeState>>>,
    prune_at: usize,
    ended: bool,
}

impl ScopeState {
    fn prune(&mut self) {
        if self.handles.len() + self.children.len() >= self.prune_at.max(PRUNE_AT) {
            self.handles.retain(|handle| !handle.is_finished());
            self.children.retain(|child| child.strong_count() > 0);
            self.prune_at = (self.handles.len() + self.children.len()) * 2;
        }
    }
}

/// Pause switch shared by the tasks of a scope and its children.
#[derive(Debug, Default)]
struct Gate {
    is_paused: AtomicBool,
    waiting: Mutex<Vec<Waker>>,
}

impl Gate {
    /// Returns whether the gate is shut. If so, registers `task` to be woken when it opens.
    fn holds(&self, task: &Waker) -> bool {
        if !self.is_paused.load(Ordering::Acquire) {
            return false;
        }
        let mut waiting = self.waiting.lock();
        // Check again under the lock, because the gate may have just opened and woken its waiters.
        let is_paused = self.is_paused.load(Ordering::Acquire);
        if is_paused && !waiting.iter().any(|known| known.will_wake(task)) {
            waiting.push(task.clone());
        }
        is_paused
    }

    fn set(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Release);
        if !is_paused {
            let waiting = std::mem::take(&mut *self.waiting.lock());
            waiting.into_iter().for_each(Waker::wake);
        }
    }
}

/// A group of async tasks. Cheap to clone. Aborting it cancels its tasks and those of its children,
/// and prevents new ones from starting.
#[derive(Debug, Clone, Default)]
pub struct Scope {
    inner: Arc<Mutex<ScopeState>>,
    gate: Arc<Gate>,
}

impl Scope {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Spawns a task in this scope. Returns `None` if the scope was aborted.
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Option<JoinHandle<T>> {
        let mut inner = self.lock();
        if inner.ended {
            return None;
        }
        inner.prune();
        let handle = tokio::spawn(self.gated(task));
        inner.handles.push(handle.abort_handle());
        Some(handle)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, ScopeState> {
        self.inner.lock()
    }

    /// Wraps a future so that it is not polled while the scope is paused, regardless of where it
    /// runs.
    pub fn gated<T, F: Future<Output = T>>(&self, task: F) -> impl Future<Output = T> + use<T, F> {
        let gate = Arc::clone(&self.gate);
        async move {
            let mut task = pin!(task);
            std::future::poll_fn(
                |cx| {
                    if gate.holds(cx.waker()) { Poll::Pending } else { task.as_mut().poll(cx) }
                },
            )
            .await
        }
    }

    /// Pauses or resumes all tasks in the scope, to simulate CPU starvation.
    pub fn hold(&self, held: bool) {
        self.gate.set(held);
    }

    /// Creates a child scope, which is aborted with this one and can also be aborted on its own.
    #[must_use]
    pub fn child(&self) -> Self {
        let child = Self { inner: Arc::default(), gate: Arc::clone(&self.gate) };
        let mut inner = self.lock();
        if inner.ended {
            child.abort();
        } else {
            inner.prune();
            inner.children.push(Arc::downgrade(&child.inner));
        }
        child
    }

    /// Aborts all tasks in this scope and its children.
    pub fn abort(&self) {
        let mut inner = self.lock();
        inner.ended = true;
        for handle in inner.handles.drain(..) {
            handle.abort();
        }
        let children = std::mem::take(&mut inner.children);
        drop(inner);
        for child in children.iter().filter_map(Weak::upgrade) {
            Self { inner: child, gate: Arc::clone(&self.gate) }.abort();
        }
    }

    /// Returns whether the scope was aborted.
    #[must_use]
    pub fn ended(&self) -> bool {
        self.lock().ended
    }

    /// Returns the number of unfinished tasks, including those of child scopes.
    #[must_use]
    pub fn running(&self) -> usize {
        let inner = self.lock();
        let own = inner.handles.iter().filter(|handle| !handle.is_finished()).count();
        let children: Vec<_> = inner.children.iter().filter_map(Weak::upgrade).collect();
        drop(inner);
        let of = |child| Self { inner: child, gate: Arc::clone(&self.gate) }.running();
        own + children.into_iter().map(of).sum::<usize>()
    }
}

/// A quinn runtime that spawns its tasks in a [`Scope`] and uses tokio's clock, which may be
/// virtual.
#[derive(Debug)]
pub(crate) struct ScopedRuntime {
    pub(crate) scope: Scope,
    /// Thread that runs the tasks. If `None`, they run on the spawning thread's runtime.
    pub(crate) thread: Option<Threads>,
}

/// A QUIC connection timer that aligns long delays with timer slots.
#[derive(Debug)]
struct Timer {
    sleep: Pin<Box<tokio::time::Sleep>>,
    slots: Option<TimerSlots>,
}

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        match self.slots.and_then(|slots| slots.not_before(at.into())) {
            // A long delay means that no packet is in flight. Replace the timer instead of
            // resetting it, because after a reset tokio would still wake up at the old deadline.
            Some(late) => self.sleep.set(tokio::time::sleep_until(late)),
            None => self.sleep.as_mut().reset(at.into()),
        }
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.sleep.as_mut(), cx)
    }
}

impl Runtime for ScopedRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let slots = self.thread.as_ref().and_then(Threads::timer_slots);
        Box::pin(Timer { sleep: Box::pin(tokio::time::sleep_until(at.into())), slots })
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let _on = self.thread.as_ref().map(|thread| thread.next().enter());
        self.scope.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        quinn::TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn aborted_scope_cancels_tasks_and_rejects_new_ones() {
        let scope = Scope::new();
        scope.spawn(std::future::pending::<()>());
        assert_eq!(scope.running(), 1);
        scope.abort();
        scope.spawn(std::future::pending::<()>());
        tokio::task::yield_now().await;
        assert_eq!(scope.running(), 0);
    }

    #[tokio::test]
    async fn abort_propagates_to_children_but_not_to_parent() {
        let parent = Scope::new();
        let (one, two) = (parent.child(), parent.child());
        for scope in [&parent, &one, &two] {
            scope.spawn(std::future::pending::<()>());
        }
        one.abort();
        tokio::task::yield_now().await;
        assert_eq!((parent.running(), one.running(), two.running()), (2, 0, 1));
        parent.abort();
        let late = parent.child();
        late.spawn(std::future::pending::<()>());
        tokio::task::yield_now().await;
        assert_eq!((parent.running(), two.running(), late.running()), (0, 0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn paused_scope_delays_tasks_until_resumed() {
        let scope = Scope::new();
        let started_at = tokio::time::Instant::now();
        let child = scope.child();
        let work = child.spawn(async move {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            started_at.elapsed().as_secs()
        });
        tokio::task::yield_now().await;
        scope.hold(true);
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        assert_eq!(scope.running(), 1);
        scope.hold(false);
        assert_eq!(work.unwrap().await.unwrap(), 5);
    }
}
