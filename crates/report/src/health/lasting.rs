//! Tells trouble that lasts from trouble that comes and goes.

use std::time::{Duration, Instant};

/// A flag that follows its input only once that has stayed the same for a while.
pub struct Lasting {
    begins_after: Duration,
    ends_after: Duration,
    is_raised: bool,
    /// Since when the input has differed from the flag.
    differs_since: Option<Instant>,
}

impl Lasting {
    /// Returns a lowered flag. Trouble raises it after `begins_after`, and calm lowers it after `ends_after`.
    pub fn new(begins_after: Duration, ends_after: Duration) -> Self {
        Self { begins_after, ends_after, is_raised: false, differs_since: None }
    }

    /// Notes whether there is trouble now, and returns the flag.
    pub fn update(&mut self, is_bad: bool, now: Instant) -> bool {
        let patience = if is_bad { self.begins_after } else { self.ends_after };
        if is_bad == self.is_raised || now - *self.differs_since.get_or_insert(now) >= patience {
            self.is_raised = is_bad;
            self.differs_since = None;
        }
        self.is_raised
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_change_in_either_direction_is_ignored() {
        let mut lasting = Lasting::new(Duration::from_secs(3), Duration::from_secs(1));
        let start = Instant::now();
        let flag = |(second, input)| lasting.update(input == 'x', start + Duration::from_secs(second));
        let flags: String = (0..).zip("xxx.xxxx.x..x".chars()).map(flag).map(|it| if it { 'x' } else { '.' }).collect();
        assert_eq!(flags, ".......xxxx..");
    }
}
