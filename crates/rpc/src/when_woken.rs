//! Skips the polls of something that rarely has news, in a task that often wakes for other reasons.
//!
//! A connection's task wakes for each event that it delivers. With thousands of connections, each lock and waker that
//! a poll touches is a cache miss, so checking for a new request or a shutdown costs a good part of a delivery.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Remembers whether something that returned `Pending` has woken its task since.
#[derive(Default)]
pub(crate) struct WhenWoken {
    signal: Option<Arc<Signal>>,
}

struct Signal {
    is_due: AtomicBool,
    task: Waker,
}

impl WhenWoken {
    /// Calls `poll`, unless it has returned `Pending` and hasn't woken this task since. It must always poll the same
    /// thing.
    pub(crate) fn poll<T>(&mut self, cx: &Context<'_>, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        self.signal.take_if(|signal| !signal.task.will_wake(cx.waker()));
        let new = || Arc::new(Signal { is_due: AtomicBool::new(true), task: cx.waker().clone() });
        let signal = self.signal.get_or_insert_with(new);
        if !signal.is_due.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        let polled = poll(&mut Context::from_waker(&Waker::from(Arc::clone(signal))));
        if polled.is_ready() {
            signal.is_due.store(true, Ordering::Release);
        }
        polled
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_due.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

/// Returns a future that polls `future` only after that has woken its task.
pub fn when_woken<F: Future>(mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
    let mut woken = WhenWoken::default();
    poll_fn(move |cx| woken.poll(cx, |cx| future.as_mut().poll(cx)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_task() -> (Arc<Signal>, Waker) {
        let signal = Arc::new(Signal { is_due: AtomicBool::new(false), task: Waker::noop().clone() });
        (Arc::clone(&signal), Waker::from(signal))
    }

    /// Returns the waker that the inner poll was given, or `None` if that was skipped.
    fn poll_with(woken: &mut WhenWoken, task: &Waker, result: Poll<()>) -> Option<Waker> {
        let mut given = None;
        let polled = woken.poll(&Context::from_waker(task), |cx| {
            given = Some(cx.waker().clone());
            result
        });
        assert_eq!(polled, if given.is_some() { result } else { Poll::Pending });
        given
    }

    #[test]
    fn a_poll_is_skipped_until_its_own_waker_is_called() {
        let (mut woken, (signal, task)) = (WhenWoken::default(), new_task());
        let waker = poll_with(&mut woken, &task, Poll::Pending).expect("the first poll is made");
        assert!(poll_with(&mut woken, &task, Poll::Pending).is_none());
        waker.wake();
        assert!(signal.is_due.load(Ordering::Acquire), "the task is woken too");
        assert!(poll_with(&mut woken, &task, Poll::Ready(())).is_some());
        assert!(poll_with(&mut woken, &task, Poll::Pending).is_some(), "more may be ready");
        assert!(poll_with(&mut woken, &task, Poll::Pending).is_none());
    }

    #[test]
    fn another_task_polls_again_and_gets_the_wakeup() {
        let (mut woken, (first, first_task), (second, second_task)) = (WhenWoken::default(), new_task(), new_task());
        poll_with(&mut woken, &first_task, Poll::Pending);
        poll_with(&mut woken, &second_task, Poll::Pending).expect("the poll is made").wake();
        assert_eq!([first, second].map(|task| task.is_due.load(Ordering::Acquire)), [false, true]);
    }
}
