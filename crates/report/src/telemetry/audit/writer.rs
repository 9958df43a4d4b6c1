//! The thread that writes the audit log. After an error, it copies new lines to the ordinary log, keeps them, and
//! retries.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use metrics::{counter, gauge};
use serde_json::json;
use tailwater_config::audit::AuditConfig;
use tailwater_config::log::rotation::{Rotated, open_log};
use tailwater_service::server::tenants::AUDIT_LOG_TARGET;

use super::{AuditLog, QUEUE_BYTES_MAX, STDOUT};
use crate::health::{Condition, Health, Specifics};

/// Lines that the audit log lacks, because too many were waiting.
pub(super) const LOST: &str = "tailwater_audit_lost_lines_total";
/// Reads and failed calls that weren't logged, because their share of the log was used up.
pub(super) const OMITTED: &str = "tailwater_audit_omitted_lines_total";
/// 1 while the audit log can't be written, and 0 otherwise.
const FAILING: &str = "tailwater_audit_failing";
/// The interval between syncs, and between retries after an error.
const INTERVAL: Duration = Duration::from_secs(1);
/// After a write, new lines are batched for this long.
const PAUSE: Duration = Duration::from_millis(5);
/// Maximum time to spend flushing the remaining lines before the process exits.
const STOP_MAX: Duration = Duration::from_secs(3);

/// Tells when the thread has ended.
pub(super) type Thread = mpsc::Receiver<()>;

#[derive(Default)]
struct Writer {
    /// `None` when writing to the ordinary log.
    path: Option<String>,
    /// `None` unless `path` names a file.
    file: Option<Arc<Rotated>>,
    /// A second handle to the file, which holds a lock so that no other node uses it.
    locked: Option<File>,
    unwritten: Vec<u8>,
    /// The time of the oldest unsynced write.
    unsynced: Option<Instant>,
}

impl AuditLog {
    /// Opens the file and starts the thread, unless it runs already or nothing is audited.
    ///
    /// # Errors
    /// Fails if the file can't be opened.
    pub fn start(self: &Arc<Self>, health: &Health) -> anyhow::Result<()> {
        let mut thread = self.thread.lock();
        if thread.is_some() || !self.is_on() {
            return Ok(());
        }
        let mut writer = Writer::default();
        if let Some(config) = &self.config {
            writer = Writer::open(config).with_context(|| format!("--audit-log={}", config.path))?;
            if config.rotation.keeps_all() && !STDOUT.contains(&&*config.path) {
                tracing::warn!(
                    "old audit files are never deleted: add \"maxbackups\" or \"maxage\" to \
                     --audit-rotation-config-json, or delete them yourself"
                );
            }
            let level = config.policy.level().as_str_name().to_lowercase();
            self.push(&json!({ "method": "Audit/Start", "level": level }).to_string(), true);
        }
        let (log, health) = (self.clone(), health.clone());
        let (ended, end) = mpsc::sync_channel(0);
        std::thread::Builder::new().name("audit".into()).spawn(move || {
            while writer.step(&log, &health) {}
            drop(ended);
        })?;
        *thread = Some(end);
        Ok(())
    }

    /// Writes the remaining lines.
    pub fn stop(&self) {
        let Some(end) = self.thread.lock().take() else { return };
        self.report_omitted(true);
        if self.config.is_some() {
            self.push(r#"{"method":"Audit/Stop"}"#, true);
        }
        self.queue.lock().is_stopping = true;
        self.changed.notify_one();
        if end.recv_timeout(STOP_MAX) == Err(mpsc::RecvTimeoutError::Timeout) {
            tracing::error!("the last lines of the audit log were lost at shutdown");
        }
    }
}

impl Writer {
    fn open(config: &AuditConfig) -> anyhow::Result<Self> {
        let mut writer = Self { path: Some(config.path.clone()), ..Self::default() };
        if STDOUT.contains(&&*config.path) {
            return Ok(writer);
        }
        // Accept only a regular file, because rotation would rename a symlink or a device.
        let is_other = fs::symlink_metadata(&config.path).is_ok_and(|found| !found.is_file());
        ensure!(!is_other, "this is not a regular file; specify a regular file, or \"stdout\"");
        ensure!(
            writer.lock(&config.path)?,
            "another node is already writing to this file; specify a separate file for each node"
        );
        writer.file = Some(Rotated::open(config.path.as_ref(), config.rotation.clone())?);
        // A crash may have left a partial line.
        let file = File::open(&config.path)?;
        let mut last = *b"\n";
        file.read_at(&mut last, file.metadata()?.len().saturating_sub(1))?;
        writer.unwritten.extend((last != *b"\n").then_some(b'\n'));
        Ok(writer)
    }

