//! Bounded queues between threads. The receiver sleeps as soon as its queue is empty.
//!
//! A plain crossbeam receiver spins and then yields several times before it sleeps. With more runnable threads than
//! CPUs, each yield is a context switch that takes the CPU from the sender. With one client on one CPU, a put cost 26
//! context switches. Without the yields, and with fewer wake-ups, it cost 13.

use std::time::{Duration, Instant};

use crossbeam::channel::{self, TryRecvError, TrySendError};
use crossbeam::sync::{Parker, Unparker};

/// Capacity of the job queues between threads. The bytes in these queues are limited separately, by the cap on pending
/// proposals and by the driver.
pub(crate) const JOBS_MAX: usize = 256;

/// Creates a queue that holds at most `bound` items.
pub(crate) fn queue<T>(bound: usize) -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = channel::bounded(bound);
    let parker = Parker::new();
    (Sender { sender, wake: Wake(parker.unparker().clone()) }, Receiver { receiver, parker })
}

/// The sending half. Clones share the queue.
pub(crate) struct Sender<T> {
    // Fields drop in this order, so the receiver is woken only after it can see that this sender is gone.
    sender: channel::Sender<T>,
    wake: Wake,
}

/// The receiving half, owned by one thread.
pub(crate) struct Receiver<T> {
    receiver: channel::Receiver<T>,
    parker: Parker,
}

/// The other side is gone. A receiver gets this only after it has taken all items.
#[derive(Debug)]
pub(crate) struct Ended;

#[derive(Clone)]
struct Wake(Unparker);

impl Drop for Wake {
    fn drop(&mut self) {
        self.0.unpark();
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { sender: self.sender.clone(), wake: self.wake.clone() }
    }
}

impl<T> Sender<T> {
    /// Sends an item, blocking while the queue is full. Fails if the receiver is gone.
    pub(crate) fn send(&self, item: T) -> Result<(), Ended> {
        self.sender.send(item).map_err(|_| Ended)?;
        self.wake.0.unpark();
        Ok(())
    }

    /// The number of queued items.
    pub(crate) fn len(&self) -> usize {
        self.sender.len()
    }

    /// Sends an item without blocking.
    pub(crate) fn try_send(&self, item: T) -> Result<(), TrySendError<T>> {
        self.sender.try_send(item)?;
        self.wake.0.unpark();
        Ok(())
    }
}

impl<T> Receiver<T> {
    /// Takes the oldest item, blocking until there is one.
    pub(crate) fn recv(&self) -> Result<T, Ended> {
        loop {
            match self.receiver.try_recv() {
                Ok(item) => return Ok(item),
                Err(TryRecvError::Disconnected) => return Err(Ended),
                // If an item was sent since the check, the sender left a wake token, so `park` returns immediately.
                Err(TryRecvError::Empty) => self.parker.park(),
            }
        }
    }

    /// Waits until there is an item, but at most for `time`. Returns whether the queue is still empty.
    pub(crate) fn stays_empty(&self, time: Duration) -> bool {
        let end = Instant::now() + time;
        // The wake token may be that of an item that was taken already.
        while self.receiver.is_empty() && Instant::now() < end {
            self.parker.park_deadline(end);
        }
        self.receiver.is_empty()
    }

    /// Takes the oldest item, if there is one.
    pub(crate) fn try_recv(&self) -> Result<T, TryRecvError> {
        self.receiver.try_recv()
    }

    /// The number of queued items.
    pub(crate) fn len(&self) -> usize {
        self.receiver.len()
    }

    /// Takes the queued items without blocking.
    pub(crate) fn try_iter(&self) -> impl Iterator<Item = T> {
        self.receiver.try_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sleeping_receiver_wakes_on_send_and_on_disconnect() {
        let (sender, receiver) = queue(2);
        let taker = std::thread::spawn(move || {
            let mut taken = Vec::new();
            while let Ok(item) = receiver.recv() {
                taken.push(item);
            }
            taken
        });
        let other = sender.clone();
        for item in 0..100 {
            if item % 10 == 0 {
                std::thread::sleep(Duration::from_millis(1));
            }
            assert!(if item % 2 == 0 { sender.send(item) } else { other.send(item) }.is_ok(), "somebody receives");
        }
        drop(sender);
        std::thread::sleep(Duration::from_millis(5));
        drop(other);
        assert_eq!(taker.join().expect("ends"), (0..100).collect::<Vec<_>>());
    }

    #[test]
    fn only_a_new_item_ends_the_wait_for_an_empty_queue_early() {
        let (sender, receiver) = queue(1);
        assert!(sender.send(1).is_ok());
        assert!(!receiver.stays_empty(Duration::from_secs(3600)));
        assert_eq!(receiver.try_recv(), Ok(1));
        let (began, time) = (Instant::now(), Duration::from_millis(5));
        assert!(receiver.stays_empty(time));
        assert!(began.elapsed() >= time);
    }

    #[test]
    fn sending_fails_when_the_queue_is_full_or_has_no_receiver() {
        let (sender, receiver) = queue(1);
        assert!(sender.try_send(1).is_ok());
        assert!(matches!(sender.try_send(2), Err(TrySendError::Full(2))));
        drop(receiver);
        assert!(matches!(sender.try_send(3), Err(TrySendError::Disconnected(3))));
        assert!(sender.send(4).is_err());
    }
}
