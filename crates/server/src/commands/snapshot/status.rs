//! `tailwater snapshot status`: prints the same output as `etcdutl snapshot status`.

use std::fs::File;

use anyhow::Context as _;
use tailwater_snapshot::{Limits, SnapshotReader, SnapshotStatus};
use tailwater_text::{size, without_controls};

use crate::commands::print::remark;
use crate::commands::snapshot::flags::SnapshotStatusFlags;

/// Checks the whole file (pages, rows, and the checksum if present) and prints its status.
///
/// # Errors
/// Fails if the file can't be read, or is damaged.
#[expect(clippy::print_stdout, reason = "a command for a terminal")]
pub(super) fn run(flags: &SnapshotStatusFlags) -> anyhow::Result<()> {
    let named = || flags.file.display().to_string();
    let file = File::open(&flags.file).with_context(named)?;
    let reader = SnapshotReader::open(file, Limits::default()).with_context(named)?;
    if reader.has_trailer() {
        reader.verify_trailer().with_context(named)?;
    } else {
        remark("Warning: the file has no checksum at its end. It was copied from a data directory, or is truncated.");
    }
    let status = reader.status().with_context(named)?;
    println!("{}", render(&status, &flags.write_out));
    Ok(())
}

fn render(status: &SnapshotStatus, format: &str) -> String {
    let SnapshotStatus { hash, revision, keys, database_bytes, storage_version } = status;
    // The version comes from the file, so escape control characters.
    let version = &*without_controls(storage_version.as_deref().unwrap_or_default(), &[]);
    if format == "json" {
        return format!(
            "{{\"hash\":{hash},\"revision\":{revision},\"totalKey\":{keys},\"totalSize\":{database_bytes},\"version\":\"{version}\"}}"
        );
    }
    let fields = [
        format!("{hash:x}"),
        revision.to_string(),
        keys.to_string(),
        size::decimal(*database_bytes),
        version.to_owned(),
    ];
    if format == "table" { table(&fields) } else { fields.join(", ") }
}

fn table(fields: &[String; 5]) -> String {
    const HEADS: [&str; 5] = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"];
    tailwater_text::table::bordered(&HEADS.map(String::from), &[fields.to_vec()]).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_printed_as_etcdutl_does() {
        // The expected output was recorded from etcdutl 3.6.16.
        let status = SnapshotStatus {
            hash: 2_540_781_912,
            revision: 4,
            keys: 3,
            database_bytes: 20_480,
            storage_version: Some("3.6.0".to_owned()),
        };
        assert_eq!(render(&status, "simple"), "97714158, 4, 3, 20 kB, 3.6.0");
        let json = r#"{"hash":2540781912,"revision":4,"totalKey":3,"totalSize":20480,"version":"3.6.0"}"#;
        assert_eq!(render(&status, "json"), json);
        let table = "\
+----------+----------+------------+------------+---------+
|   HASH   | REVISION | TOTAL KEYS | TOTAL SIZE | VERSION |
+----------+----------+------------+------------+---------+
| 97714158 |        4 |          3 |      20 kB |   3.6.0 |
+----------+----------+------------+------------+---------+";
        assert_eq!(render(&status, "table"), table);
    }
}