    /// Locks the file currently at this path. Returns `false` if another process has locked it.
    fn lock(&mut self, path: &str) -> io::Result<bool> {
        if let Some(locked) = &self.locked
            && locked.metadata()?.ino() == fs::metadata(path)?.ino()
        {
            return Ok(true);
        }
        let file = open_log(path.as_ref())?;
        // Ignore other errors, because some file systems don't support locks.
        let is_free = !matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        self.locked = is_free.then_some(file);
        Ok(is_free)
    }

    /// Returns whether to continue.
    fn step(&mut self, log: &AuditLog, health: &Health) -> bool {
        log.report_omitted(false);
        let mut queue = log.queue.lock();
        if self.unwritten.is_empty() && queue.lines.is_empty() && !queue.is_stopping {
            log.changed.wait_until(&mut queue, self.unsynced.unwrap_or_else(Instant::now) + INTERVAL);
        }
        let new = std::mem::take(&mut queue.lines);
        let has_room = self.unwritten.len() < QUEUE_BYTES_MAX;
        if !has_room {
            queue.lost += String::from_utf8_lossy(&new).lines().count() as u64;
        }
        let (is_last, lost) = (queue.is_stopping, queue.lost);
        drop(queue);
        if has_room {
            self.unwritten.extend_from_slice(&new);
        }
        let path = self.path.clone().unwrap_or_default();
        let error = self.write(is_last).err().map(|error| format!("{path}: {error}"));
        let is_failing = error.is_some();
        if is_failing || !has_room {
            write_to_ordinary_log(&new);
        }
        if self.file.is_some() && !is_failing {
            // The file may have been replaced. Keep writing even if it can't be locked.
            self.lock(&path).ok();
        }
        if !is_failing {
            // Frees the memory of a backlog.
            self.unwritten = Vec::new();
        }
        let was_failing = std::mem::replace(&mut log.queue.lock().is_failing, is_failing);
        if was_failing && !is_failing {
            tracing::info!(lost, "writing the audit log has resumed");
        }
        let explained =
            |error| Specifics::default().detail(format!("{error}. The node resumes once it can write there"));
        health.report(Condition::AuditFails, error.map(explained));
        gauge!(FAILING).set(u8::from(is_failing));
        counter!(LOST).absolute(lost);
        counter!(OMITTED).increment(0);
        std::thread::sleep(if is_failing && !is_last { INTERVAL } else { PAUSE });
        !is_last
    }

    fn write(&mut self, is_last: bool) -> io::Result<()> {
        if self.path.is_none() {
            write_to_ordinary_log(&std::mem::take(&mut self.unwritten));
            return Ok(());
        }
        let Some(file) = &self.file else {
            return io::stdout().write_all(&self.unwritten).map(|()| self.unwritten.clear());
        };
        file.follow_path()?;
        while !self.unwritten.is_empty() {
            self.unwritten.drain(..file.write_some(&self.unwritten)?);
            self.unsynced.get_or_insert_with(Instant::now);
        }
        if self.unsynced.is_some_and(|since| is_last || since.elapsed() >= INTERVAL) {
            file.sync()?;
            self.unsynced = None;
        }
        Ok(())
    }
}

fn write_to_ordinary_log(lines: &[u8]) {
    for line in String::from_utf8_lossy(lines).lines() {
        tracing::info!(target: AUDIT_LOG_TARGET, fields = line, "audit");
    }
}
