//! Reads the state of a TCP connection or a Unix socket through netlink, as `ss` does; see sock_diag(7).
//!
//! `TCP_INFO` and `SIOCOUTQ` give the same, but rustix, socket2 and nix have no safe interface for them.
//! Addresses and ports are in network byte order, and all other numbers in that of the host.

use std::fs::File;
use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use nix::libc::{AF_NETLINK, NETLINK_SOCK_DIAG};
use socket2::{SockRef, Socket, Type};

use super::reports::TcpInfo;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const AF_UNIX: u8 = 1;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
/// The attribute that holds a `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;
/// The attribute that holds a `struct unix_diag_rqlen`, and the flag that asks for it.
const UNIX_DIAG_RQLEN: u16 = 4;
const UDIAG_SHOW_RQLEN: u32 = 0x10;
/// The size of `nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// The sizes of `inet_diag_msg` and `unix_diag_msg`, which precede the attributes of a reply.
const INET_REPLY_BYTES: usize = 72;
const UNIX_REPLY_BYTES: usize = 16;
const ANY_STATE: [u8; 4] = [0xff; 4];
const NO_COOKIE: [u8; 8] = [0xff; 8];
/// The offset of `udiag_wqueue`.
const WQUEUE_AT: usize = 4;
/// The offsets of `tcpi_retransmits`, `tcpi_probes` and `tcpi_last_ack_recv`.
const RETRANSMITS_AT: usize = 2;
const PROBES_AT: usize = 3;
const LAST_ACK_AT: usize = 56;

/// Describes the open connection between two addresses. Does not block.
///
/// # Errors
/// If the kernel lacks `tcp_diag`, a sandbox forbids netlink, or no file descriptor is free.
pub fn tcp_info(local: SocketAddr, remote: SocketAddr) -> io::Result<TcpInfo> {
    let reply = exchange(&encode_request(local, remote))?;
    decode_reply(&reply).ok_or_else(|| io::Error::other("sock_diag does not report the connection"))
}

/// The size of the buffers that were written to a Unix stream socket, and that its peer has not read in full.
///
/// # Errors
/// `ConnectionReset` if the peer has closed the socket with data unread. Others for any other type of socket,
/// if the kernel lacks `unix_diag`, or if the socket belongs to another network namespace.
pub fn unread_in_socket(file: &File) -> io::Result<u64> {
    let socket = SockRef::from(file);
    if !socket.local_addr()?.is_unix() || socket.r#type()? != Type::STREAM {
        return Err(io::Error::other("it is not a Unix stream socket"));
    }
    let inode = u32::try_from(file.metadata()?.ino()).map_err(io::Error::other)?;
    let request = [
        &[AF_UNIX, 0, 0, 0][..],
        &ANY_STATE,
        &inode.to_ne_bytes(),
        &UDIAG_SHOW_RQLEN.to_ne_bytes(),
        &NO_COOKIE,
    ];
    let reply = exchange(&request.concat())?;
    let unread = find_attribute(&reply, UNIX_REPLY_BYTES, UNIX_DIAG_RQLEN)
        .and_then(|lengths| lengths.get(WQUEUE_AT..)?.first_chunk())
        .ok_or_else(|| io::Error::other("sock_diag does not report the socket"))?;
    // A peer that closes sets the error before it discards the unread data, so the error is read last.
    match socket.take_error()? {
        Some(error) => Err(error),
        None => Ok(u32::from_ne_bytes(*unread).into()),
    }
}

/// Sends `request` behind a netlink header, and returns the whole reply.
fn exchange(request: &[u8]) -> io::Result<Vec<u8>> {
    let mut socket =
        Socket::new(AF_NETLINK.into(), Type::DGRAM.nonblocking(), Some(NETLINK_SOCK_DIAG.into()))?;
    let length = u32::try_from(HEADER_BYTES + request.len()).map_err(io::Error::other)?;
    let sequence_and_sender = [0; 8];
    let message = [
        &length.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &sequence_and_sender,
        request,
    ];
    // The kernel queues its reply before this returns.
    socket.send(&message.concat())?;
    let mut reply = vec![0; 2048];
    let length = socket.read(&mut reply)?;
    reply.truncate(length);
    Ok(reply)
}

fn encode_request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let padded = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let (family, interface) = match remote {
        SocketAddr::V4(_) => (AF_INET, 0),
        SocketAddr::V6(remote) => (AF_INET6, remote.scope_id()),
    };
    let wanted_attributes = 1 << (INET_DIAG_INFO - 1);
    [
        &[family, IPPROTO_TCP, wanted_attributes, 0][..],
        &ANY_STATE,
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &padded(local),
        &padded(remote),
        &interface.to_ne_bytes(),
        &NO_COOKIE,
    ]
    .concat()
}

/// The reply from the value of the attribute `wanted` on. Returns `None` for an error message.
fn find_attribute(reply: &[u8], fixed_bytes: usize, wanted: u16) -> Option<&[u8]> {
    let u16_at = |offset: usize| Some(u16::from_ne_bytes(*reply.get(offset..)?.first_chunk()?));
    if u16_at(4)? != SOCK_DIAG_BY_FAMILY {
        return None;
    }
    // An attribute begins with its length and its type, and is padded to four bytes.
    let mut attribute = HEADER_BYTES + fixed_bytes;
    while u16_at(attribute + 2)? != wanted {
        attribute += usize::from(u16_at(attribute)?).max(4).next_multiple_of(4);
    }
    reply.get(attribute + 4..)
}

fn decode_reply(reply: &[u8]) -> Option<TcpInfo> {
    let info = find_attribute(reply, INET_REPLY_BYTES, INET_DIAG_INFO)?;
    let last_ack_ms = u32::from_ne_bytes(*info.get(LAST_ACK_AT..)?.first_chunk()?);
    Some(TcpInfo {
        retransmits: info[RETRANSMITS_AT],
        probes: info[PROBES_AT],
        since_last_ack: Duration::from_millis(last_ack_ms.into()),
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_is_found_in_each_address_family() {
        for (listen, host) in
            [("127.0.0.1:0", "127.0.0.1"), ("[::1]:0", "::1"), ("[::ffff:127.0.0.1]:0", "127.0.0.1")]
        {
            let listener = TcpListener::bind(listen).unwrap();
            let _client = TcpStream::connect((host, listener.local_addr().unwrap().port())).unwrap();
            let (server, mut remote) = listener.accept().unwrap();
            // The kernel would fall back to the listener.
            drop(listener);
            let local = server.local_addr().unwrap();
            assert_eq!(tcp_info(local, remote).unwrap().probes, 0, "{listen}");
            remote.set_port(1);
            assert!(tcp_info(local, remote).is_err(), "{listen}");
        }
    }
}
