//! Finds the process that owns a local socket.

use std::collections::BTreeMap;
use std::fs::DirEntry;
use std::io::{self, Read as _};
use std::net::{SocketAddr, SocketAddrV4};

use socket2::{Domain, Socket, Type};

/// The process of each socket that a search has come across, by inode.
///
/// A search through a dozen nodes takes milliseconds. If each connection needed its own, a burst of them would time out
/// on a busy machine, and come again.
#[derive(Debug, Default)]
pub(super) struct Owners(BTreeMap<u64, u32>);

impl Owners {
    /// Returns the one of `processes` whose socket at `local` is connected to `remote`.
    pub(super) fn find(
        &mut self,
        local: SocketAddr,
        remote: SocketAddr,
        processes: impl Iterator<Item = u32>,
    ) -> Option<u32> {
        // A socket that its process has closed has the inode 0.
        let wanted = socket_of(local, remote).filter(|inode| *inode != 0)?;
        if let Some(&process) = self.0.get(&wanted) {
            return Some(process);
        }
        for (process, descriptor) in descriptors(processes) {
            let Some(socket) = socket_at(&descriptor) else { continue };
            self.0.insert(socket, process);
            if socket == wanted {
                return Some(process);
            }
        }
        None
    }
}

/// Returns the inode of the TCP socket at `local` that is connected to `remote`; both IPv4.
fn socket_of(local: SocketAddr, remote: SocketAddr) -> Option<u64> {
    let (SocketAddr::V4(local), SocketAddr::V4(remote)) = (local, remote) else { return None };
    look_up(local, remote).ok().or_else(|| scan(local, remote))
}

/// Asks the kernel for one socket. sock_diag(7) describes the messages.
fn look_up(local: SocketAddrV4, remote: SocketAddrV4) -> io::Result<u64> {
    const SOCK_DIAG_BY_FAMILY: [u8; 2] = 20_u16.to_ne_bytes();
    const NLM_F_REQUEST: [u8; 2] = 1_u16.to_ne_bytes();
    const AF_INET: u8 = 2;
    const IPPROTO_TCP: u8 = 6;
    const AF_NETLINK: i32 = 16;
    const NETLINK_SOCK_DIAG: i32 = 4;
    // `nlmsghdr`, then `inet_diag_req_v2` for any state, any interface and no cookie.
    let header = [&72_u32.to_ne_bytes()[..], &SOCK_DIAG_BY_FAMILY, &NLM_F_REQUEST, &[0; 8]].concat();
    let ports = [local, remote].map(|end| end.port().to_be_bytes()).concat();
    let addresses = [local, remote].map(|end| [&end.ip().octets()[..], &[0; 12]].concat()).concat();
    let request = [&header[..], &[AF_INET, IPPROTO_TCP, 0, 0], &[0xff; 4], &ports, &addresses, &[0; 4], &[0xff; 8]];
    let mut kernel = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(NETLINK_SOCK_DIAG.into()))?;
    kernel.send(&request.concat())?;
    // `nlmsghdr`, then `inet_diag_msg`, which ends with the inode.
    let mut answer = [0; 88];
    if kernel.read(&mut answer)? < answer.len() || answer[4..6] != SOCK_DIAG_BY_FAMILY {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok(u32::from_ne_bytes(*answer.last_chunk().expect("88 bytes")).into())
}

/// Reads the table of all connections, for kernels without sock_diag. That takes milliseconds.
fn scan(local: SocketAddrV4, remote: SocketAddrV4) -> Option<u64> {
    let table = std::fs::read_to_string("/proc/net/tcp").ok()?;
    let (_, rest) = table.split_once(&format!(": {} {} ", in_proc(local), in_proc(remote)))?;
    // The preceding columns are: state, queues, timer, retransmits, uid, timeout.
    rest.split_whitespace().nth(6)?.parse().ok()
}

/// Lists the open descriptors of `processes`, each with its process. The highest ones of each process come first,
/// because a new socket is usually among them.
fn descriptors(processes: impl Iterator<Item = u32>) -> impl Iterator<Item = (u32, DirEntry)> {
    let mut all = Vec::new();
    for process in processes {
        let Ok(files) = std::fs::read_dir(format!("/proc/{process}/fd")) else { continue };
        // The kernel lists them in ascending order.
        let files: Vec<_> = files.flatten().collect();
        all.extend(files.into_iter().rev().enumerate().map(|(rank, file)| (rank, process, file)));
    }
    all.sort_by_key(|(rank, ..)| *rank);
    all.into_iter().map(|(_, process, file)| (process, file))
}

/// Returns the inode of the socket that a descriptor refers to, if it is one.
fn socket_at(descriptor: &DirEntry) -> Option<u64> {
    let target = std::fs::read_link(descriptor.path()).ok()?;
    target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
}

/// The kernel prints the four bytes as one number in the machine's byte order.
fn in_proc(address: SocketAddrV4) -> String {
    format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port())
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener, TcpStream};
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn both_ways_find_the_inode_of_a_socket() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let stream = TcpStream::connect(listener.local_addr()?)?;
        let inode = std::fs::metadata(format!("/proc/self/fd/{}", stream.as_raw_fd()))?.ino();
        let ends = [stream.local_addr()?, stream.peer_addr()?];
        assert_eq!(socket_of(ends[0], ends[1]), Some(inode));
        let [local, remote] = ends.map(|end| SocketAddrV4::new(Ipv4Addr::LOCALHOST, end.port()));
        // A scan can miss a row while other connections close.
        tailwater_testkit::wait_until("the table shows it", || scan(local, remote) == Some(inode));
        Ok(())
    }
}
