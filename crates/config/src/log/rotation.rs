//! Size-based log rotation for `--enable-log-rotation`.
//!
//! Settings and file names match etcd's: `etcd.log` becomes `etcd-2016-11-04T18-30-00.000.log`. The names sort by time.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flate2::Compression;
use flate2::write::GzEncoder;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use serde_json::{Map, Value};
use time::OffsetDateTime;

/// Default maximum file size in megabytes.
const MEGABYTES: u64 = 100;
const COMPRESSED: &str = ".gz";
/// Pattern of the timestamp in file names. A zero matches any digit.
const FORM: &str = "0000-00-00T00-00-00.000";

/// The settings from `--log-rotation-config-json`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub struct Settings {
    /// Maximum file size in megabytes. 0 means the default.
    maxsize: u64,
    /// Number of days to keep rotated files. 0 means forever.
    maxage: u32,
    /// Number of rotated files to keep. 0 means all.
    maxbackups: usize,
    compress: bool,
}

impl Settings {
    /// Parses the settings. Keys are case-insensitive, as in Go.
    ///
    /// # Errors
    /// Fails if the JSON is malformed or contains an invalid value.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let named: Map<String, Value> =
            serde_json::from_str(text).map_err(|error| format!("improperly formatted log rotation config: {error}"))?;
        let named = named.into_iter().map(|(name, value)| (name.to_lowercase(), value)).collect();
        serde_json::from_value(Value::Object(named)).map_err(|error| format!("invalid log rotation config: {error}"))
    }

    /// Like [`Settings::parse`], but rejects unknown keys, which etcd ignores.
    pub(crate) fn parse_strictly(text: &str) -> Result<Self, String> {
        let known = ["maxsize", "maxage", "maxbackups", "compress", "localtime"];
        let named: Map<String, Value> = serde_json::from_str(text).unwrap_or_default();
        match named.keys().find(|name| !known.contains(&&*name.to_lowercase())) {
            Some(name) => Err(format!("{name:?} is not one of {}", known.join(", "))),
            None => Self::parse(text),
        }
    }

    /// Whether old files are kept forever.
    pub fn keeps_all(&self) -> bool {
        self.maxbackups == 0 && self.maxage == 0
    }

    /// The maximum total size of the old files, or `None` if their number is unlimited.
    pub fn kept_bytes(&self) -> Option<u64> {
        (self.maxbackups > 0).then(|| self.bytes_max().saturating_mul(self.maxbackups as u64))
    }

    fn bytes_max(&self) -> u64 {
        (if self.maxsize == 0 { MEGABYTES } else { self.maxsize }).saturating_mul(1 << 20)
    }
}

/// A log file that rotates when it is full.
#[derive(Debug)]
pub struct Rotated {
    path: PathBuf,
    settings: Settings,
    current: Mutex<Current>,
}

#[derive(Debug)]
struct Current {
    file: File,
    bytes: u64,
}

impl Rotated {
    /// Opens the log file, appending to it if it exists.
    pub fn open(path: &Path, settings: Settings) -> io::Result<Arc<Self>> {
        let file = open_log(path)?;
        let bytes = file.metadata()?.len();
        let rotated = Arc::new(Self { path: path.to_owned(), settings, current: Mutex::new(Current { file, bytes }) });
        rotated.tidy();
        Ok(rotated)
    }

    /// Writes a line. Rotates first if the line would exceed the size limit.
    pub fn write(self: &Arc<Self>, line: &[u8]) -> io::Result<()> {
        let mut current = self.with_room_for(line.len());
        current.bytes += line.len() as u64;
        current.file.write_all(line)
    }

    /// Like [`Rotated::write`], but returns how much was written, so that the caller can resume after an error.
    pub fn write_some(self: &Arc<Self>, lines: &[u8]) -> io::Result<usize> {
        let mut current = self.with_room_for(lines.len());
        current.file.write(lines).inspect(|written| current.bytes += *written as u64)
    }

    /// Makes all lines written so far durable.
    pub fn sync(&self) -> io::Result<()> {
        self.current.lock().file.sync_data()
    }

    /// Reopens the path if another program has moved or deleted the file.
    pub fn follow_path(&self) -> io::Result<()> {
        let mut current = self.current.lock();
        if fs::metadata(&self.path).ok().map(|named| named.ino()) != Some(current.file.metadata()?.ino()) {
            current.file = open_log(&self.path)?;
        }
        current.bytes = current.file.metadata()?.len();
        Ok(())
    }

