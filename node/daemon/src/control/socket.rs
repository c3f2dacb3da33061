//! Manages the control socket's file: sets its mode before any client can connect, ensures that only one
//! daemon uses it, and replaces a stale socket left by a killed daemon.

use std::fs::{DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// An error from creating the control socket.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SocketError {
    /// A file operation failed.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        operation: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// Another daemon is using the socket.
    #[error(
        "another daemon is using the control socket {}\n  \
         help: stop that daemon first, or set a different `control.socket` for this node",
        .0.display()
    )]
    InUse(PathBuf),
    /// The path exists but is not a socket.
    #[error("{} exists and is not a socket; remove it or set a different `control.socket`", .0.display())]
    NotASocket(PathBuf),
}

/// A bound control socket. Dropping it removes the file.
#[derive(Debug)]
pub(crate) struct ControlSocket {
    path: PathBuf,
    listener: Option<UnixListener>,
    /// The lock is held for the daemon's lifetime. The kernel releases it even after SIGKILL.
    _lock: File,
}

impl ControlSocket {
    /// Creates the directory if needed, takes the lock, replaces a stale socket and starts listening. If
    /// `allow_other_users` is true, any user may connect, and the daemon checks each client's credentials.
    pub(crate) fn bind(path: &Path, allow_other_users: bool) -> Result<ControlSocket, SocketError> {
        let io_error = |operation, failed_path: &Path| {
            let path = failed_path.to_owned();
            move |source| SocketError::Io { operation, path, source }
        };
        if let Some(dir) = path.parent() {
            DirBuilder::new()
                .recursive(true)
                .mode(0o755)
                .create(dir)
                .map_err(io_error("create the directory", dir))?;
        }
        let lock_path = path_with_suffix(path, ".lock");
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&lock_path)
            .map_err(io_error("open", &lock_path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(SocketError::InUse(path.to_owned())),
            Err(TryLockError::Error(e)) => return Err(io_error("lock", &lock_path)(e)),
        }
        require_socket_stale_or_absent(path)?;
        // Bind under a temporary name, so that no client can connect before the mode is set.
        let temp_path = path_with_suffix(path, ".new");
        let _ = std::fs::remove_file(&temp_path);
        let listener = UnixListener::bind(&temp_path).map_err(io_error("bind", &temp_path))?;
        let mode = if allow_other_users { 0o666 } else { 0o600 };
        std::fs::set_permissions(&temp_path, Permissions::from_mode(mode))
            .map_err(io_error("set the mode of", &temp_path))?;
        listener.set_nonblocking(true).map_err(io_error("set up", &temp_path))?;
        std::fs::rename(&temp_path, path).map_err(io_error("move the control socket to", path))?;
        Ok(ControlSocket { path: path.to_owned(), listener: Some(listener), _lock: lock })
    }

    /// Takes the listener. Later calls return `None`.
    pub(crate) fn take_listener(&mut self) -> Option<UnixListener> {
        self.listener.take()
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // We still hold the lock, so the file is ours. If the removal fails, the next start replaces the
        // stale socket.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Checks that `path` may be replaced: it does not exist or cannot be examined, or it is a socket to which
/// connecting fails.
fn require_socket_stale_or_absent(path: &Path) -> Result<(), SocketError> {
    use std::os::unix::fs::FileTypeExt;
    match std::fs::symlink_metadata(path) {
        Err(_) => Ok(()),
        Ok(meta) if !meta.file_type().is_socket() => Err(SocketError::NotASocket(path.to_owned())),
        Ok(_) => match UnixStream::connect(path) {
            Ok(_) => Err(SocketError::InUse(path.to_owned())),
            Err(_) => Ok(()),
        },
    }
}

fn path_with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_is_private_and_removed_on_drop() {
        // Fails if the socket's mode is not set, or if the file is not removed on drop.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/control.sock");
        let socket = ControlSocket::bind(&path, false).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        drop(socket);
        assert!(!path.exists());
    }

    #[test]
    fn second_daemon_is_refused_and_stale_socket_replaced() {
        // Without the lock, the second bind would take over the first daemon's path.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/control.sock");
        let mut first = ControlSocket::bind(&path, false).unwrap();
        assert!(matches!(ControlSocket::bind(&path, false), Err(SocketError::InUse(_))));
        // Simulate SIGKILL: the file remains, but there is no listener and the lock is free.
        drop(first.take_listener());
        drop(std::mem::replace(&mut first._lock, File::open("/dev/null").unwrap()));
        std::mem::forget(first);
        assert!(path.exists());
        ControlSocket::bind(&path, false).unwrap();
    }

    #[test]
    fn non_socket_file_is_not_overwritten() {
        // Fails if an operator's file at the socket path is overwritten.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("control.sock");
        std::fs::write(&path, "mine").unwrap();
        assert!(matches!(ControlSocket::bind(&path, false), Err(SocketError::NotASocket(_))));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "mine");
    }
}
