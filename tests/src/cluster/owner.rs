//! Uses /proc to find the process that owns a local socket.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

/// Two ends of a connection, as the kernel prints them.
type Ends = (String, String);

/// Looks up sockets in the kernel's connection table. Each read scans the whole table and takes milliseconds. So
/// lookups that arrive during a read share the next one, and reads never block a thread that forwards bytes. Cheap to
/// clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Resolver {
    waiting: Arc<Mutex<Waiting>>,
}

#[derive(Debug, Default)]
struct Waiting {
    asked: Vec<(Ends, oneshot::Sender<Option<u64>>)>,
    /// Whether a task is reading the table. That task also handles lookups that arrive in the meantime.
    is_read: bool,
}

impl Resolver {
    /// The inode of the TCP socket at `local` that is connected to `remote`; both IPv4.
    pub(super) async fn socket_of(&self, local: SocketAddr, remote: SocketAddr) -> Option<u64> {
        let ends = (in_proc(local)?, in_proc(remote)?);
        let (answer, answered) = oneshot::channel();
        let is_first = {
            let mut waiting = self.waiting.lock().expect("nobody panics with the lock");
            waiting.asked.push((ends, answer));
            !std::mem::replace(&mut waiting.is_read, true)
        };
        if is_first {
            let waiting = Arc::clone(&self.waiting);
            tokio::task::spawn_blocking(move || answer_all(&waiting));
        }
        answered.await.ok()?
    }
}

/// Rereads the table until no lookups are pending.
fn answer_all(waiting: &Mutex<Waiting>) {
    loop {
        let asked = {
            let mut waiting = waiting.lock().expect("nobody panics with the lock");
            waiting.is_read = !waiting.asked.is_empty();
            std::mem::take(&mut waiting.asked)
        };
        if asked.is_empty() {
            return;
        }
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap_or_default();
        // The table lists thousands of closed connections, so parse only the requested rows.
        let wanted: HashSet<String> = asked.iter().map(|((local, remote), _)| format!("{local} {remote}")).collect();
        let row = |line| ends(line).filter(|ends| wanted.contains(*ends)).and_then(|ends| Some((ends, inode(line)?)));
        let sockets: HashMap<&str, u64> = table.lines().skip(1).filter_map(row).collect();
        for ((local, remote), answer) in asked {
            // The caller may have stopped waiting.
            answer.send(sockets.get(&*format!("{local} {remote}")).copied()).ok();
        }
    }
}

/// Returns the two addresses that follow a row's number: `12: 0100007F:5DC1 0100007F:D3F2 01 …`.
fn ends(line: &str) -> Option<&str> {
    let begin = line.find(':')? + 2;
    line.get(begin..begin + 27)
}

/// The inode of a line of the table.
fn inode(line: &str) -> Option<u64> {
    // The preceding columns are: number, two addresses, state, queues, timer, retransmits, uid, timeout.
    line.split_whitespace().nth(9)?.parse().ok()
}

/// Whether `process` has the socket open.
pub(super) fn holds(process: u32, socket: u64) -> bool {
    let Ok(files) = std::fs::read_dir(format!("/proc/{process}/fd")) else { return false };
    let wanted = format!("socket:[{socket}]");
    files
        .flatten()
        .any(|file| std::fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == wanted.as_str()))
}

/// The kernel prints the four bytes as one number in the machine's byte order.
fn in_proc(address: SocketAddr) -> Option<String> {
    let IpAddr::V4(ip) = address.ip() else { return None };
    Some(format!("{:08X}:{:04X}", u32::from_ne_bytes(ip.octets()), address.port()))
}
