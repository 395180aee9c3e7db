//! Reads the state of a TCP connection through netlink, as `ss` does; see sock_diag(7).
//!
//! `getsockopt` gives the same with `TCP_INFO`, but rustix, socket2 and nix have no safe interface for that.
//! Addresses and ports are in network byte order, and all other numbers in that of the host.

use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use nix::libc::{AF_NETLINK, NETLINK_SOCK_DIAG};
use socket2::{Socket, Type};

use super::reports::TcpInfo;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
/// The attribute that holds a `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 16 + 56;
/// The size of `nlmsghdr` and `inet_diag_msg`, which precede the attributes of a reply.
const REPLY_HEADER_BYTES: usize = 16 + 72;
/// The offsets of `tcpi_retransmits`, `tcpi_probes` and `tcpi_last_ack_recv`.
const RETRANSMITS_AT: usize = 2;
const PROBES_AT: usize = 3;
const LAST_ACK_AT: usize = 56;

/// Describes the open connection between two addresses. Does not block.
///
/// # Errors
/// If the kernel lacks `tcp_diag`, a sandbox forbids netlink, or no file descriptor is free.
pub fn tcp_info(local: SocketAddr, remote: SocketAddr) -> io::Result<TcpInfo> {
    let mut socket =
        Socket::new(AF_NETLINK.into(), Type::DGRAM.nonblocking(), Some(NETLINK_SOCK_DIAG.into()))?;
    // The kernel queues its reply before this returns.
    socket.send(&encode_request(local, remote))?;
    let mut reply = [0; 2048];
    let length = socket.read(&mut reply)?;
    decode_reply(&reply[..length]).ok_or_else(|| io::Error::other("sock_diag does not report the connection"))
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
    let sequence_and_sender = [0; 8];
    let wanted_attributes = 1 << (INET_DIAG_INFO - 1);
    let any_state = [0xff; 4];
    let no_cookie = [0xff; 8];
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &sequence_and_sender,
        &[family, IPPROTO_TCP, wanted_attributes, 0],
        &any_state,
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &padded(local),
        &padded(remote),
        &interface.to_ne_bytes(),
        &no_cookie,
    ]
    .concat()
}

/// Returns `None` for an error message.
fn decode_reply(reply: &[u8]) -> Option<TcpInfo> {
    let u16_at = |offset: usize| Some(u16::from_ne_bytes(*reply.get(offset..)?.first_chunk()?));
    if u16_at(4)? != SOCK_DIAG_BY_FAMILY {
        return None;
    }
    // An attribute begins with its length and its type, and is padded to four bytes.
    let mut attribute = REPLY_HEADER_BYTES;
    while u16_at(attribute + 2)? != INET_DIAG_INFO {
        attribute += usize::from(u16_at(attribute)?).max(4).next_multiple_of(4);
    }
    let info = reply.get(attribute + 4..)?;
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
