//! Unix domain sockets.

use std::fs;
use std::io::{Error, ErrorKind};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

/// Binds a socket, replacing a stale one from an earlier process. Anyone with write permission on the file can connect.
/// As in etcd, the operator's umask decides who has it.
///
/// # Errors
/// Fails if another process is listening on the socket, the path exists but is not a socket, or the socket can't be
/// created.
pub(super) fn bind(path: &Path) -> std::io::Result<UnixListener> {
    if let Ok(found) = fs::symlink_metadata(path) {
        if !found.file_type().is_socket() {
            return Err(Error::new(ErrorKind::AlreadyExists, "the path exists and is not a socket"));
        }
        if UnixStream::connect(path).is_ok() {
            return Err(ErrorKind::AddrInUse.into());
        }
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    if let Some(umask) = tailwater_data_dir::original_umask() {
        fs::set_permissions(path, fs::Permissions::from_mode(0o777 & !umask.as_raw_mode()))?;
    }
    listener.set_nonblocking(true)?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stale_socket_is_replaced() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("socket");
        let first = bind(&path).expect("free");
        assert_eq!(bind(&path).expect_err("taken").kind(), ErrorKind::AddrInUse);
        drop(first);
        drop(bind(&path).expect("what was left is replaced"));
        let file = directory.path().join("file");
        fs::write(&file, "precious").expect("written");
        bind(&file).expect_err("no socket");
        assert_eq!(fs::read(&file).expect("still there"), b"precious");
    }
}