    fn with_room_for(self: &Arc<Self>, bytes: usize) -> MutexGuard<'_, Current> {
        let mut current = self.current.lock();
        if current.bytes > 0 && current.bytes + bytes as u64 > self.settings.bytes_max() {
            // If rotation fails, keep appending. An oversized file is better than lost lines.
            match self.renew(OffsetDateTime::now_utc()) {
                Ok(file) => {
                    *current = Current { file, bytes: 0 };
                    self.tidy();
                }
                Err(_) => current.bytes = 0,
            }
        }
        current
    }

    /// Renames the current file and creates a new one with the same permissions.
    fn renew(&self, now: OffsetDateTime) -> io::Result<File> {
        let mode = fs::metadata(&self.path)?.permissions().mode();
        let (stem, end) = self.name();
        fs::rename(&self.path, self.path.with_file_name(format!("{stem}{}{end}", stamp(now))))?;
        let file = open_log(&self.path)?;
        file.set_permissions(without_world_write(mode))?;
        Ok(file)
    }

    /// Removes and compresses old files on a separate thread, because this may take seconds.
    fn tidy(self: &Arc<Self>) {
        let Settings { maxage, maxbackups, compress, .. } = self.settings;
        if maxage == 0 && maxbackups == 0 && !compress {
            return;
        }
        let this = self.clone();
        let tidy = move || drop(this.tidy_at(OffsetDateTime::now_utc()));
        // If the thread can't start, the files are cleaned up on the next rotation.
        std::thread::Builder::new().name("log-rotation".into()).spawn(tidy).ok();
    }

    fn tidy_at(&self, now: OffsetDateTime) -> io::Result<()> {
        let mut old = self.old_files()?;
        old.sort_by(|one, other| other.cmp(one));
        let days = time::Duration::days(self.settings.maxage.into());
        // If the date underflows, no file is too old.
        let oldest = now.checked_sub(days).map(stamp).unwrap_or_default();
        for (at, (time, path)) in old.into_iter().enumerate() {
            let is_beyond = self.settings.maxbackups > 0 && at >= self.settings.maxbackups;
            if is_beyond || self.settings.maxage > 0 && time < oldest {
                fs::remove_file(path)?;
            } else if self.settings.compress && path.extension().is_none_or(|end| end != &COMPRESSED[1..]) {
                compress(&path)?;
            }
        }
        Ok(())
    }

    /// Lists the rotated files with the timestamps from their names.
    fn old_files(&self) -> io::Result<Vec<(String, PathBuf)>> {
        let (stem, end) = self.name();
        let directory = self.path.parent().filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let mut found = Vec::new();
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let name = name.strip_suffix(COMPRESSED).unwrap_or(&name);
            let time = name.strip_prefix(&stem).and_then(|name| name.strip_suffix(&end));
            if let Some(time) = time.filter(|time| is_stamp(time)) {
                found.push((time.to_owned(), path.clone()));
            }
        }
        Ok(found)
    }

    /// Returns the parts of a rotated file's name before and after the timestamp.
    fn name(&self) -> (String, String) {
        let part = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
        let end = self.path.extension().map(|end| format!(".{}", end.to_string_lossy())).unwrap_or_default();
        (format!("{}-", part(self.path.file_stem())), end)
    }
}

/// Opens a log file for appending. The umask decides who can read the file, but the file is never made world-writable.
pub fn open_log(path: &Path) -> io::Result<File> {
    let file = File::options().append(true).create(true).mode(0o664).open(path)?;
    let metadata = file.metadata()?;
    let permissions = without_world_write(metadata.permissions().mode());
    if metadata.is_file() && permissions != metadata.permissions() {
        // This fails if another user owns the file, but logging should continue anyway.
        file.set_permissions(permissions).ok();
    }
    Ok(file)
}

fn without_world_write(mode: u32) -> fs::Permissions {
    fs::Permissions::from_mode(mode & !0o002)
}

fn compress(path: &Path) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(COMPRESSED);
    let mut from = File::open(path)?;
    let to = open_log(name.as_ref())?;
    to.set_len(0)?;
    to.set_permissions(without_world_write(from.metadata()?.permissions().mode()))?;
    let mut to = GzEncoder::new(to, Compression::default());
    io::copy(&mut from, &mut to)?;
    to.finish()?;
    fs::remove_file(path)
}

fn stamp(time: OffsetDateTime) -> String {
    let date = time.date();
    let (hour, minute, second, millisecond) = time.time().as_hms_milli();
    let year = date.year();
    let month = u8::from(date.month());
    let day = date.day();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}-{minute:02}-{second:02}.{millisecond:03}")
}

fn is_stamp(text: &str) -> bool {
    let fits = |(byte, form): (u8, u8)| if form == b'0' { byte.is_ascii_digit() } else { byte == form };
    text.len() == FORM.len() && text.bytes().zip(FORM.bytes()).all(fits)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use flate2::read::GzDecoder;

    use super::*;

    const DAY: time::Duration = time::Duration::DAY;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).expect("readable").map(|entry| entry.expect("an entry").file_name());
        let mut names: Vec<_> = entries.map(|name| name.to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }

    #[test]
    fn full_file_is_rotated_without_losing_lines() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("etcd.log");
        fs::write(&path, "before\n").expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).expect("changed");
        let settings = Settings::parse(r#"{"MaxSize": 1}"#).expect("valid");
        let log = Rotated::open(&path, settings).expect("opened");
        let line = vec![b'x'; 700_000];
        log.write(&line).expect("written");
        log.write(&line).expect("written");
        let names = names(directory.path());
        assert_eq!((names.len(), names[1].as_str()), (2, "etcd.log"));
        assert!(is_stamp(&names[0]["etcd-".len()..names[0].len() - ".log".len()]), "{names:?}");
        assert_eq!(fs::read(directory.path().join(&names[0])).expect("readable"), [&b"before\n"[..], &line].concat());
        assert_eq!(fs::read(&path).expect("readable"), line);
        assert_eq!(fs::metadata(&path).expect("there").permissions().mode() & 0o777, 0o640);
    }

    #[test]
    fn old_files_are_compressed_and_removed_by_number_and_age() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("etcd.log");
        let settings = |text| Settings::parse(text).expect("valid");
        let now = OffsetDateTime::UNIX_EPOCH + 1000 * DAY;
        let log = Rotated::open(&path, Settings::default()).expect("opened");
        for days in 0..5 {
            let name = format!("etcd-{}.log", stamp(now - DAY * days));
            fs::write(directory.path().join(name), format!("{days}")).expect("written");
        }
        fs::write(directory.path().join("etcd-notes.log"), "mine").expect("written");
        let with = |settings| Rotated {
            path: path.clone(),
            settings,
            current: Mutex::new(Current { file: File::open(&path).expect("there"), bytes: 0 }),
        };
        with(settings(r#"{"maxage": 3, "compress": true}"#)).tidy_at(now + DAY / 2).expect("tidied");
        let left: Vec<_> = [2, 1, 0].map(|days| format!("etcd-{}.log.gz", stamp(now - DAY * days))).into();
        assert_eq!(names(directory.path()), [left.clone(), vec!["etcd-notes.log".into(), "etcd.log".into()]].concat());
        let mut text = String::new();
        let file = File::open(directory.path().join(&left[0])).expect("there");
        GzDecoder::new(file).read_to_string(&mut text).expect("compressed");
        assert_eq!(text, "2");
        with(settings(r#"{"maxbackups": 1}"#)).tidy_at(now).expect("tidied");
        assert_eq!(names(directory.path()), [left[2].as_str(), "etcd-notes.log", "etcd.log"]);
        drop(log);
    }

    #[test]
    fn settings_without_a_limit_keep_all_files() {
        let kept = |text| Settings::parse_strictly(text).map(|it| (it.keeps_all(), it.kept_bytes())).expect("valid");
        assert_eq!(kept(r#"{"maxsize":1}"#), (true, None));
        assert_eq!(kept(r#"{"MaxBackups":2}"#), (false, Some(200 << 20)));
        assert_eq!(kept(r#"{"maxage":365}"#), (false, None));
    }

    #[test]
    fn settings_match_etcd() {
        let usual = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;
        assert_eq!(Settings::parse(usual).expect("valid").bytes_max(), Settings::default().bytes_max());
        for (text, reason) in [("{", "improperly formatted"), (r#"{"maxsize": "1"}"#, "invalid log rotation config")] {
            let error = Settings::parse(text).expect_err(text);
            assert!(error.starts_with(reason), "{error}");
        }
    }
}
